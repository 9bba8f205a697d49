"""Execute one saga function, live or in replay.

`start` and `resume` run the function's tasks until all of them wait, and return the commands that
they issued, in order. Those depend only on the arguments, the run's id, and the responses with
their order and times. Replaying a journal therefore brings another process to the same state.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextvars import copy_context
from hashlib import blake2b
from random import Random
from typing import Any, Protocol

from syncpoint.coordinator.errors import (
    ConfigurationError,
    ProtocolError,
    StepFailed,
    TransactionError,
)
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.runtime.logs import log_event, raised_at
from syncpoint.coordinator.runtime.shortage import RunsShort, is_short
from syncpoint.coordinator.transaction import unawaited
from syncpoint.coordinator.values.errors import CodecError, UnknownToThisCode
from syncpoint.saga import reaching
from syncpoint.saga.context import ContextVariables, SagaContext
from syncpoint.saga.dialogue import (
    Abandoned,
    Answer,
    Arrived,
    Asked,
    EventAsked,
    Outcome,
    Raised,
    Refused,
    Returned,
    StepAsked,
    Told,
    VersionAsked,
    VersionIs,
    Woken,
)
from syncpoint.saga.event_values import EventType
from syncpoint.saga.loop import Loop
from syncpoint.saga.model import (
    DeclaredError,
    GivenUp,
    Kind,
    Progress,
    Result,
    SetAside,
    StepFailure,
    StepId,
    Validated,
)
from syncpoint.saga.objects import Objects
from syncpoint.saga.raised import Declared, cause_of
from syncpoint.saga.thread import Thread
from syncpoint.saga.values import RecordedByNewerCode, Value

logger = logging.getLogger("syncpoint.sagas")


class Function(Protocol):
    """The parts of `SagaFunction` that the runner uses."""

    shown: str
    is_coroutine: bool
    objects: Objects

    @property
    def result(self) -> Value: ...

    def bind(self, arguments: bytes) -> Callable[[], Any]: ...


class Called(Protocol):
    """The parts of `StepFunction` that the runner uses."""

    name: str
    kind: Kind
    errors: Declared
    objects: Objects

    @property
    def result(self) -> Value: ...


class Run(Loop):
    """The event loop of one saga function, driven by responses. It does not access the log."""

    def __init__(
        self, saga: Function, arguments: bytes, run: str, context: SagaContext | None = None
    ) -> None:
        seed = int.from_bytes(blake2b(run.encode(), digest_size=7).digest())
        super().__init__(saga.shown, seed)
        self.outcome: Outcome | None = None
        """The function's outcome, once it has ended and none of its commands is outstanding."""
        self.thread: Thread | None = None
        """The thread of a synchronous function; None for a coroutine function."""
        self.may_run_short = False
        """Treat a resource shortage in the function as temporary, rather than as its outcome."""
        self.forgotten = ""
        """Describes the first call without `await`, with its location."""
        self.handed_out = unawaited.HandedOut()
        """The step calls made, to detect one that is stored in a variable and never awaited."""
        self._saga = saga
        self._arguments = arguments
        self._run = run
        self._context = context or SagaContext(ContextVariables(), saga.shown, {})
        self._main: asyncio.Task[Any] | None = None
        self._waiting: dict[StepId, _Waiter] = {}
        self._listening: dict[StepId, _Listener] = {}
        self._occurrences: dict[str, int] = {}
        self._declaring: dict[str, Declared] = {}
        self._versions: dict[str, int] = {}
        self._random: Random | None = None
        self._has_warned = False
        self._too_new: RecordedByNewerCode | None = None

    # Used by the engine.

    def begin(self, clock_ms: int) -> list[Asked]:
        """Start the function at `clock_ms` and return the commands of its first activation.

        If a temporary shortage of threads or other resources is raised here or in `resume`, this
        runner can no longer be used.

        Raises:
            TransactionError: The arguments no longer match the annotations, or the function
                performed I/O outside a step.
        """
        reaching.watch()
        function = self._saga.bind(self._arguments)
        context = self._context.create()
        self.clock_ms = clock_ms
        if not self._saga.is_coroutine:
            self.thread = context.run(Thread, self, function)
            function = self.thread.run
        self._main = self.create_task(function(), name=self.saga_function, context=context)
        return self._turn()

    def answer(self, key: StepId, response: Answer, clock_ms: int) -> list[Asked]:
        """Deliver one response at `clock_ms` and return the new commands.

        Raises:
            ProtocolError: The function does not wait for `key`.
            TransactionError: The function performed I/O outside a step.
        """
        self.clock_ms = max(self.clock_ms, clock_ms)
        if isinstance(response, Woken):
            is_awaited = self.wake(key, is_early=response.is_early)
        elif isinstance(response, Arrived):
            listener = self._listening.pop(key, None)
            is_awaited = listener is not None
            if listener is not None:
                listener.set_result(response)
        else:
            waiter = self._waiting.pop(key, None)
            is_awaited = waiter is not None
            if waiter is not None:
                waiter.end(response)
        if not is_awaited:
            raise ProtocolError(
                f"{self.saga_function} does not wait for {key}, which was answered {response}"
            )
        if isinstance(response, VersionIs):
            self.is_held = False
            self.go_on_first()
        return self._turn()

    def drop(self) -> None:
        """Abandon the execution. This happens automatically once the outcome is known."""
        self._waiting.clear()
        self._listening.clear()
        super().drop()
        self._main = None

    def _turn(self) -> list[Asked]:
        try:
            self.run_until_all_wait()
            self.outcome = self._look()
        except ConfigurationError as error:
            self.outcome = Raised(cause_of(error, ()))
        except SystemExit:  # escapes the loop, although its task has also stored it
            return self._turn()
        commands, self.asked = self.asked, []
        if self.outcome is not None or self.reached_out or self._too_new:
            self.drop()
        if self._too_new is not None:  # even if the function has caught it
            raise self._too_new
        if self.reached_out:  # even if the function has caught the exception
            raise TransactionError(self.reached_out)
        return commands

    def _look(self) -> Outcome | None:
        """Return the function's outcome if it has ended and no step is outstanding, or None."""
        main = self._main
        assert main is not None
        if self._too_new is not None:
            return None
        if not main.done():
            if self._waiting or self._listening or self.is_asleep:
                return None
            raise ConfigurationError(
                f"{self.saga_function} waits for something that can never happen: no step, no "
                "event and no sleep is left that could end it"
            )
        error = asyncio.CancelledError() if main.cancelled() else main.exception()
        if isinstance(error, RunsShort):
            raise error
        if error is not None and self.may_run_short and is_short(error):
            raise RunsShort(str(error) or type(error).__name__) from error
        if error is None and self._waiting:
            if not self._has_warned:
                self._has_warned = True
                message = "%s returned without awaiting %s: it is waited for"
                logger.warning(message, self.saga_function, ", ".join(self._waiting))
            return None
        error = error or self.unheard()
        if error is None:
            missing_await = self.forgotten or ("" if self.has_given_up else self.handed_out.left())
            error = ConfigurationError(missing_await) if missing_await else None
        if error is None:
            try:
                return Returned(self._saga.result.encode(main.result()))
            except TransactionError as encoding_error:
                error = encoding_error
        fields = {"run": self._run, "error": type(error).__name__, "place": raised_at(error)}
        message = "saga run %s: its function raised %s at %s"
        log_event(logger, logging.INFO, "raised", message, *fields.values(), **fields)
        return Raised(cause_of(error, self._declaring.items()))

    # Used by the saga function.

    async def perform(self, step: Called, arguments: bytes, digest: str) -> Any:
        """Issue a step command, and return the step's result or raise its error."""
        if step.objects is not self._saga.objects:
            raise ConfigurationError(
                f"step {step.name} was defined with another Sagas object, and {self.saga_function} "
                "cannot run it: make one `Sagas(coordinator)`, and import it everywhere"
            )
        call = f"{step.name}:{digest}"
        key = StepId(f"{call}:{self._count(call)}")
        call_site = copy_context() if self.thread is None else self.thread.context
        context = self._context.capture(key, arguments, call_site)
        command = StepAsked(key, step.name, arguments, step.kind, self.forgotten, context)
        match await self._ask(key, command):
            case Result(value):
                try:
                    return step.result.decode(value)
                except RecordedByNewerCode as error:
                    self._too_new = error
                    raise
            case DeclaredError(value):
                self._declaring[step.name] = step.errors
                raise step.errors.decode(value)
            case StepFailure(error, message):
                raise StepFailed(error, message)
            case Refused(reason):
                raise ConfigurationError(reason)
            case other:
                raise ProtocolError(f"{key} was answered {other}")

    async def version(self, name: str, newest: int) -> int:
        """Return the code version that this run follows at every check with this name."""
        if name not in self._versions:
            key = StepId(f"version:{name}")
            self.is_held = True  # keeps the task order of a run that never checked the version
            response = await self._ask(key, VersionAsked(key, name, newest))
            assert isinstance(response, VersionIs)
            self._versions[name] = response.number
        return self._versions[name]

    async def event(self, name: str, expected: EventType) -> Any:
        """Wait for the named event. One with an invalid value is rejected and skipped."""
        while True:
            self._refuse_if_dropped()
            key = StepId(f"event:{name}:{self._count(f'event:{name}')}")
            self.asked.append(EventAsked(key, name, expected.shape))
            listener = self._listening[key] = _Listener(key, self)
            delivered = await listener
            if isinstance(delivered.outcome, SetAside):
                continue
            try:
                return self._read_event(delivered, expected)
            except UnknownToThisCode as error:
                self._too_new = RecordedByNewerCode(f"event {name}", error)
                raise self._too_new from error
            except CodecError as error:
                fields = {"run": self._run, "event": name}
                message = "saga run %s: event %s was rejected because its value is invalid"
                log_event(logger, logging.WARNING, "set-aside", message, *fields.values(), **fields)
                self.asked.append(Told(SetAside(delivered.sent, str(error))))

    def _read_event(self, delivered: Arrived, expected: EventType) -> Any:
        if isinstance(delivered.outcome, Validated):
            return expected.codec.decode(delivered.outcome.value)
        value, validated = expected.read(delivered.value, delivered.awaited_shape)
        if validated is not None:
            self.asked.append(Told(Validated(delivered.sent, validated)))
        return value

    def tell(self, progress: bytes) -> None:
        """Record the encoded progress value in the journal."""
        self.asked.append(Told(Progress(progress)))

    def stop_listening(self, key: StepId) -> None:
        """Abandon the wait for an event."""
        if self._listening.pop(key, None) is not None:
            self.asked.append(Abandoned(key))

    def _count(self, call: str) -> int:
        """Count a call, and return the number of equal calls before it."""
        occurrence = self._occurrences[call] = self._occurrences.get(call, -1) + 1
        return occurrence

    def _refuse_if_dropped(self) -> None:
        if self.is_dropped:
            raise GeneratorExit(f"{self.saga_function} is not run any more")

    def _ask(self, key: StepId, command: Asked) -> asyncio.Future[Answer]:
        self._refuse_if_dropped()
        waiter = self._waiting[key] = _Waiter(key, self)
        self.asked.append(command)
        return waiter

    @property
    def random(self) -> Random:
        """A generator that produces the same numbers at every replay."""
        if self._random is None:
            self._random = Random(self._run)
        return self._random


def _tell_run(description: str) -> None:
    run = asyncio_compat.running_loop()
    if isinstance(run, Run) and not run.is_dropped:
        run.forgotten = run.forgotten or description


unawaited.tell(_tell_run)


class _Waiter(asyncio.Future[Answer]):
    """Future for a step or version. If cancelled, it stays pending until the response arrives."""

    def __init__(self, key: StepId, run: Run) -> None:
        super().__init__(loop=run)
        self._run = run
        self._key = key
        self._is_abandoned = False

    def cancel(self, msg: object = None) -> bool:
        if self.done() or self._run.is_dropped:
            return super().cancel(msg)
        if not self._is_abandoned:
            self._is_abandoned = True
            self._run.asked.append(Abandoned(self._key))
        return True

    def end(self, response: Answer) -> None:
        if isinstance(response, GivenUp):
            super().cancel()
        else:
            self.set_result(response)


class _Listener(asyncio.Future[Arrived]):
    """Future for an event. Like a sleep, it can be cancelled immediately."""

    def __init__(self, key: StepId, run: Run) -> None:
        super().__init__(loop=run)
        self._run = run
        self._key = key

    def cancel(self, msg: object = None) -> bool:
        if not self.done() and not self._run.is_dropped:
            self._run.stop_listening(self._key)
        return super().cancel(msg)
