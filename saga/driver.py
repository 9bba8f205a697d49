"""Drive one saga: perform the actions of its state machine and feed the results back.

The driver makes no decisions. Failed requests to the log or a database are retried indefinitely
with backoff, while an exception from a step is an outcome. A driver belongs to no caller, so
cancelling a task that waits for the saga does not affect it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import deque
from collections.abc import Awaitable, Callable, Container, Coroutine, Sequence
from contextvars import Context
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from typing import Any, Protocol, TypeVar, cast

from syncpoint.coordinator import tracing
from syncpoint.coordinator.engine.engine import Engine
from syncpoint.coordinator.errors import (
    LogFull,
    LogUnavailable,
    PayloadCodecError,
    ProtocolError,
    TransactionError,
)
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId, id_time_ms
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.runtime.logs import kind_of, log_event, raised_at, retry_level
from syncpoint.coordinator.runtime.retry import Patience, keep_trying
from syncpoint.coordinator.runtime.shortage import RunsShort, is_short
from syncpoint.saga import codec
from syncpoint.saga.calling import Calls, CannotCall, logger, say_failed
from syncpoint.saga.child_supervisor import ChildSupervisor
from syncpoint.saga.clock import Alarm, Clock
from syncpoint.saga.context import SagaContext
from syncpoint.saga.events import (
    Action,
    Append,
    Begin,
    Call,
    Close,
    Closed,
    Due,
    EntryStands,
    Event,
    Gone,
    Leave,
    NotNow,
    Opened,
    Reply,
    Sleep,
    StepAnswered,
    Stop,
    StopChild,
    Tell,
    Turned,
    Unfit,
)
from syncpoint.saga.format_marker import MarkerWriter
from syncpoint.saga.function import SagaFunction
from syncpoint.saga.journals import read_entries
from syncpoint.saga.model import Done, Entry, GivenUp, StepId, Token
from syncpoint.saga.protocol import Saga
from syncpoint.saga.raised import failure_of
from syncpoint.saga.running import RunningFunction
from syncpoint.saga.threads import Threads, say_short
from syncpoint.saga.values import RecordedByNewerCode

_T = TypeVar("_T")

HELD = StepId("held")
"""Timer key for retrying an activation after a resource shortage. Inputs queue meanwhile."""


class SagaSurroundings(Protocol):
    """The part of `SagaEngine` that a driver uses."""

    engine: Engine
    journal: Journal
    calls: Calls
    threads: Threads
    clock: Clock
    drivers: dict[RunId, SagaDriver]

    async def until_told(self, run: RunId, seconds: float) -> Done | None:
        """Wait for the end of a saga in this process; return None after the timeout."""

    def told(self, run: RunId, done: Done) -> None:
        """Report that the saga's outcome is durable."""

    def left(self, driver: SagaDriver, reason: str) -> None:
        """Report that the driver has stopped. `reason` is set if the saga cannot continue here."""

    def hand_over(self, run: RunId, reason: str) -> None:
        """Let another worker take the saga over soon, because it needs newer code."""

    def take_again(self, run: RunId) -> None:
        """Request a new driver for the saga, after this one hit a temporary shortage."""


class SagaDriver:
    """Drives one saga in this process. All methods are called on the coordinator's event loop."""

    def __init__(
        self,
        host: SagaSurroundings,
        start: SagaStart,
        saga: SagaFunction[..., Any, Any],
        context: SagaContext,
    ) -> None:
        self.run = run = start.run
        self.token = Token(secrets.token_hex(8))
        started_ms = id_time_ms(TransactionId(run))
        self.core = Saga(self.token, host.engine.member, started_ms, saga.timeout)
        self.is_over = False
        self._trace = tracing.SagaSpan("saga", saga=saga.name, run=run)
        self._marker = MarkerWriter(self.core, self.post, host.engine.settings.timeout)
        self.children = ChildSupervisor(self, host, start, self._insist, self._break)
        self._around = host
        self._saga = saga
        self._context = context
        self._function: RunningFunction | None = None
        self._events: deque[Event] = deque()
        self._is_posting = False
        self._tasks: set[asyncio.Future[Any]] = set()
        self._calls: dict[StepId, tuple[Call, asyncio.Task[None]]] = {}
        self._alarms: dict[StepId, Alarm] = {}
        self._is_draining = False
        self._idle = asyncio.Event()
        self._start_record: SagaStart | None = None
        """The start record of a new saga, which is written with its first entry."""
        self._begun: asyncio.Future[SagaStart] | None = None  # set until the start is confirmed

    def __repr__(self) -> str:
        return f"<Driver of {self._saga.name} {self.run} {self.core!r}>"

    def is_at_work(self, paused: Container[asyncio.Task[None]]) -> bool:
        """Return whether the saga does more than wait for a timer, an event or a `paused` call."""
        calls = [task for _, task in self._calls.values() if task not in paused]
        has_work = calls or self._tasks or self._events or self.children.is_stopping
        return bool(has_work) or HELD in self._alarms

    # Starting and stopping.

    def begin(self, start: SagaStart, arguments: bytes) -> asyncio.Future[SagaStart]:
        """Start a new saga, whose start record is written with its first entry.

        The returned future resolves to the start record stored under the saga's id. If that is a
        different one, nothing runs here. Completing the future from outside stops further write
        attempts.
        """
        self._start_record = start
        self._begun = started = asyncio.get_running_loop().create_future()
        self.open(arguments)
        return started

    def open(self, arguments: bytes, entries: Sequence[Entry] = ()) -> None:
        """Start the state machine with the complete journal, which is empty for a new saga."""
        self._function = RunningFunction(
            self._saga, arguments, self.run, self._around.threads, self._context
        )
        self.post(Opened(tuple(entries), self._around.clock.now_ms()))

    async def drain(self) -> None:
        """Wait until running calls have ended and are recorded, without starting new ones."""
        self._is_draining = True
        self._look_idle()
        await self._idle.wait()

    def drop(self, reason: str = "") -> None:
        """Stop immediately, as a crash would, leaving the saga to be taken over."""
        if self.is_over:
            return
        self.is_over = True
        self._trace.end()
        self._idle.set()
        self.children.update()
        self._marker.update(is_over=self.is_over)
        for task in (*self._tasks, *(task for _, task in self._calls.values())):
            task.cancel()
        for timer in self._alarms.values():
            timer.cancel()
        if self._function is not None:
            self._function.drop()
        if self._begun is not None and not self._begun.done():
            message = f"the saga may have begun, but {reason or 'the coordinator closes'}"
            self._begun.set_exception(
                LogUnavailable(f"{message}: start it again under the same id")
            )
        self._around.left(self, reason)

    async def look(self) -> None:
        """Read the entries that other writers have appended. Raises `LogUnavailable`."""
        number = self.core.next_entry
        try:
            entries = await read_entries(self._around.journal, self.run, number)
        except ValueError as error:
            self._break(error)
            return
        if entries and self._start_record is not None:
            self._tell_begun(self._start_record)  # the log's response may have been lost
        for position, entry in enumerate(entries, number):
            if not self.is_over:
                self.post(EntryStands(position, entry))
        if number and not entries and not await self._around.journal.entries(self.run, 0, 1):
            self.post(Gone())

    # The input loop.

    def post(self, event: Event) -> None:
        """Feed an input to the state machine and start the resulting actions."""
        self._events.append(event)
        if not (self._is_posting or HELD in self._alarms):  # otherwise it is processed later
            self._take_events()

    def _take_events(self, deferred: Begin | Reply | None = None) -> None:
        self._is_posting = True
        try:
            if deferred is not None:
                self._turn(deferred)
            while self._events and not self.is_over and HELD not in self._alarms:
                for action in self.core.step(self._events.popleft()):
                    self._perform(action)
        except Exception as error:
            self._break(error)
        finally:
            self._is_posting = False
        self.children.update()
        self._marker.update(is_over=self.is_over)
        self._look_idle()

    def _perform(self, action: Action) -> None:
        match action:
            case Begin() | Reply():
                self._turn(action)
            case Append():
                if not self._append_at_once(action):
                    self._start(self._append(action))
            case Call() if not self._is_draining:
                self._calls[action.started.step] = action, self._task(self._call(action))
            case Close():
                self._start(self._close(action))
            case Sleep(sleep, due_ms):
                fire = partial(self._ring, sleep)
                self._alarms[sleep] = self._around.clock.ring_at(due_ms, fire)
            case Stop(key):
                timer = self._alarms.pop(key, None)
                if timer is not None:
                    timer.cancel()
                elif key in self._calls:
                    self._stop(*self._calls[key])
            case StopChild(link):
                self.children.stop(link)
            case Tell(done):
                self._around.told(self.run, done)
                self.drop()
            case Leave(parked):
                self.drop("it is parked, and its journal says why" if parked else "")

    def _stop(self, call: Call, task: asyncio.Task[None]) -> None:
        self._around.calls.stop(task)
        if getcoroutinestate(cast(Any, task.get_coro())) == CORO_CREATED:
            # The task will never run, so it cannot report its own cancellation.
            del self._calls[call.started.step]
            self._events.append(
                StepAnswered(
                    call.started.step, call.operation, GivenUp(), self._around.clock.now_ms()
                )
            )

    def _turn(self, action: Begin | Reply) -> None:
        """Run the saga function until it waits, and queue the result ahead of all other inputs."""
        function = self._function
        assert function is not None
        try:
            commands = function.tell(action)
        except RecordedByNewerCode as error:
            if (
                not self._calls
            ):  # a step in a thread would keep running while another worker repeats it
                self._around.hand_over(self.run, str(error))
            self.drop(str(error))
        except TransactionError as error:
            self._events.appendleft(Unfit(str(error)))
        except RunsShort as error:
            self._hold(action, function.failures, error)
        else:
            self._events.appendleft(Turned(tuple(commands), function.outcome))

    def _hold(self, action: Begin | Reply, failures: int, error: RunsShort) -> None:
        """Retry an activation after a backoff. Nothing is recorded, and inputs queue meanwhile."""
        say_short(failures, f"saga run {self.run} waits", error)

        def go_on() -> None:
            del self._alarms[HELD]
            self._take_events(action)

        settings = self._around.engine.settings
        delay = min(settings.retry_first * 2.0 ** min(failures, 20), settings.retry_most)
        self._alarms[HELD] = asyncio.get_running_loop().call_later(delay, go_on)

    def _ring(self, sleep: StepId) -> None:
        del self._alarms[sleep]
        if self.core.awaits_events:
            self._start(self._ring_after_reading(sleep))
        else:
            self.post(Due(sleep, self._around.clock.now_ms()))

    async def _ring_after_reading(self, sleep: StepId) -> None:
        """Read the journal first: it may hold an event that was sent before the timer was due."""
        await self._insist("the log", self.look)
        self.post(Due(sleep, self._around.clock.now_ms()))

    def _task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        # An empty context, since the caller's would not be available after a crash either.
        return asyncio.get_running_loop().create_task(coroutine, context=Context())

    def _start(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = self._task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_done)

    def _task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._break(error)
        self._look_idle()

    def _look_idle(self) -> None:
        if self._is_draining and not self._tasks and not self._calls:
            self._idle.set()

    def _break(self, error: BaseException) -> None:
        """Stop the driver after an unexpected error. A temporary one leads to a new takeover."""
        if is_short(error) or isinstance(error, PayloadCodecError):
            self._around.take_again(self.run)
            self.drop()
        elif not self.is_over:
            kind, location = kind_of(error), raised_at(error)
            fields = {"run": self.run, "error": kind, "place": location}
            message = "a bug stops saga run %s here: %s at %s"
            log_event(logger, logging.CRITICAL, "broken", message, *fields.values(), **fields)
            self.drop(f"{kind} was raised")

    # Asynchronous actions.

    def _append_at_once(self, action: Append) -> bool:
        """Start an append without a wrapper task. Return False if the local clock is too far
        behind.
        """
        failpoint.reach("append:before", self)
        try:
            proposed = self._written(action)
        except LogUnavailable:
            return False
        write = self._ask_log(action, proposed[1])

        def done(future: asyncio.Future[bytes | SagaRun | None]) -> None:
            self._tasks.discard(future)
            if self.is_over or future.cancelled():
                return
            try:
                failure = future.exception()
                if failure is None:
                    self._appended(action, proposed, future.result())
                elif isinstance(failure, LogFull) and self._has_not_begun(failure):
                    self.drop()
                elif isinstance(failure, PayloadCodecError) and self._begun is not None:
                    if not self._begun.done():
                        self._begun.set_exception(failure)
                    self.drop()
                elif isinstance(failure, Exception):
                    self._start(self._append(action, proposed, failure))
            except BaseException as error:
                self._break(error)

        context = Context()  # empty, as in `_create_task`
        future = context.run(asyncio.ensure_future, write)
        self._tasks.add(future)
        future.add_done_callback(done, context=context)
        return True

    def _has_not_begun(self, failure: LogFull) -> bool:
        """Fail the pending start and return True if the full log wrote nothing of the saga."""
        if not failure.nothing_written or self._begun is None or self._begun.done():
            return False
        self._begun.set_exception(LogFull(f"the saga has not begun: {failure}"))
        return True

    async def _append(
        self,
        action: Append,
        proposed: tuple[Entry, bytes] | None = None,
        failure: Exception | None = None,
    ) -> None:
        """Append an entry with retries, reusing `proposed` because it may already be stored."""

        async def append() -> tuple[tuple[Entry, bytes], bytes | SagaRun | None]:
            nonlocal proposed
            proposed = proposed or self._written(action)
            if self._begun is not None and self._begun.done() and not action.number:
                return proposed, None  # the caller has stopped waiting for the start
            return proposed, await self._ask_log(action, proposed[1])

        self._appended(action, *await self._insist("the log", append, failure))

    def _ask_log(self, action: Append, entry: bytes) -> Awaitable[bytes | SagaRun | None]:
        """Write an entry to the log, with the start record if it is a new saga's first."""
        ended_ms = self._around.clock.now_ms() if isinstance(action.events[-1], Done) else None
        journal = self._around.journal
        if self._start_record is not None and not action.number:
            return journal.start_saga(self._start_record, entry, ended_ms=ended_ms)
        return journal.append(self.run, action.number, entry, ended_ms=ended_ms)

    def _appended(
        self, action: Append, proposed: tuple[Entry, bytes], stored: bytes | SagaRun | None
    ) -> None:
        if isinstance(stored, SagaRun):
            self._tell_begun(stored.start)
            stored = proposed[1] if stored.start.run == self.run else None
        failpoint.reach("append:after", self)
        if stored is None:
            self.post(Gone())
        elif stored == proposed[1]:
            self.post(EntryStands(action.number, proposed[0]))
        else:
            entry = codec.decode(stored, run=self.run, number=action.number)
            self.post(EntryStands(action.number, entry))

    def _tell_begun(self, start: SagaStart) -> None:
        """Report the start record stored under the saga's id, which may be another caller's."""
        started, self._begun = self._begun, None
        if started is not None and not started.done():
            started.set_result(start)

    def _written(self, action: Append) -> tuple[Entry, bytes]:
        """Build and encode an entry. Raises `LogUnavailable` if the local clock is far behind."""
        events = self.core.course.name_attempts(action.events, self._around.engine.draw)
        entry = Entry(self.token, self._around.clock.now_ms(), events)
        try:
            return entry, codec.encode(entry, run=self.run, number=action.number)
        except ValueError as error:
            raise ProtocolError(str(error)) from error  # retrying would not help

    async def _call(self, call: Call) -> None:
        """Run a call and report its end. `_cancel_call` does that for a task that never ran."""
        step = call.started.step
        completion: StepAnswered | NotNow
        failpoint.reach("call:before", self)
        try:
            self._enter_context(call)
            with self._trace.inside("step", step=call.started.name, operation=call.operation):
                completion = await self._around.calls.call(self.run, call, self._marker)
        except CannotCall as error:
            self.drop(str(error))
            return
        except asyncio.CancelledError as error:
            if self.is_over:
                raise
            was_stopped = self._calls[step][1].cancelling() > 0
            outcome = GivenUp() if was_stopped else failure_of(error)
            if not was_stopped:
                say_failed(self.run, call, error)
            completion = StepAnswered(step, call.operation, outcome, self._around.clock.now_ms())
        except Exception as error:
            self._break(error)
            return
        finally:
            del self._calls[step]
        failpoint.reach("call:after", self)
        self.post(completion)

    def _enter_context(self, call: Call) -> None:
        """Set the saga's context variables in the task of a call. Raises `CannotCall`."""
        try:
            self._context.enter_step(call.started)
        except TransactionError as error:
            raise CannotCall(str(error)) from error

    async def _close(self, action: Close) -> None:
        failpoint.reach("close:before", self)
        step = action.started
        fence = partial(self._around.calls.close, self.run, action)
        result = await self._insist(step.kind.resource or "the log", fence)
        failpoint.reach("close:after", self)
        self.post(Closed(step.step, action.operation, result, self._around.clock.now_ms()))

    async def _insist(
        self,
        resource: str,
        operation: Callable[[], Awaitable[_T]],
        failure: Exception | None = None,
    ) -> _T:
        settings = self._around.engine.settings
        delays = (settings.retry_first, settings.retry_most)
        return await keep_trying(
            resource, operation, Patience.FOR_EVER, delays, self._not_answered, failure
        )

    def _not_answered(self, resource: str, failures: int, error: Exception) -> None:
        message = "saga run %s waits for %s, which has failed %d times: %s"
        fields = {"run": self.run, "resource": resource, "failures": failures, "error": str(error)}
        log_event(logger, retry_level(failures), "waits", message, *fields.values(), **fields)
