"""`Sagas`, the entry point for defining and running steps and sagas, and its synchronous API."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Coroutine
from contextvars import ContextVar
from typing import Any, TypeVar, overload

import msgspec

from syncpoint.coordinator.barrier import BarrierProvider
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import (
    ConfigurationError,
    CoordinatorClosed,
    LockTimeout,
    PayloadCodecError,
    TransactionError,
)
from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.locks.lock import check_seconds
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import Outcome, RunId, SagaStart
from syncpoint.coordinator.runtime.payloads import NOT_DECODED, is_encoded
from syncpoint.coordinator.transaction.context import active_transaction, ensure_no_running_loop
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.coordinator.values import stored

from .core.failing import FailureThreshold
from .core.model import LOCK_STEP, ChildLinked, ChildStart, OperationKind, ParentLink
from .core.service import ServiceResolver
from .definition import context as within
from .definition.options import (
    DEFAULT_BACKOFF,
    MAX_STEP_SECONDS,
    StepOptions,
    UndeclaredErrors,
    check_undeclared_errors,
)
from .definition.registry import SagaRegistry, check_unique_saga_names
from .definition.saga import SagaFunction
from .handles import BlockingHandle, Handle
from .journal import codec, envelopes
from .journal.listing import BlockingSagaListing, SagaListing
from .journal.retention import read_start_record
from .journal.store import create_event, find_run, resolve_saga_id, send_event
from .replay.context_variables import ContextVariables, find_conflict
from .replay.loop import verify_asyncio
from .worker import evictable_function, locks, step_context
from .worker.clock import WorkerClock
from .worker.driver import SagaDriver
from .worker.engine import SagaEngine
from .worker.executor import no_barriers_error
from .worker.handle import BlockingHandleAdapter, LookupHandle, RunHandle
from .worker.locks import SagaLock
from .worker.step_context import StepContext, current_step

# Link a saga that is about to start to the step that starts it.
#
# The link is written to the parent's journal first, so any process that takes over the parent knows
# the child. If the parent is undone between the link and the start, the child is recorded as
# `COMPENSATED` and does not run. A step that is being undone cannot start a child.


async def link_to_parent(
    coordinator: Coordinator, saga_id: str, run: RunId, function: str, *, detached: bool
) -> ParentLink | None:
    """Record a saga as a child of the running step, before the saga starts.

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


def _get_start_mode(step: StepContext) -> ChildStart:
    transaction = active_transaction()
    if transaction is None:
        return ChildStart.DIRECT
    is_own = transaction is step.timeout.transaction
    return ChildStart.WITH_STEP if is_own else ChildStart.WITH_TRANSACTION


def _find_driver(coordinator: Coordinator, run: RunId) -> SagaDriver | None:
    """Search every `Sagas` of the coordinator, since parent and child may belong to two."""
    for companion in coordinator.companions:
        engine = getattr(companion, "running", None)
        if isinstance(engine, SagaEngine) and run in engine.drivers:
            return engine.drivers[run]
    return None


# `Sagas`, the entry point for defining and running steps and sagas, and its synchronous API.

T = TypeVar("T")


class BlockingSagas(BlockingSagaListing):
    """Thread-safe synchronous versions of the methods of `Sagas`."""

    def __init__(self, sagas: Sagas, wait: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._sagas: Sagas = sagas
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
        """Send an event to a saga and block until it is recorded.

        Args:
            saga_id: The saga's id.
            event: The event's name.
            value: The event's value.
            key: An idempotency key. Events with the same name and key are delivered once.

        Raises:
            TransactionError: The same errors as for `Sagas.send`.
        """
        self._wait(self._sagas.send(saga_id, event, value, key=key))

    def handle(self, saga_id: str) -> BlockingHandle[Any]:
        """Get a blocking handle for a saga by id; see `Sagas.handle`.

        Args:
            saga_id: The saga's id.

        Returns:
            A handle whose methods raise `NoSuchSaga` if the saga does not exist.
        """
        return self(self._sagas.handle(saga_id))

    @overload
    def event(self, name: str, *, timeout: float | None = None) -> Any: ...

    @overload
    def event(self, name: str, kind: type[T], *, timeout: float | None = None) -> T: ...

    @overload
    def event(self, name: str, kind: Any, *, timeout: float | None = None) -> Any: ...

    def event(self, name: str, kind: Any = Any, *, timeout: float | None = None) -> Any:
        """Wait for an external event in a synchronous saga function; see `Sagas.event`.

        Args:
            name: The event's name.
            kind: The type of its value. By default the value is returned as plain data.
            timeout: Seconds to wait, or None to wait indefinitely.

        Returns:
            The event's value.

        Raises:
            TimeoutError: No event arrived within `timeout`.
            TransactionError: The caller is not a synchronous saga function.
        """
        if within.is_async_saga():
            raise TransactionError(
                f"this saga function is a coroutine function: await sagas.event({name!r})"
            )
        return within.event(name, kind, timeout=timeout)

    def version(self, name: str, newest: int = 1) -> int:
        """Choose the code version in a synchronous saga function; see `Sagas.version`.

        Args:
            name: Identifies the change.
            newest: The current version, from 1.

        Returns:
            0 if the saga had passed this point before the call was added, otherwise `newest`.

        Raises:
            ConfigurationError: An argument is invalid.
            TransactionError: The caller is not a synchronous saga function.
        """
        return within.wait_for_version(name, newest)


MAX_SAGA_ID_BYTES = 512

_T = TypeVar("_T")


class Sagas(SagaRegistry, SagaListing):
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
        backoff: The default delay in seconds before a step's first retry; see `step`.
        timeout: The default timeout of a step; see `step`.
        compensation_attempts: The default number of attempts of a compensation; see `step`.
        undeclared_errors: The default response to a bug in a saga function; see `saga`.

    Raises:
        ConfigurationError: An argument is invalid.
    """

    idempotency_key = staticmethod(step_context.idempotency_key)
    step_key = staticmethod(step_context.step_key)
    barrier = staticmethod(step_context.barrier)

    def __init__(
        self,
        coordinator: Coordinator,
        *,
        service: str | None = None,
        formerly: Collection[str] = (),
        attempts: int | None = None,
        backoff: float = DEFAULT_BACKOFF,
        timeout: float | None = None,
        compensation_attempts: int | None = None,
        undeclared_errors: UndeclaredErrors = "compensate",
    ) -> None:
        defaults = StepOptions(
            attempts=attempts,
            backoff=backoff,
            timeout=timeout,
            compensation_attempts=compensation_attempts,
        )
        super().__init__(self, defaults.validate("Sagas(...)"))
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
        self._engine: SagaEngine | None = None
        self.context_variables = ContextVariables()
        self._clock = self._system_clock = WorkerClock()
        self.blocking = BlockingSagas(self, self.wait)
        """The same methods for synchronous code."""
        coordinator.companions.append(self)

        @self.step(harmless=True, errors=(LockTimeout,), name=LOCK_STEP, timeout=MAX_STEP_SECONDS)
        async def take_lock(names: list[str], wait: float) -> SagaLock:
            return await locks.acquire_locks(
                self.engine().engine, step_context.current_run(), names, wait
            )

        self._take_lock = take_lock

    def __repr__(self) -> str:
        return f"<Sagas {', '.join(self.functions) or 'none yet'}>"

    @property
    def services(self) -> ServiceResolver:
        """The rules that decide which sagas of a log belong to this service."""
        return self._services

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

    def context_variable(
        self, variable: ContextVar[_T], kind: Any, *, compare: bool = True
    ) -> ContextVar[_T]:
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
            ConfigurationError: A definition is invalid, or the log does not support journals.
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
        """Stop the saga engine immediately. Called when the coordinator has failed.

        Args:
            error: The exception to raise in every caller that waits for a saga.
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
            self._engine = SagaEngine(
                self._coordinator, self, self._services, self._clock, self.context_variables
            )
        if self.functions:  # without saga functions this process only queries sagas
            self._engine.start()
        return self._engine

    def go_by(self, clock: WorkerClock) -> WorkerClock:
        """Replace the clock that the sagas use for timers and backoff.

        Args:
            clock: The new clock.

        Returns:
            The previous clock.
        """
        previous, self._clock = self._clock, clock
        if self._engine is not None:
            self._engine.clock = self._engine.executor.clock = clock
        return previous

    # Access to sagas by id.

    def _open_listing(self) -> tuple[Journal, FailureThreshold]:
        return self.engine().journal, FailureThreshold.from_settings(self._coordinator.settings)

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
        return LookupHandle(self.engine, self, self._services, _validate_saga_id(saga_id))

    async def send(
        self, saga_id: str, event: str, value: object = None, *, key: str | None = None
    ) -> None:
        """Send an event to a saga, whose function receives it with `await sagas.event(...)`.

        The event is stored until the function waits for it, and each wait receives one event. A
        step must pass a key, normally `sagas.idempotency_key()`. An event cannot be sent in a
        transaction, because it would be delivered even if that aborts.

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
            LogUnavailable: The event may have been sent. Send it again with the same key.
        """
        step_context.check_can_send(event, key)
        sent = create_event(event, value, key, self._services.name)
        engine = self.engine()
        run = await resolve_saga_id(engine.journal, _validate_saga_id(saga_id), self._services.name)
        await send_event(
            engine.journal,
            run.start.saga,
            sent,
            engine.engine.settings.timeout,
            engine.clock.now_ms,
        )
        driver = engine.drivers.get(run.start.run)
        if driver is not None:
            await driver.poll_journal()

    # Implementation of `SagaRunner`.

    async def start(
        self,
        saga: SagaFunction[..., Any, Any],
        saga_id: str | None,
        arguments: bytes,
        digest: str,
        *,
        detached: bool = False,
    ) -> Handle[Any]:
        """Start a saga, or find the existing one with this id. Called by saga functions' wrappers.

        Args:
            saga: The saga function.
            saga_id: The saga's id, or None to generate one.
            arguments: The encoded arguments.
            digest: The digest of the arguments.
            detached: If called in a step, start a child that its parent never cancels or waits for.

        Returns:
            The saga's handle.

        Raises:
            TransactionError: A saga with this id has different arguments or belongs to another
                service.
            LogUnavailable: The saga may have started. Start it again with the same id.
        """
        transaction = active_transaction()
        if saga_id is None and transaction is None:
            step_context.reject_unnamed_saga_in_step(saga.name)
        engine = self.engine()
        if transaction is None:
            engine.engine.drain_state.ensure_not_drained(f"saga {saga.name}")
        requested_id = None if saga_id is None else _validate_saga_id(saga_id)
        context = self.context_variables.record(saga.name)
        body = codec.SagaStartRecord(
            arguments, digest, self._services.identity_for(saga), context=context
        )
        start, recorded_start = await self._begin(
            engine, saga, requested_id, body, transaction, detached=detached
        )
        if self._services.name and self._explain_foreign(saga, start, recorded_start):
            # Ids are scoped by service. The plain id is tried first, because other processes of the
            # service may run an older release or have no name yet.
            scoped_id = f"{requested_id}@{self._services.name}"
            start, recorded_start = await self._begin(
                engine, saga, scoped_id, body, transaction, detached=detached
            )
        if recorded_start.run != start.run:
            _check_same_saga(
                recorded_start, start, self._explain_foreign(saga, start, recorded_start)
            )
        return RunHandle(
            self.engine, self, saga, requested_id, start.saga, recorded_start.run, transaction
        )

    async def _begin(
        self,
        engine: SagaEngine,
        saga: SagaFunction[..., Any, Any],
        saga_id: str | None,
        body: codec.SagaStartRecord,
        transaction: GlobalTransaction | None,
        *,
        detached: bool,
    ) -> tuple[SagaStart, SagaStart]:
        """Propose a start record; return it with the record that is stored under its id."""
        run = engine.clock.dated(RunId(engine.engine.generate_id()))
        parent = await link_to_parent(
            self._coordinator, saga_id or run, run, saga.name, detached=detached
        )
        recorded = codec.encode_start(msgspec.structs.replace(body, parent=parent), run=run)
        start = SagaStart(saga_id or run, run, saga.name, recorded)
        if transaction is None:
            return start, await engine.begin(saga, start, body)
        existing = None if saga_id is None else await find_run(engine.journal, start.saga)
        return start, self._begin_on_commit(
            transaction, start
        ) if existing is None else existing.start

    def _explain_foreign(
        self, saga: SagaFunction[..., Any, Any], start: SagaStart, recorded_start: SagaStart
    ) -> str:
        """Return why the stored saga belongs to another service, or an empty string."""
        if recorded_start.run == start.run:
            return ""
        return self._services.explain_foreign(read_start_record(recorded_start).service, saga)

    def _begin_on_commit(self, transaction: GlobalTransaction, start: SagaStart) -> SagaStart:
        """Attach the start to a transaction: the saga starts if and only if that commits."""
        if not transaction.belongs_to(self._coordinator.engine()):
            raise ConfigurationError(
                "a saga was started inside a transaction of another coordinator, which could not "
                "begin it with its commit: start it outside"
            )
        loop = transaction.loop

        def begin(outcome: Outcome) -> None:
            if outcome is Outcome.COMMITTED and self._engine is not None:
                loop.call_soon_threadsafe(self._engine.drive_when_started, start.saga)

        transaction.after_end(begin)
        payloads = self._coordinator.payloads
        encoded = transaction.start_saga(envelopes.encode_start(payloads, start))
        return envelopes.decode_start(payloads, encoded)

    def wait(self, coroutine: Coroutine[Any, Any, _T]) -> _T:
        """Run a coroutine on the coordinator's event loop, from a thread without one.

        Args:
            coroutine: The coroutine to run.

        Returns:
            Its result.

        Raises:
            ConfigurationError: The calling thread has a running event loop.
        """
        try:
            ensure_no_running_loop("a synchronous saga function")
        except ConfigurationError:
            coroutine.close()
            raise
        return self._coordinator.blocking.run(coroutine)


def _validate_saga_id(saga_id: object) -> str:
    try:
        size = len(saga_id.encode()) if isinstance(saga_id, str) else 0
    except UnicodeEncodeError:  # a lone surrogate
        size = 0
    if not 0 < size <= MAX_SAGA_ID_BYTES:
        raise ConfigurationError(
            f"a saga's id is text of 1 to {MAX_SAGA_ID_BYTES} bytes, not {saga_id!r:.80}"
        )
    return str(saga_id)


def _check_same_saga(recorded_start: SagaStart, start: SagaStart, foreign_reason: str) -> None:
    """Raise `TransactionError` if the existing saga with this id differs from the requested one.

    `foreign_reason` is not empty if the existing saga belongs to another service.
    """
    existing = read_start_record(recorded_start)
    requested = codec.decode_start(start.body, run=start.run)
    if foreign_reason and existing.service and requested.service:
        raise TransactionError(
            f"saga {start.saga} already exists, started by "
            f"{existing.service.display_name}, and this is "
            f"{requested.service.display_name} ({foreign_reason}): give each service a name with "
            "Sagas(coordinator, "
            "service=...), which gives it its own ids; if they are one service, use "
            f"Sagas(coordinator, formerly=[{existing.service.short_name!r}])"
        )
    if is_encoded(recorded_start.body):
        raise PayloadCodecError(
            f"saga {start.saga} exists already, and its arguments cannot be compared; it "
            f"{NOT_DECODED}, or give a new saga a new id"
        )
    kind, fix = TransactionError, "give a new saga a new id"
    if existing.parent and existing.parent == requested.parent:
        # Parks the parent, since a deploy that edits the step must not undo a healthy child.
        kind = ConfigurationError
        fix = "an earlier attempt of this step started it, so pass the same values in every attempt"
    digest = existing.digest or requested.digest
    undigested = [stored.secrets_and_extras(body.arguments) for body in (existing, requested)]
    differs = stored.is_exact(existing.arguments) and undigested[0] != undigested[1]
    differs = differs or stored.differs_beyond_digest(existing.arguments, requested.arguments)
    if differs or (recorded_start.definition, digest) != (start.definition, requested.digest):
        arguments = stored.to_text(existing.arguments) or "other arguments, which have been purged"
        raise kind(
            f"saga {start.saga} already exists as {recorded_start.definition} with "
            f"{arguments:.200}, "
            f"and was to be started as {start.definition} with "
            f"{stored.to_text(requested.arguments):.200}: {fix}"
        )
    if variable := find_conflict(existing.context, requested.context):
        raise kind(
            f"saga {start.saga} already exists with another value of the context variable "
            f"{variable!r}: {fix}, or declare the variable with compare=False"
        )
