"""`Sagas`, the entry point for defining and running steps and sagas, and its synchronous API."""

from __future__ import annotations

import asyncio
import builtins
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from datetime import datetime, timedelta
from typing import Any, Literal, ParamSpec, TypeVar, Unpack, overload

from msgspec.structs import replace

from syncpoint.coordinator import tracing
from syncpoint.coordinator.barrier import BarrierProvider
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    CoordinatorClosed,
    LockTimeout,
    LogUnavailable,
    TransactionError,
)
from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.locks.lock import check_seconds
from syncpoint.coordinator.log.retention import SAGA_SETTINGS
from syncpoint.coordinator.model import Outcome, RunId, SagaStart
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.transaction.context import (
    active_transaction,
    ensure_no_running_loop,
    ensure_no_snapshot,
)
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from .core.failing import FailureThreshold
from .core.model import (
    LOCK_STEP,
    REMOTE_ID_MARK,
    ChildLinked,
    ChildStart,
    OperationKind,
    ParentLink,
    SagaState,
)
from .core.service import ServiceIdentity, ServiceResolver
from .definition import context
from .definition.options import (
    DEFAULT_BACKOFF,
    MAX_STEP_SECONDS,
    Exhausted,
    Limit,
    StepOptions,
    UndeclaredErrors,
    check_undeclared_errors,
)
from .definition.remote import RemoteSaga
from .definition.saga import SagaDecorator, SagaFunction
from .definition.signature import InstanceRegistry, RecordedFunction, UserFunction
from .definition.step import (
    ExactlyOnceStepDecorator,
    PlainStepDecorator,
    StepFunction,
    StepKeywords,
    Unknown,
)
from .django_connections import warn_if_in_atomic
from .handles import BlockingHandle, Handle
from .journal import codec, envelopes, starts
from .journal.listing import ListedSaga, TimeBound, list_summaries, parse_cursor, select_sagas
from .journal.retention import read_start_record
from .journal.schedules import Overlap, create_schedule
from .journal.store import find_run
from .replay.context_variables import ContextVariables, as_optional
from .replay.loop import verify_asyncio
from .serialization.exceptions import DeclaredErrorCodec
from .worker import event_delivery, evictable_function, locks
from .worker.child_sagas.child_calls import ChildCall, RemoteCall
from .worker.child_sagas.children import choose_remote_id
from .worker.clock import WorkerClock
from .worker.discovery.scheduler import bind_schedule
from .worker.driver import SagaDriver
from .worker.engine import SagaEngine
from .worker.handle import BlockingHandleAdapter, LookupHandle, RemoteHandle, RunHandle
from .worker.locks import SagaLock
from .worker.steps import step_context
from .worker.steps.executor import no_barriers_error
from .worker.steps.step_context import StepContext, current_step

P = ParamSpec("P")
T = TypeVar("T")
F = TypeVar("F", bound=RecordedFunction)


class Sagas:
    """The sagas of one service, run on a coordinator.

    Define steps with `@sagas.step`, their compensations with `@STEP.compensation`, and sagas with
    `@sagas.saga`, before the coordinator is opened. While it is open, this process also takes over
    sagas that other processes of the service left unfinished.

    Args:
        coordinator: The coordinator whose log stores the journals.
        service: The service's name, the same in all its processes. Named services that share a log
            never run each other's sagas. An unnamed service is identified by the modules of its
            saga functions, and a saga whose ownership is unclear waits for its own service.
            Default: the `service` given to the coordinator.
        formerly: Previous names, modules or files of the service, as printed by
            `syncpoint sagas show`. Their sagas are continued here too.
        attempts: The default number of attempts of a step; see `step`.
        exhausted: The default response to a step that runs out of attempts; see `step`.
        backoff: The default delay in seconds before a step's first retry; see `step`.
        timeout: The default timeout of a step; see `step`.
        compensation_attempts: The default number of attempts of a compensation; see `step`.
        undeclared_errors: The default response to a bug in a saga function; see `saga`.
        run: False makes this process a client. It runs no saga, and enqueues those that it starts.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    now = staticmethod(context.now)
    random = staticmethod(context.random)
    uuid = staticmethod(context.uuid)
    sleep = staticmethod(context.sleep)
    version = staticmethod(context.version)
    progress = staticmethod(context.progress)
    idempotency_key = staticmethod(step_context.idempotency_key)
    step_key = staticmethod(step_context.step_key)
    saga_id = staticmethod(step_context.saga_id)
    attempt = staticmethod(step_context.attempt)
    heartbeat = staticmethod(step_context.heartbeat)
    retry_after = staticmethod(step_context.retry_after)
    barrier = staticmethod(step_context.barrier)

    def __init__(
        self,
        coordinator: Coordinator,
        *,
        service: str | None = None,
        formerly: Collection[str] = (),
        attempts: int | None = None,
        exhausted: Exhausted = "compensate",
        backoff: float = DEFAULT_BACKOFF,
        timeout: float | None = None,
        compensation_attempts: int | None = None,
        undeclared_errors: UndeclaredErrors = "compensate",
        run: bool = True,
    ) -> None:
        self._runs = run
        defaults = StepOptions(
            attempts=attempts,
            exhausted=exhausted,
            backoff=backoff,
            timeout=timeout,
            compensation_attempts=compensation_attempts,
        )
        self._defaults = defaults.validate("Sagas(...)")
        self._undeclared_errors = check_undeclared_errors(undeclared_errors, "Sagas(...)")
        if not isinstance(coordinator, Coordinator):
            raise ConfigurationError(
                f"Sagas({coordinator!r:.80}): give the Coordinator that your transactions use"
            )
        self._coordinator = coordinator
        self._services = ServiceResolver(
            coordinator._share_service(service),
            formerly,
            lambda: [participant.name for participant in coordinator.participants],
        )
        self.steps: dict[str, StepFunction[..., Any, Any]] = {}
        self.functions: dict[str, SagaFunction[..., Any, Any]] = {}
        """The saga functions."""
        self._instances = InstanceRegistry()
        self._has_remote_sagas = False
        self._engine: SagaEngine | None = None
        self.context_variables = ContextVariables()
        self._clock = self._system_clock = WorkerClock()
        self.blocking = BlockingSagas(self, self.wait)
        """The same methods for synchronous code."""
        coordinator.companions.append(self)

        @self.step(harmless=True, errors=(LockTimeout,), name=LOCK_STEP, timeout=MAX_STEP_SECONDS)
        async def take_lock(names: list[str], wait: float) -> SagaLock:
            host = self.engine()
            run = step_context.current_run()
            return await locks.acquire_locks(
                host.engine, run, names, wait, host.drivers[run].is_leaving
            )

        self._take_lock = take_lock

    def __repr__(self) -> str:
        return f"<Sagas {', '.join(self.functions) or 'none yet'}>"

    @property
    def services(self) -> ServiceResolver:
        """The rules that decide which sagas of a log belong to this service."""
        return self._services

    # Definitions.

    @overload
    def step(
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> StepFunction[P, Coroutine[None, None, T], T | Unknown]: ...

    @overload
    def step(self, function: Callable[P, T], /) -> StepFunction[P, T, T | Unknown]: ...

    @overload
    def step(
        self,
        function: None = None,
        /,
        *,
        transactional: Literal[True],
        **options: Unpack[StepKeywords],
    ) -> ExactlyOnceStepDecorator: ...

    @overload
    def step(
        self, function: None = None, /, *, barrier: Participant, **options: Unpack[StepKeywords]
    ) -> ExactlyOnceStepDecorator: ...

    @overload
    def step(
        self, function: None = None, /, **options: Unpack[StepKeywords]
    ) -> PlainStepDecorator: ...

    def step(self, function: Any = None, /, *, name: str | None = None, **options: Any) -> Any:
        """Register a function as a saga step.

        A plain step runs at least once, always with the same `sagas.idempotency_key()`. Unless it
        is a pivot, retriable or harmless, a step needs a compensation, marked with
        `@STEP.compensation`. `Sagas(...)` takes defaults for the retry and timeout options.

        Network errors are failed or timed-out connections and the HTTP statuses 408, 425, 429, 502,
        503 and 504, also as the cause of another exception. An outage of the log or of a
        participant does not count as an attempt. Neither does a shortage of threads, memory,
        connections or file descriptors, until it has failed a step ten times in a row. After the
        pivot, every step is retried until it succeeds or raises one of its `errors`.

        Args:
            function: The function, if the decorator is used without parentheses.
            name: The step's name in the journal; by default the function's. Keep the old name for a
                function that is renamed while sagas are running. A factory that defines a step
                several times must give each one its own name.
            transactional: Commit the step's work on participants atomically with the record that it
                ran.
            barrier: The participant in whose database the step's work happens exactly once.
            errors: Exception types that guarantee the step had no effect. They propagate to the
                saga function unchanged. An attribute that is not plain data needs an annotation in
                the exception's `__init__`; otherwise only its text is recorded.
            attempts: Maximum number of attempts on any other exception. After the last one the step
                is compensated and `StepFailed` is raised. The default is one attempt, except
                that network errors get eight attempts, which take about a minute. Not allowed for a
                retriable step or a plain pivot.
            exhausted: What follows the last attempt: `"compensate"`, the default, or `"park"`. A
                parked step waits until an operator resumes it with new attempts, or until its saga
                is cancelled or times out. It has no effect on a step that is retried indefinitely.
            backoff: Delay in seconds before the first retry. It doubles each time, up to 30.
                A longer delay, of at most a day, applies to every retry. Default: 0.5.
            timeout: Seconds allowed for each attempt, also of the compensation. A plain step has no
                default, since some take hours. Transactional and barrier steps default to the
                `timeout` setting.
            pivot: Nothing is undone after this step. A plain pivot is retried until it succeeds.
            retriable: Retry the step until it succeeds.
            harmless: The step has nothing to undo.
            compensation_attempts: Number of failures after which the compensation is parked. By
                default it is retried indefinitely.
            limit: The result of `Sagas.limit`. Every attempt and compensation waits for it.
            limit_key: A function of the step's arguments that returns a string, an integer or a
                UUID. The limit then applies to each key separately.

        Returns:
            The step, or a decorator that creates it.

        Raises:
            ConfigurationError: The function or the options are invalid.
        """

        def decorate(target: Any) -> StepFunction[..., Any, Any]:
            step_options = StepOptions(**options).with_defaults(self._defaults, options)
            definition: StepFunction[..., Any, Any] = StepFunction(
                target,
                step_options,
                self._instances,
                name,
                self._get_error_codecs,
            )
            return self._add(self.steps, definition)

        return decorate if function is None else decorate(function)

    @overload
    def saga(  # type: ignore[overload-overlap]
        self, function: Callable[P, Coroutine[Any, Any, T]], /
    ) -> SagaFunction[P, Coroutine[None, None, T], Coroutine[None, None, Handle[T]]]: ...

    @overload
    def saga(self, function: Callable[P, T], /) -> SagaFunction[P, T, BlockingHandle[T]]: ...

    @overload
    def saga(
        self,
        function: None = None,
        /,
        *,
        name: str | None = None,
        timeout: float | None = None,
        errors: tuple[type[Exception], ...] = (),
        undeclared_errors: UndeclaredErrors | None = None,
        cron: str | None = None,
        timezone: str = "UTC",
        catch_up: int = 1,
        overlap: Overlap = "allow",
    ) -> SagaDecorator: ...

    def saga(
        self,
        function: Any = None,
        /,
        *,
        name: str | None = None,
        timeout: float | None = None,
        errors: tuple[type[Exception], ...] = (),
        undeclared_errors: UndeclaredErrors | None = None,
        cron: str | None = None,
        timezone: str = "UTC",
        catch_up: int = 1,
        overlap: Overlap = "allow",
    ) -> Any:
        """Register a function as a saga: a call either completes, or all its steps are undone.

        After a crash the function is replayed with the recorded outcomes of its steps. It may
        therefore only call steps and other sagas, wait (`asyncio.sleep`, `gather` and similar) and
        compute. A synchronous function runs one step at a time.

        To remove a saga function whose sagas cannot finish, keep a function of that name that
        raises, and undo them with `syncpoint sagas compensate`.

        Args:
            function: The function, if the decorator is used without parentheses.
            name: The saga's name in the journal; by default the function's. Keep the old name for a
                function that is renamed while sagas are running.
            timeout: Seconds from the saga's start, across all processes, after which it is
                compensated. A running pivot is awaited, and if it succeeds the saga is completed
                regardless. A parked saga function times out when it is resumed. A new value also
                applies to running sagas.
            errors: Exception types that the function raises on purpose, to compensate the saga.
                `StepFailed`, `TimeoutError`, `CancelledError` and the declared errors that its
                steps have raised need no entry. Any other exception is logged at ERROR and counted.
            undeclared_errors: The response to such an exception before the pivot: `"compensate"`,
                or `"park"` until a process with corrected code continues the saga. Default: the
                option of `Sagas`.
            cron: Start the saga at each occurrence of this cron expression. With six fields, the
                first is seconds. The function's first `datetime` parameter gets the occurrence's
                time, and any other parameter needs a default. Aliases like `@daily` also work.
            timezone: The IANA name of the time zone of `cron`.
            catch_up: How many of the latest missed occurrences start after an outage, up to 1,000.
                An occurrence is missed when it is more than a minute late.
            overlap: `"skip"` leaves out an occurrence while the previous saga is unfinished, even
                if that is parked. Of several that are due together, only the latest starts.

        Returns:
            The saga function, or a decorator that creates it.

        Raises:
            ConfigurationError: The function cannot be a saga.
        """

        def decorate(target: Any) -> SagaFunction[..., Any, Any]:
            action = self._undeclared_errors if undeclared_errors is None else undeclared_errors
            definition: SagaFunction[..., Any, Any] = SagaFunction(
                target, self._instances, self, name, timeout, errors, action
            )
            definition._schedule = create_schedule(
                definition.display_name, cron, timezone=timezone, catch_up=catch_up, overlap=overlap
            )
            self._add(self.functions, definition)
            definition._child_call = self._add(self.steps, ChildCall(definition, target, self))
            return definition

        return decorate if function is None else decorate(function)

    def remote(
        self,
        service: str,
        *,
        name: str | None = None,
        errors: tuple[type[Exception], ...] = (),
        pivot: bool = False,
    ) -> SagaDecorator:
        """Declare a saga of another service that shares the log. The function's body is unused.

        A saga function calls it like one of its own sagas, and waits while that service is down.
        Other code can call or enqueue it. The arguments that a call passes are sent as JSON, and
        the result is validated against the annotation here.

        Args:
            service: The name that the other service gives to `Sagas(service=...)`.
            name: The name of the saga in that service; by default the function's. Required for a
                method.
            errors: The exception classes of its refusals. If a declared error of the same class
                name compensates it, the caller gets this class instead of `SagaCompensated`.
            pivot: The call is its parent's pivot: it is not cancelled, and nothing is undone after
                it has completed.

        Returns:
            A decorator that creates the saga function.

        Raises:
            ConfigurationError: The function or an option is invalid.
        """
        if callable(service):
            raise ConfigurationError(
                '@sagas.remote needs the name of the service, as in @sagas.remote("stock")'
            )

        def decorate(target: Any) -> Any:
            saga = RemoteSaga(target, self._instances, self, service, name, errors)
            saga._child_call = self._add(self.steps, RemoteCall(saga, target, self, pivot=pivot))
            self._has_remote_sagas = True
            return saga

        return decorate

    def limit(
        self, name: str, *, concurrency: int | None = None, per_second: float | None = None
    ) -> Limit:
        """Define a limit for `@sagas.step(limit=...)`, shared by all processes of the log.

        A call waits without a thread. The wait counts towards neither the step's timeout nor a
        takeover, but a saga's own timeouts keep running. A synchronous step that has timed out
        counts until its thread ends. So does a step that waits for another saga, which therefore
        must not need the same limit.

        Args:
            name: Identifies the limit among all services of the log.
            concurrency: The most calls that run at a time. While processes with different values
                have calls, the lowest applies.
            per_second: The most calls that start per second. They are spaced evenly; a delay can
                add a tenth of a second's calls, and one call per process, to any period. Clocks
                that differ add the calls of that difference.

        Returns:
            The limit. Several steps may share it.

        Raises:
            ConfigurationError: An argument is invalid.
        """
        return Limit(name, concurrency, per_second)

    def _get_error_codecs(self) -> dict[str, DeclaredErrorCodec]:
        steps = {key: step.errors for key, step in self.steps.items()}
        return steps | {f"saga {key}": saga.errors for key, saga in self.functions.items()}

    def _add(self, defined: dict[str, F], definition: F) -> F:
        other = defined.get(definition.name)
        if other is not None:
            # A nested function is redefined whenever its enclosing function runs, perhaps in every
            # test. The last definition wins, and calling an earlier one raises an error.
            if (
                other.qualified_name != definition.qualified_name
                and "<locals>" not in definition.qualified_name
            ):
                if isinstance(definition, RemoteCall):  # another name would call another saga
                    raise ConfigurationError(
                        f"{other.qualified_name} and {definition.qualified_name} declare the same "
                        "remote saga: keep one declaration, and import it where it is called"
                    )
                raise ConfigurationError(
                    f"two functions are named {definition.name}, in {other.qualified_name} and "
                    f"{definition.qualified_name}: the journal would take one for the other; "
                    "give one of them another name=..."
                )
            other.replaced_by = definition
        defined[definition.name] = definition
        return definition

    def register(self, each: object) -> None:
        """Register the object on which steps and sagas that are methods run in this process.

        `self` is not recorded, so every process must register its own object of the class.

        Args:
            each: The object. It is used for the methods of its class and of its base classes.
        """
        self._instances.register(each)

    def check(self) -> None:
        """Validate all steps and saga functions.

        Raises:
            ConfigurationError: A definition is invalid. The message names the first one and the
                fix.
        """
        for step in self.steps.values():
            step.check()
        for function in self.functions.values():
            function.resolve_hints()
            if function._schedule is not None:
                bind_schedule(function, function._schedule)

    # For use in saga functions.

    @overload
    def event(self, name: str, *, timeout: float | None = None) -> Coroutine[None, None, Any]: ...

    @overload
    def event(
        self, name: str, kind: type[T], *, timeout: float | None = None
    ) -> Coroutine[None, None, T]: ...

    @overload
    def event(
        self, name: str, kind: Any, *, timeout: float | None = None
    ) -> Coroutine[None, None, Any]: ...

    def event(self, name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
        """Wait in a saga function for an external event from `Sagas.send`.

        Events with the same name are delivered in the order in which they were sent, including
        those sent before this call.

        Args:
            name: The event's name.
            kind: The type of its value. By default the value is returned as plain data.
            timeout: Seconds to wait, or None to wait indefinitely. `asyncio.timeout` also works.

        Returns:
            The event's value.

        Raises:
            TimeoutError: No event arrived within `timeout`.
        """
        return context.event(name, kind, timeout=timeout)

    def lock(self, *names: str, wait: float = 0.0) -> Coroutine[None, None, SagaLock]:
        """Acquire locks until the end of the saga: `lock = await sagas.lock("order/42")`.

        Call it in a saga function; a synchronous one omits `await`. The locks belong to the saga,
        so they survive crashes and takeovers and are held while it is parked. Others wait for them
        with `coordinator.lock` or in their own sagas.

        Args:
            *names: The names to lock.
            wait: Seconds to wait if a name is locked.

        Returns:
            The lock, to pass to the steps that work under it.

        Raises:
            LockTimeout: A name was still locked after `wait` seconds.
        """
        check_seconds("wait", wait, MAX_STEP_SECONDS, minimum=0)
        return self._take_lock(list(acquire.check_names(names)), wait)

    # Context variables.

    def context_variable(
        self, variable: ContextVar[T], kind: Any, *, compare: bool = True
    ) -> ContextVar[T]:
        """Record a context variable when a saga starts, and restore it wherever the saga runs.

        The saga function, its steps, their compensations and its child sagas see the value, in
        any process. Declare the variable in every process before the coordinator is opened.

        A variable that the caller has not set stays unset, as it does in sagas that started before
        the declaration. A value that a step sets is not visible outside that step. A process that
        lacks the declaration of a recorded variable leaves the saga to another process.

        Args:
            variable: The variable. The journal identifies it by its name.
            kind: The type of its values, as in the annotation of a saga's argument.
            compare: Reject a start under an existing saga id if the value differs, as for other
                arguments. Pass False for a value that changes between retries, like a request id.

        Returns:
            The variable.

        Raises:
            ConfigurationError: The type cannot be recorded, or another variable has this name.
        """
        self.context_variables.declare(variable, kind, compare)
        return variable

    def ignore_context_variable(self, variable: ContextVar[Any] | str) -> None:
        """Silence the warning about an undeclared context variable that steps do not need.

        The internal variables of common libraries, such as OpenTelemetry, structlog, asgiref and
        Flask, are ignored by default. Any other undeclared variable that the saga function sets
        reaches its steps, but is lost if another process takes over during compensation.

        Args:
            variable: The variable or its name. It is neither recorded nor passed to steps.

        Raises:
            ConfigurationError: The argument is neither a `ContextVar` nor a string.
        """
        self.context_variables.ignore(variable)

    # Lifecycle callbacks from the coordinator.

    async def opened(self) -> None:
        """Validate the definitions and start the saga engine. Called when the coordinator opens.

        Raises:
            ConfigurationError: A definition is invalid.
        """
        self.check()
        check_unique_saga_names(self._coordinator.companions)
        participants = self._coordinator.participants
        with_barriers = {
            participant.name
            for participant in participants
            if isinstance(participant, BarrierProvider)
        }
        for step in self.steps.values():
            barrier = step.options.barrier
            if barrier is not None and barrier.name not in with_barriers:
                raise ConfigurationError(f"{step.display_name}: {no_barriers_error(barrier.name)}")
        if self.functions:
            with suppress(LogUnavailable):  # the keys of the first steps depend on the members
                await self._coordinator.engine().cluster.live_member_ids()
            self.engine()

    async def closing(self) -> None:
        """Drain and stop the saga engines. Called when the coordinator is about to close.

        All `Sagas` of the coordinator stop together, because a step of one may use another.
        """
        group = [other for other in self._coordinator.companions if isinstance(other, Sagas)]
        try:
            await asyncio.gather(*(sagas._engine.drain() for sagas in group if sagas._engine))
        finally:
            for sagas in group:
                sagas.died(CoordinatorClosed("the coordinator is closing"))
                sagas._engine = None

    @property
    def running(self) -> SagaEngine | None:
        """The saga engine, or None if it has not been created."""
        return self._engine

    def died(self, error: BaseException) -> None:
        """Stop the engine immediately, and raise `error` in every caller that waits for a saga.

        Called when the coordinator has failed.
        """
        if self._engine is not None:
            self._engine.abort(error)

    def engine(self) -> SagaEngine:
        """Return the saga engine, creating and starting it if necessary.

        Raises:
            TransactionError: The coordinator cannot be used here, for example because it is not
                open.
        """
        coordinator_engine = self._coordinator.engine()
        if self._engine is None or self._engine.engine is not coordinator_engine:
            verify_asyncio()
            evictable_function.close_abandoned()
            self._system_clock.source = coordinator_engine.clock.now_ms
            self._engine = SagaEngine(self._coordinator, self, self._clock)
        if self.functions and self._runs:  # without saga functions this process only queries sagas
            self._engine.start()
        return self._engine

    def go_by(self, clock: WorkerClock) -> WorkerClock:
        """Replace the clock for timers and backoff, and return the previous one."""
        previous = self._clock
        self._clock = clock
        if self._engine is not None:
            self._engine.clock = self._engine.executor.clock = clock
        return previous

    # Access to sagas by id.

    async def list(
        self,
        *,
        function: str | None = None,
        service: str | None = None,
        state: SagaState | str | None = None,
        prefix: str | None = None,
        containing: str | int | None = None,
        since: TimeBound | None = None,
        until: TimeBound | None = None,
        include_ended: bool = True,
        newest_first: bool = True,
        after: ListedSaga | str | None = None,
        limit: int = 100,
    ) -> builtins.list[ListedSaga]:
        """List the sagas of all services in the log that match every given filter.

        Args:
            function: The name of the saga function.
            service: The name of the service.
            state: A `SagaState`, "parked" or "failing".
            prefix: The beginning of the saga id.
            containing: A part of the saga id, or of a string or number in the arguments. Case and
                accents are ignored. Field names and masked values are not searched. Arguments
                that this process cannot decrypt are skipped, and a warning is logged.
            since: The earliest start: a `datetime`, an age as a `timedelta`, or text such as "2h".
            until: The time before which the saga started, in the same forms.
            include_ended: Include ended sagas that have not been purged. Ignored with `state`.
            newest_first: Order by descending start time.
            after: The last summary of the previous page, or its `run`.
            limit: The maximum number of sagas. A shorter list is the last page.

        Returns:
            The summaries of the matching sagas.

        Raises:
            ConfigurationError: An argument is invalid.
            LogUnavailable: The log did not respond.
        """
        if isinstance(limit, bool) or not isinstance(limit, int) or limit < 1:
            raise ConfigurationError(f"limit is {limit!r:.80}: give a whole number of at least 1")
        selection = select_sagas(
            function=function, service=service, state=state, prefix=prefix, since=since,
            until=until, include_ended=include_ended, newest_first=newest_first,
            after=parse_cursor(after.run if isinstance(after, ListedSaga) else after),
            containing=containing,
        )  # fmt: skip
        threshold = FailureThreshold.from_settings(self._coordinator.settings)
        return await list_summaries(self.engine().journal, selection, limit, threshold)

    def handle(self, saga_id: str) -> Handle[Any]:
        """Get a handle for a saga by id, in any process, without its arguments or definitions.

        Args:
            saga_id: The saga's id.

        Returns:
            A handle whose methods raise `NoSuchSaga` if the saga does not exist. If this process
            does not define the saga function, the result is returned as plain data.

        Raises:
            ConfigurationError: The id is invalid.
        """
        return LookupHandle(self, starts.validate_saga_id(saga_id))

    async def send(
        self, saga_id: str, event: str, value: object = None, *, key: str | None = None
    ) -> None:
        """Send an event to a saga, whose function receives it with `await sagas.event(...)`.

        The event is stored until the function waits for it, and each wait receives one event. A
        step that is not transactional must pass a key, normally `sagas.idempotency_key()`. In a
        transaction, the event is checked now and delivered if the transaction commits.

        Args:
            saga_id: The saga's id.
            event: The event's name.
            value: The event's value.
            key: An idempotency key, such as the id of a webhook. Events with the same name and key
                are delivered once.

        Raises:
            NoSuchSaga: The saga does not exist.
            SagaEnded: The saga no longer accepts events.
            IdempotencyKeyConflict: The key was already used with a different value.
            TransactionError: The value does not match the type that the saga waits for.
            ConfigurationError: The transaction was begun by another service or coordinator.
            LogUnavailable: The event may have been sent. Send it again with the same key.
        """
        await event_delivery.send(self, starts.validate_saga_id(saga_id), event, value, key)

    async def enqueue(
        self,
        name: str,
        arguments: Mapping[str, object] | None = None,
        *,
        id: str | None = None,
        service: str | None = None,
        at: datetime | timedelta | None = None,
        ahead: timedelta | None = None,
    ) -> Handle[Any]:
        """Enqueue a saga by name, without its code. In a transaction, only if that commits.

        The saga gets the caller's declared context variables. A saga of another service gets those
        that both services declare.

        Args:
            name: The name of the saga function.
            arguments: JSON values by parameter name. Invalid ones park the saga.
            id: The saga's id; see `SagaFunction.with_id`.
            service: The service that runs it. Default: this one, or if that has no name, any.
            at: The earliest start, as a `datetime` with a time zone or as a delay.
            ahead: The head start, which gives it priority; see `SagaFunction.ahead`.

        Returns:
            The saga's handle.

        Raises:
            TransactionError: An argument is invalid, or the id belongs to a different saga.
            LogUnavailable: The saga may be enqueued. Enqueue it again with the same id.
        """
        is_own = service is None or self._services.has_name(service)
        service = self._services.name if service is None else service
        at_ms = starts.to_start_ms(at, self.engine().clock.now_ms())
        ahead_ms = _choose_ahead_ms(self._coordinator, ahead)
        body = starts.build_input_record(name, arguments, service, at_ms, ahead_ms)
        saga = self.functions.get(name) if is_own else None
        variables = self.context_variables.record(name)
        if saga is None and not (is_own and service):
            variables = as_optional(variables)
        return await self._submit(name, saga, id, replace(body, context=variables))

    # Starting sagas, for `SagaInvocation`.

    async def start(
        self,
        saga: SagaFunction[..., Any, Any],
        saga_id: str | None,
        arguments: bytes,
        digest: str,
        *,
        detached: bool = False,
        at: datetime | timedelta | None = None,
        ahead: timedelta | None = None,
    ) -> Handle[Any]:
        """Start a saga, or find the existing one with this id. Called by saga functions' wrappers.

        Args:
            saga: The saga function.
            saga_id: The saga's id, or None to generate one.
            arguments: The encoded arguments.
            digest: The digest of the arguments.
            detached: If called in a step, start a child that its parent never cancels or waits for.
            at: Enqueue the saga for this time, instead of running it here.
            ahead: The head start. Default: that of the saga whose step starts this one.

        Returns:
            The saga's handle.

        Raises:
            TransactionError: A saga with this id has different arguments or belongs to another
                service.
            LogUnavailable: The saga may have started. Start it again with the same id.
        """
        at_ms = starts.to_start_ms(at, self.engine().clock.now_ms())
        variables = self.context_variables.record(saga.name)
        ahead_ms = _choose_ahead_ms(self._coordinator, ahead)
        body = codec.SagaStartRecord(arguments, digest, context=variables, ahead_ms=ahead_ms)
        if isinstance(saga, RemoteSaga):
            return await self._start_remote(saga, saga_id, body, at_ms, detached=detached)
        enqueued = codec.Enqueued(at_ms) if at is not None or not self._runs else None
        body = replace(body, service=self._services.identity_for(saga), enqueued=enqueued)
        return await self._submit(saga.name, saga, saga_id, body, detached=detached)

    async def _start_remote(
        self,
        remote: RemoteSaga,
        saga_id: str | None,
        body: codec.SagaStartRecord,
        at_ms: int,
        *,
        detached: bool,
    ) -> Handle[Any]:
        """Enqueue another service's saga, or start the substitute that a test has given it."""
        step = current_step()
        if saga_id is None and step is not None and active_transaction() is None:
            call = f"{remote.full_name}:{body.digest}"
            prefix = f"{step.key(step.operation)}{REMOTE_ID_MARK}{call}:{step.number_child(call)}"
            saga_id = await choose_remote_id(self.engine().journal, remote, prefix)
        if (saga := remote.substitute) is not None:
            enqueued = codec.Enqueued(at_ms) if at_ms else None
            body = replace(body, service=self._services.identity_for(saga), enqueued=enqueued)
        else:
            body = replace(
                body,
                arguments=remote.export_arguments(body.arguments),
                service=ServiceIdentity(remote.service),
                context=as_optional(body.context),
                enqueued=codec.Enqueued(at_ms, is_input=True),
                optional_arguments=remote.optional_parameters,
            )
        name = (saga or remote).name
        handle = await self._submit(name, saga, saga_id, body, detached=detached, remote=remote)
        if saga is not None and at_ms and not self._runs:  # a client does not poll the queue
            engine = self.engine()
            engine.clock.call_at(at_ms, lambda: engine.drive_when_started(handle.id))
        return handle

    async def _submit(
        self,
        name: str,
        saga: SagaFunction[..., Any, Any] | None,
        saga_id: str | None,
        body: codec.SagaStartRecord,
        *,
        detached: bool = False,
        remote: RemoteSaga | None = None,
    ) -> Handle[Any]:
        ensure_no_snapshot(f"saga {name} was started")
        transaction = active_transaction()
        if saga_id is None and transaction is None:
            step_context.reject_unnamed_saga_in_step(name)
        engine = self.engine()
        service = body.service.name if body.service else ""
        if transaction is None and body.enqueued is None:
            engine.engine.cluster.drain_state.ensure_not_drained(f"saga {name}")
        requested_id = None if saga_id is None else starts.validate_saga_id(saga_id)
        key_base = _derive_key_base(self._coordinator, name, service, requested_id, body.digest)
        # A parent that waits for another service is unloaded, and its trace must outlast that.
        trace = tracing.get_saga_headers(name) if self._has_remote_sagas else {}
        # Ids are scoped by service. The plain id is tried first, because other processes of the
        # service may run an older release or have no name yet.
        for candidate in (requested_id, f"{requested_id}@{service}"):
            run = engine.clock.dated(RunId(engine.engine.generate_id()))
            await engine.engine.retention.record(*SAGA_SETTINGS)
            # The link comes first, so that no child can exist that its parent's journal omits.
            parent = await link_to_parent(
                self._coordinator, candidate or run, run, name, detached=detached
            )
            linked = replace(body, parent=parent, key_base=key_base, trace=trace)
            start = starts.build_start(name, candidate, run, linked)
            if transaction is not None:
                existing = None if candidate is None else await find_run(engine.journal, start.saga)
                recorded = existing.start if existing else self._begin_on_commit(transaction, start)
            elif saga is not None and body.enqueued is None:
                recorded = await engine.begin(saga, start, linked)
            else:
                recorded = await engine.enqueue(start)
            if recorded.run == run:
                break
            if saga is None:
                foreign = starts.explain_other_service(recorded, service)
            else:
                foreign = self._services.explain_foreign(read_start_record(recorded).service, saga)
            if not (foreign and service and candidate == requested_id):
                starts.check_same_saga(recorded, start, foreign)
                break
        if remote is not None:
            return RemoteHandle(self, remote, requested_id, start.saga, recorded.run, transaction)
        return RunHandle(self, saga, requested_id, start.saga, recorded.run, transaction)

    def _begin_on_commit(self, transaction: GlobalTransaction, start: SagaStart) -> SagaStart:
        """Attach the start to a transaction: the saga starts if and only if that commits."""
        if not transaction.belongs_to(self._coordinator.engine()):
            raise ConfigurationError(
                "a saga was started inside a transaction of another coordinator, which could not "
                "begin it with its commit: start it outside"
            )
        loop = transaction.loop

        def begin(outcome: Outcome) -> None:
            if outcome is not Outcome.COMMITTED or self._engine is None:
                return
            if start.due_ms:
                loop.call_soon_threadsafe(self._engine.queue.on_committed, start)
            else:
                loop.call_soon_threadsafe(self._engine.drive_when_started, start.saga)

        transaction.after_end(begin)
        payloads = self._coordinator.payloads
        encoded = transaction.start_saga(envelopes.encode_start(payloads, start))
        return envelopes.decode_start(payloads, encoded)

    def wait(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the coordinator's event loop, and return its result.

        Raises:
            ConfigurationError: The calling thread has a running event loop.
        """
        try:
            ensure_no_running_loop("a synchronous saga function")
        except ConfigurationError:
            coroutine.close()
            raise
        return self._coordinator.blocking.run(coroutine)


class BlockingSagas:
    """Thread-safe synchronous versions of the methods of `Sagas`."""

    def __init__(self, sagas: Sagas, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._sagas = sagas
        self._wait = wait

    def __call__(self, handle: Handle[Any]) -> BlockingHandle[Any]:
        """Wrap a handle for use in a thread without an event loop.

        Args:
            handle: The asynchronous handle.

        Returns:
            A blocking handle for the same saga.
        """
        return BlockingHandleAdapter(handle, self._wait)

    def send(
        self, saga_id: str, event: str, value: object = None, *, key: str | None = None
    ) -> None:
        """Send an event to a saga and block until it is recorded; see `Sagas.send`."""
        self._wait(self._sagas.send(saga_id, event, value, key=key))

    def enqueue(
        self,
        name: str,
        arguments: Mapping[str, object] | None = None,
        *,
        id: str | None = None,
        service: str | None = None,
        at: datetime | timedelta | None = None,
        ahead: timedelta | None = None,
    ) -> BlockingHandle[Any]:
        """Enqueue a saga by name, without its code; see `Sagas.enqueue`."""
        warn_if_in_atomic(str(name))
        pending = self._sagas.enqueue(name, arguments, id=id, service=service, at=at, ahead=ahead)
        return self(self._wait(pending))

    def handle(self, saga_id: str) -> BlockingHandle[Any]:
        """Get a blocking handle for a saga by id; see `Sagas.handle`."""
        return self(self._sagas.handle(saga_id))

    def list(
        self,
        *,
        function: str | None = None,
        service: str | None = None,
        state: SagaState | str | None = None,
        prefix: str | None = None,
        containing: str | int | None = None,
        since: TimeBound | None = None,
        until: TimeBound | None = None,
        include_ended: bool = True,
        newest_first: bool = True,
        after: ListedSaga | str | None = None,
        limit: int = 100,
    ) -> builtins.list[ListedSaga]:
        """List the sagas that match every given filter; see `Sagas.list`."""
        listing = self._sagas.list(
            function=function, service=service, state=state, prefix=prefix, since=since,
            until=until, include_ended=include_ended, newest_first=newest_first, after=after,
            containing=containing, limit=limit,
        )  # fmt: skip
        summaries: builtins.list[ListedSaga] = self._wait(listing)
        return summaries

    @overload
    def event(self, name: str, *, timeout: float | None = None) -> Any: ...

    @overload
    def event(self, name: str, kind: type[T], *, timeout: float | None = None) -> T: ...

    @overload
    def event(self, name: str, kind: Any, *, timeout: float | None = None) -> Any: ...

    def event(self, name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
        """Wait for an external event in a synchronous saga function; see `Sagas.event`.

        Raises `TransactionError` anywhere else.
        """
        if context.is_async_saga():
            raise TransactionError(
                f"this saga function is a coroutine function: await sagas.event({name!r})"
            )
        return context.event(name, kind, timeout=timeout)

    def version(self, name: str, newest: int = 1) -> int:
        """Choose the code version in a synchronous saga function; see `Sagas.version`.

        Raises `TransactionError` anywhere else.
        """
        return context.wait_for_version(name, newest)


def check_unique_saga_names(companions: Iterable[object]) -> None:
    """Raise `ConfigurationError` if two `Sagas` of one coordinator define the same saga name.

    After a crash both would take the saga over, each with its own function.
    """
    by_name: dict[str, UserFunction] = {}
    for sagas in companions:
        for name, definition in sagas.functions.items() if isinstance(sagas, Sagas) else ():
            if name in by_name:
                raise ConfigurationError(
                    f"two Sagas objects of one coordinator have a saga {name}, in "
                    f"{by_name[name].qualified_name} and {definition.qualified_name}: make one "
                    "`Sagas(coordinator)` and import it everywhere, or give one of the two another "
                    "name=..."
                )
            by_name[name] = definition


async def link_to_parent(
    coordinator: Coordinator, saga_id: str, run: RunId, function: str, *, detached: bool
) -> ParentLink | None:
    """Record a saga as a child of the running step, before the saga starts.

    The link is written to the parent's journal first, so any process that takes over the parent
    knows the child. If the parent is undone between the link and the start, the child is recorded
    as `COMPENSATED` and does not run.

    Returns:
        The parent to name in the child's start record, or None if the saga is not a child.

    Raises:
        TransactionError: The step is being undone, or this process no longer runs its saga.
        LogUnavailable: The link may or may not be recorded. The child must not start.
    """
    step = current_step()
    if step is None or step.coordinator is not coordinator:
        return None
    # Nothing undoes a compensation, so nothing cancels the sagas that it starts.
    detached = detached or step.operation is OperationKind.COMPENSATION
    link = ChildLinked(step.step, saga_id, run, function, _get_start_mode(step), detached)
    driver = _find_driver(coordinator, step.run)
    if driver is not None and await driver.children.link(link):
        return ParentLink(driver.children.parent.saga, step.run, step.step, detached)
    # A background task can inherit the context of a step and outlive the whole saga.
    if detached or (step.has_returned and (driver is None or driver.is_stopped)):
        return None
    raise TransactionError(
        f"child saga {saga_id} was not started: {step.name} is being undone, or this process no "
        f"longer runs its saga. Use {function}.detached() for a saga that must start regardless"
    )


def _choose_ahead_ms(coordinator: Coordinator, ahead: timedelta | None) -> int:
    """Return the head start of a new saga: the given one, or else its parent's."""
    if ahead is not None:
        return starts.to_ahead_ms(ahead)
    step = current_step()
    driver = None if step is None else _find_driver(coordinator, step.run)
    return 0 if driver is None else driver.ahead_ms


def _derive_key_base(
    coordinator: Coordinator, function: str, service: str, saga_id: str | None, digest: str
) -> str:
    """Return the `key_base` of a new saga. It is empty unless a step would start the saga again."""
    step = current_step()
    driver = None if step is None else _find_driver(coordinator, step.run)
    if step is None or driver is None:
        return ""
    if saga_id is not None:
        return driver.keys.derive_child_base(step, service, function, saga_id)
    if _get_start_mode(step) is not ChildStart.WITH_STEP:
        return ""  # each attempt of the step can start another saga
    number = step.number_child(f"{function}:{digest}")
    return driver.keys.derive_child_base(step, service, function, digest, str(number))


def _get_start_mode(step: StepContext) -> ChildStart:
    transaction = active_transaction()
    if transaction is None:
        return ChildStart.DIRECT
    is_own = transaction is step.timeout.transaction
    return ChildStart.WITH_STEP if is_own else ChildStart.WITH_TRANSACTION


def _find_driver(coordinator: Coordinator, run: RunId) -> SagaDriver | None:
    """Search every `Sagas` of the coordinator, since parent and child may belong to two."""
    for companion in coordinator.companions:
        engine = companion.running if isinstance(companion, Sagas) else None
        if engine is not None and run in engine.drivers:
            return engine.drivers[run]
    return None
