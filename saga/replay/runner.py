"""Execute one saga function, live or in replay.

`start` and `resume` run the function's tasks until all of them wait, and return the commands that
they issued, in order. Those depend only on the arguments, the run's id, and the responses with
their order and times. Replaying a journal therefore brings another process to the same state.

The function's loop runs on the main loop's thread and blocks it, so nothing passes between threads.
A version query suspends the activation, and its task resumes first, so that tasks issue commands in
the same order as without the query. A dropped run's coroutines are closed, not cancelled, because
`except CancelledError` would mistake that for a cancellation of the saga.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from contextvars import copy_context
from hashlib import blake2b
from random import Random
from typing import Any, NamedTuple, NoReturn

from syncpoint.coordinator.errors import (
    ConfigurationError,
    ProtocolError,
    StepFailed,
    TransactionError,
    get_stored_name,
)
from syncpoint.coordinator.runtime import asyncio_compat
from syncpoint.coordinator.runtime.log_setup import format_user_locations
from syncpoint.coordinator.runtime.retry import ResourceExhausted, is_resource_exhaustion
from syncpoint.coordinator.transaction import unawaited
from syncpoint.coordinator.values.errors import CodecError, UnknownToThisCode

from ..core.events import (
    AbandonCommand,
    CommandResponse,
    EventCommand,
    EventDelivered,
    FunctionOutcome,
    FunctionRaised,
    FunctionReturned,
    OversizedCommand,
    RecordCommand,
    SagaCommand,
    StepCommand,
    TimerElapsed,
    VersionCommand,
    VersionResponse,
)
from ..core.model import (
    CompensationCause,
    EventRejected,
    EventValidated,
    ProgressReported,
    StepAbandoned,
    StepFailure,
    StepId,
)
from ..log_records import log_saga
from ..serialization.event_values import EventType
from ..serialization.exceptions import (
    DeclaredErrorCodec,
    ErrorKind,
    classify_error,
    format_stored_message,
    is_undeclared,
    safe_str,
    unwrap_group,
)
from ..serialization.signature import RecordedFunction, UndeclaredErrors
from ..serialization.tracebacks import CapturedTraceback, capture_traceback
from ..serialization.unrecorded import explain_type_error
from ..serialization.values import RecordedByNewerCode, SagaValueTooLarge
from . import io_detection
from .context_variables import ContextVariables, SagaContext
from .loop import DeterministicLoop
from .responses import RecordedStep, ResponseDecoder

MAX_REFUSALS = 1000
"""Calls in one activation that raise immediately. Catching more would block the process."""


class StepCall(NamedTuple):
    """A step's name, and the digest of its arguments."""

    name: str
    digest: str


class FunctionRunner(DeterministicLoop):
    """The event loop of one saga function, driven by responses. It does not access the log."""

    def __init__(
        self,
        saga: RecordedSaga,
        arguments: bytes,
        run: str,
        context: SagaContext | None = None,
    ) -> None:
        seed = int.from_bytes(blake2b(run.encode(), digest_size=7).digest())
        super().__init__(saga.display_name, seed)
        self.outcome: FunctionOutcome | None = None
        """The function's outcome, once it has ended and none of its commands is outstanding."""
        self.traceback: CapturedTraceback | None = None
        """The traceback of the exception in `outcome`."""
        self.configuration_error: BaseException | None = None
        self.thread: SyncFunctionThread | None = None
        """The thread of a synchronous function; None for a coroutine function."""
        self.can_retry_on_shortage = False
        """Treat a resource shortage in the function as temporary, rather than as its outcome."""
        self.skipped_steps: list[StepCall] = []
        """The steps that its tasks called after it was cancelled or had raised an exception."""
        self.missing_await = ""
        """Describes the first call without `await`, with its location."""
        self.issued_calls = unawaited.AwaitTracker()
        """The step calls made, to detect one that is stored in a variable and never awaited."""
        self._saga = saga
        self._arguments = arguments
        self._responses = ResponseDecoder(arguments)
        self.saga_id = run
        """The saga's id, for log records."""
        self._run_id = run
        self._context = context or SagaContext(ContextVariables(), saga.display_name, {})
        self._main: asyncio.Task[Any] | None = None
        self._waiting: dict[StepId, _ResponseFuture] = {}
        self._listening: dict[StepId, _EventFuture] = {}
        self._occurrences: dict[str, int] = {}
        self._versions: dict[str, int] = {}
        self._random: Random | None = None
        self._has_warned = False
        self._is_cancelled = False
        self._activations = 0
        self._refusals = 0

    # Used by the engine.

    def start(self, clock_ms: int) -> list[SagaCommand]:
        """Start the function at `clock_ms` and return the commands of its first activation.

        If a temporary shortage of threads or other resources is raised here or in `resume`, this
        runner can no longer be used.

        Raises:
            TransactionError: The arguments no longer match the annotations, or the function
                performed I/O outside a step.
        """
        io_detection.start_detection()
        function = self._saga.bind_arguments(self._arguments)
        context = self._context.create()
        self.clock_ms = clock_ms
        if not self._saga.is_async:
            self.thread = context.run(SyncFunctionThread, self, function)
            function = self.thread.run
        self._main = self.create_task(function(), name=self.saga_function, context=context)
        return self._activate()

    def resume(
        self, key: StepId, response: CommandResponse, clock_ms: int, defers: bool = False
    ) -> list[SagaCommand]:
        """Deliver one response at `clock_ms` and return the new commands.

        `defers` is the value of `StepEnded.defers_cancellation`.

        Raises:
            ProtocolError: The function does not wait for `key`.
            TransactionError: The function performed I/O outside a step.
        """
        self._activations += 1
        self.clock_ms = max(self.clock_ms, clock_ms)
        self.has_read_clock = False
        if not self.is_paused:  # a version query continues the activation
            self.has_deferred_cancellation = defers
        if isinstance(response, TimerElapsed):
            is_awaited = self.fire_timer(key, is_early=response.is_early)
        elif isinstance(response, EventDelivered):
            listener = self._listening.pop(key, None)
            is_awaited = listener is not None
            if listener is not None:
                listener.set_result(response)
        else:
            waiter = self._waiting.pop(key, None)
            is_awaited = waiter is not None
            if waiter is not None:
                waiter.resolve(response)
        if not is_awaited:
            raise ProtocolError(
                f"{self.saga_function} does not wait for {key}, which was answered {response}"
            )
        if isinstance(response, VersionResponse):
            self.is_paused = False
            self.prioritize_last_ready()
        return self._activate()

    def find_newest_calls(self) -> tuple[int, set[StepCall]]:
        """Return the last activation that has unanswered step calls, and those calls.

        Activations are numbered from 0, which is also returned if there is no such call.
        """
        calls = [(each.activation, each.call) for each in self._waiting.values() if each.call]
        newest = max((activation for activation, _ in calls), default=0)
        return newest, {call for activation, call in calls if activation == newest}

    def cancel(self) -> None:
        """Cancel all tasks of a cancelled saga, and collect the steps that their cleanup calls."""
        self.is_dropped = self._is_cancelled = True
        for task in self._tasks:
            task.cancel()
        with suppress(ConfigurationError, SystemExit):
            self.run_without_waiting()
        self.drop()

    def drop(self) -> None:
        """Abandon the execution. This happens automatically once the outcome is known."""
        self._waiting.clear()
        self._listening.clear()
        super().drop()
        self._main = None

    def _activate(self) -> list[SagaCommand]:
        self._refusals = 0
        try:
            self.run_until_blocked()
            self.outcome = self._check_outcome()
        except ConfigurationError as error:
            self.outcome = self._to_outcome(error)
        except SystemExit:  # escapes the loop, although its task has also stored it
            return self._activate()
        if self._responses.unrecorded_use:  # even if the function has caught the exception
            self.drop()
            raise TransactionError(self._responses.unrecorded_use)
        commands = self.commands
        self.commands = []
        if self.outcome is not None or self.io_violation or self._responses.newer_code_error:
            self._is_cancelled = isinstance(self.outcome, FunctionRaised)  # its other tasks end too
            self.drop()
        if self._responses.newer_code_error is not None:  # even if the function has caught it
            raise self._responses.newer_code_error
        if self.io_violation:  # even if the function has caught the exception
            raise TransactionError(self.io_violation)
        return commands

    def _check_outcome(self) -> FunctionOutcome | None:
        """Return the function's outcome if it has ended and no step is outstanding, or None."""
        main = self._main
        assert main is not None
        if self._responses.newer_code_error is not None:
            return None
        if not main.done():
            if self._waiting or self._listening or self.has_timers:
                return None
            raise ConfigurationError(
                f"{self.saga_function} waits for something that can never happen: no step, no "
                "event and no sleep is left that could end it"
            )
        error = asyncio.CancelledError() if main.cancelled() else main.exception()
        if isinstance(error, ResourceExhausted):
            raise error
        if error is not None and self.can_retry_on_shortage and is_resource_exhaustion(error):
            raise ResourceExhausted(safe_str(error) or type(error).__name__) from error
        if error is None and self._waiting:
            if not self._has_warned:
                self._has_warned = True
                message = "{function} returned without awaiting {calls}: it is waited for"
                calls = {"function": self.saga_function, "calls": ", ".join(self._waiting)}
                log_saga(
                    logging.WARNING, "not-awaited", self.saga_id, self._run_id, message, **calls
                )
            return None
        error = self.unretrieved_exception() if error is None else error  # it may be falsy
        if error is None:
            missing_await = self.missing_await or (
                "" if self.has_failed_task else self.issued_calls.describe_unawaited()
            )
            error = ConfigurationError(missing_await) if missing_await else None
        if error is None:
            try:
                return FunctionReturned(self._saga.result_codec.encode(main.result()))
            except TransactionError as encoding_error:
                if isinstance(encoding_error, SagaValueTooLarge):
                    self.commands.append(OversizedCommand(str(encoding_error)))
                error = encoding_error
        return self._to_outcome(error)

    def _to_outcome(self, error: BaseException) -> FunctionRaised:
        """Classify the exception that ended the function, and capture its traceback."""
        self._responses.report_unrecorded(explain_type_error(unwrap_group(error)))
        place = format_user_locations(error, self._saga.function.__module__ or "")
        fields = {"error": get_stored_name(type(error)), "place": place}
        message = "its function raised {error} at {place}"
        log_saga(logging.INFO, "raised", self.saga_id, self._run_id, message, **fields)
        self.traceback = capture_traceback(error, *self._responses.seen_values, with_message=True)
        codecs = {**self._responses.error_codecs, "": self._saga.error_codec}
        cause = to_cause(error, codecs.items())
        if OversizedCommand in map(type, self.commands):  # declaring the error would not help
            return FunctionRaised(cause, parks=True, place=place)
        is_misconfigured = not cause.step and classify_error(error) is ErrorKind.CONFIGURATION
        self.configuration_error = error if is_misconfigured else None
        is_bug = is_misconfigured or is_undeclared(error, codecs.values())
        parks = is_misconfigured or (is_bug and self._saga.undeclared_errors == "park")
        return FunctionRaised(cause, parks, is_bug, place)

    # Used by the saga function.

    async def call_step(self, step: RecordedStep, arguments: bytes, digest: str) -> Any:
        """Issue a step command, and return the step's result or raise its error."""
        if step.instances is not self._saga.instances:
            raise ConfigurationError(
                f"step {step.name} was defined with another Sagas object, and {self.saga_function} "
                "cannot run it: make one `Sagas(coordinator)`, and import it everywhere"
            )
        if self._is_cancelled:
            self.skipped_steps.append(StepCall(step.name, digest))
        if self.is_dropped:
            await self._exit_dropped()
        await self.raise_deferred_cancellation()
        call = f"{step.name}:{digest}"
        key = StepId(f"{call}:{self._next_occurrence(call)}")
        call_site = copy_context() if self.thread is None else self.thread.context
        try:
            context = self._context.capture(key, arguments, call_site)
        except SagaValueTooLarge as oversized:
            self.reject_oversized(oversized)
            await self.wait_forever()
        undeclared = self._context.explain_undeclared(step.name, call_site)
        command = StepCommand(
            key, step.name, arguments, step.policy, self.missing_await, context, undeclared
        )
        self._responses.seen_values.append(arguments)
        response = await self._issue(key, command, StepCall(step.name, digest))
        return self._responses.decode_step(step, key, response)

    async def version(self, name: str, newest: int) -> int:
        """Return the code version that this run follows at every check with this name."""
        if self._is_cancelled:  # nothing is recorded, but cleanup steps are still reported
            return self._versions.get(name, newest)
        if name not in self._versions:
            if self.is_dropped:
                await self._exit_dropped()
            key = StepId(f"version:{name}")
            self.is_paused = True  # keeps the task order of a run that never checked the version
            response = await self._issue(key, VersionCommand(key, name, newest))
            assert isinstance(response, VersionResponse)
            self._versions[name] = response.number
        return self._versions[name]

    async def event(self, name: str, expected: EventType) -> Any:
        """Wait for the named event. One with an invalid value is rejected and skipped."""
        while True:
            if self.is_dropped:
                await self._exit_dropped()
            await self.raise_deferred_cancellation()
            key = StepId(f"event:{name}:{self._next_occurrence(f'event:{name}')}")
            self.commands.append(EventCommand(key, name, expected.schema))
            listener = self._listening[key] = _EventFuture(key, self)
            delivered = await listener
            if isinstance(delivered.outcome, EventRejected):
                continue
            try:
                return self._read_event(delivered, expected)
            except UnknownToThisCode as error:
                self._responses.newer_code_error = RecordedByNewerCode(f"event {name}", error)
                raise self._responses.newer_code_error from error
            except CodecError as error:
                message = "event {event} was rejected because its value is invalid"
                log_saga(
                    logging.WARNING, "set-aside", self.saga_id, self._run_id, message, event=name
                )
                self.commands.append(RecordCommand(EventRejected(delivered.sent, str(error))))

    def _read_event(self, delivered: EventDelivered, expected: EventType) -> Any:
        value, validated = self._responses.decode_event(delivered, expected)
        if validated is not None:
            self.commands.append(RecordCommand(EventValidated(delivered.sent, validated)))
        return value

    def report_progress(self, progress: bytes) -> None:
        """Record the encoded progress value in the journal."""
        self.commands.append(RecordCommand(ProgressReported(progress)))

    def reject_oversized(self, error: SagaValueTooLarge) -> None:
        """Park the saga at the end of this activation, and raise `error`.

        A journal of 0.9.0 may depend on the function catching it. If the function keeps doing so
        without waiting, this returns instead, and the call must have no effect.
        """
        self.commands.append(OversizedCommand(str(error)))
        if self._may_refuse():
            raise error

    async def wait_forever(self) -> NoReturn:
        """Suspend the current task until it is cancelled or closed."""
        never: asyncio.Future[NoReturn] = self.create_future()
        await never

    def _may_refuse(self) -> bool:
        self._refusals += 1
        return self._refusals <= MAX_REFUSALS

    def stop_listening(self, key: StepId) -> None:
        """Abandon the wait for an event."""
        if self._listening.pop(key, None) is not None:
            self.commands.append(AbandonCommand(key))

    def _next_occurrence(self, call: str) -> int:
        """Count a call, and return the number of equal calls before it."""
        occurrence = self._occurrences[call] = self._occurrences.get(call, -1) + 1
        return occurrence

    async def _exit_dropped(self) -> NoReturn:
        """End a call of a function that was dropped, even in a loop with `except BaseException`."""
        if self._may_refuse():
            raise GeneratorExit(f"{self.saga_function} is not run any more")
        await self.wait_forever()

    def _issue(
        self, key: StepId, command: SagaCommand, call: StepCall | None = None
    ) -> asyncio.Future[CommandResponse]:
        waiter = self._waiting[key] = _ResponseFuture(key, self, call, self._activations)
        self.commands.append(command)
        return waiter

    @property
    def random(self) -> Random:
        """A generator that produces the same numbers at every replay."""
        if self._random is None:
            self._random = Random(self._run_id)
        return self._random


class RecordedSaga(RecordedFunction):
    """A saga function, with the options that its replay needs."""

    undeclared_errors: UndeclaredErrors
    error_codec: DeclaredErrorCodec


class _CallResult:
    def __init__(self, value: Any, error: BaseException | None) -> None:
        self.value = value
        self.error = error

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class SyncFunctionThread:
    """Runs a synchronous saga function in a thread, in lockstep with its event loop.

    The thread runs only while the loop waits for it. There is thus one step at a time and no
    parallelism, and every guarantee for coroutine functions also applies. The function occupies a
    thread while it runs, and if it blocks outside a step it blocks the other sagas of the process.

    Rerunning it from the start for each result would need no thread, but would run its `finally`
    blocks every time.

    The function calls `wait`, and `loop` awaits `run`.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, function: Callable[[], Any]) -> None:
        self.context = copy_context()
        """The context in which the function runs."""
        self._loop = loop
        self._function = function
        self._requests: queue.SimpleQueue[Coroutine[Any, Any, Any] | _CallResult] = (
            queue.SimpleQueue()
        )
        self._responses: queue.SimpleQueue[_CallResult] = queue.SimpleQueue()

    async def run(self) -> Any:
        """Call the function in a new thread, await its requests, and return or raise its outcome.

        Raises a shortage error if the system cannot create a thread.
        """
        thread = threading.Thread(target=self._call, name=f"syncpoint {self._loop!r}", daemon=True)
        try:
            thread.start()
        except (RuntimeError, MemoryError) as error:
            raise ResourceExhausted(str(error) or "no memory is left") from error
        while True:
            request = self._requests.get()
            if isinstance(request, _CallResult):
                return request.result()
            try:
                response = _CallResult(await request, None)
            except BaseException as error:  # GeneratorExit too: it ends the thread
                response = _CallResult(None, error)
            self._responses.put(response)

    def wait[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await a coroutine on the loop and return its result. Called in the function's thread."""
        self._requests.put(coroutine)
        response: T = self._responses.get().result()
        return response

    def _call(self) -> None:
        asyncio_compat.set_running_loop(self._loop)  # steps look it up; no other loop can start
        try:
            self._requests.put(_CallResult(self.context.run(self._function), None))
        except BaseException as error:
            self._requests.put(_CallResult(None, error))


def _note_missing_await(description: str) -> None:
    run = asyncio_compat.running_loop()
    if isinstance(run, FunctionRunner) and not run.is_dropped:
        run.missing_await = run.missing_await or description


unawaited.add_listener(_note_missing_await)


class _ResponseFuture(asyncio.Future[CommandResponse]):
    """Future for a step or version. If cancelled, it stays pending until the response arrives."""

    def __init__(
        self, key: StepId, run: FunctionRunner, call: StepCall | None, activation: int
    ) -> None:
        super().__init__(loop=run)
        self.call = call
        self.activation = activation
        self._run = run
        self._key = key
        self._is_abandoned = False

    def cancel(self, msg: object = None) -> bool:
        if self.done() or self._run.is_dropped:
            return super().cancel(msg)
        if not self._is_abandoned:
            self._is_abandoned = True
            self._run.commands.append(AbandonCommand(self._key))
        return True

    def resolve(self, response: CommandResponse) -> None:
        if isinstance(response, StepAbandoned):
            super().cancel()
        else:
            self.set_result(response)


class _EventFuture(asyncio.Future[EventDelivered]):
    """Future for an event. Like a sleep, it can be cancelled immediately."""

    def __init__(self, key: StepId, run: FunctionRunner) -> None:
        super().__init__(loop=run)
        self._run = run
        self._key = key

    def cancel(self, msg: object = None) -> bool:
        if not self.done() and not self._run.is_dropped:
            self._run.stop_listening(self._key)
        return super().cancel(msg)


def to_step_failure(error: BaseException) -> StepFailure:
    """Convert an undeclared exception to its journal form."""
    error = unwrap_group(error)
    return StepFailure(get_stored_name(type(error)), format_stored_message(error))


def to_cause(
    error: BaseException, declaring: Iterable[tuple[str, DeclaredErrorCodec]]
) -> CompensationCause:
    """Convert a saga function's exception to a compensation cause.

    `declaring` holds the names and codecs of the steps that have raised declared errors in this
    run, and the saga function's own codec under an empty name.
    """
    error = unwrap_group(error)
    if isinstance(error, StepFailed):
        return CompensationCause(error.error, error.message)
    name, message = get_stored_name(type(error)), format_stored_message(error)
    for step, declared in declaring:
        if isinstance(error, declared.classes):
            return CompensationCause(name, message, step, declared.encode(error))
    return CompensationCause(name, message)
