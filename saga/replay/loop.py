"""A deterministic event loop without I/O, on which saga functions run live and in replay.

It runs ready callbacks until every task waits. Its driver then delivers one response and runs it
again. The same responses in the same order give the same execution in any process: the clock is
fixed between responses, timers are durable and are requested like steps, and tasks hash by creation
order. Loop methods that would do I/O raise an error.

The design follows Temporal's workflow event loop.

The loop also makes `asyncio.as_completed` start coroutines in list order. That function puts them
into a set and starts them in the order of their memory addresses, which differs between replays.
Unlike tasks, coroutines cannot be given a hash, so the loop looks up the original list.
"""

from __future__ import annotations

import asyncio
import ctypes
import math
import sys
from collections import deque
from collections.abc import Callable, Coroutine, Generator, Sequence
from contextlib import suppress
from contextvars import Context
from functools import cache
from types import CoroutineType
from typing import Any, NoReturn

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.runtime import asyncio_compat

from ..core.events import AbandonCommand, RecordCommand, SagaCommand, TimerCommand
from ..core.model import CancellationRaised, StepId


def get_as_completed_batch(coroutine: object, function: str) -> Sequence[Coroutine[Any, Any, Any]]:
    """Return the coroutines that `as_completed` is starting with this one; empty for other callers.

    Must be called directly by the loop's `create_task`. `function` names the saga function in
    messages.

    Raises:
        ConfigurationError: The argument of `as_completed` has no defined order.
    """
    argument = asyncio_compat.as_completed_argument(sys._getframe(2))
    if argument is None:
        return ()
    batch = (
        [item for item in argument if asyncio.iscoroutine(item)] if _is_ordered(argument) else []
    )
    if not any(item is coroutine for item in batch):
        raise ConfigurationError(
            f"{function} gave asyncio.as_completed() a {type(argument).__name__}, whose coroutines "
            "start in an undefined order, so a replay could take a different path: give it a "
            "list of coroutines or of tasks"
        )
    return batch


def _is_ordered(argument: object) -> bool:
    return isinstance(argument, list | tuple)


type _TaskBody[T] = Generator[Any, None, T] | Coroutine[Any, Any, T]

MAX_CALLBACKS = 1_000_000
"""After this many callbacks in one activation, seconds of CPU time, it counts as a busy loop."""
MAX_SLEEP_SECONDS = 1e10
"""Three centuries. It replaces `math.inf`, which cannot be converted to milliseconds."""
MIN_PRUNE_THRESHOLD = 64
MAX_CLOSE_ROUNDS = 64
"""How often a dropped function may start more work in its `finally` blocks."""


class DeterministicLoop(asyncio_compat.TimerAwareLoop):
    """The event loop of the saga function `name`. `seed` is the same at every replay of a run."""

    def __init__(self, name: str, seed: int) -> None:
        self.saga_function = name
        """The function's name. Coordinators look this attribute up, to reject transactions here."""
        self.commands: list[SagaCommand] = []
        """The commands issued since the driver last took the list."""
        self.clock_ms = 0
        """The time of the last response, in milliseconds since the epoch."""
        self.has_read_clock = False
        """True if the time may have influenced the latest activation."""
        self.is_paused = False
        """While set, no ready callback runs."""
        self.is_dropped = False
        self.has_deferred_cancellation = False
        """This activation follows a step that ran to its end although its task was cancelled."""
        self.io_violation = ""
        """Describes the first I/O attempted outside a step; set by `io_detection`."""
        self._ready: deque[asyncio.Handle] = deque()
        self._timers: dict[StepId, _DurableTimer] = {}
        self._timer_count = 0
        self._tasks: list[_DeterministicTask[Any]] = []
        self._prune_threshold = MIN_PRUNE_THRESHOLD
        self._seed = seed
        self._task_count = 0
        self._precreated: dict[int, _DeterministicTask[Any]] = {}
        self._callback_error: BaseException | None = None

    def __repr__(self) -> str:
        return f"<Loop of {self.saga_function}>"

    # Used by the driver.

    def run_until_blocked(self) -> None:
        """Run callbacks until none is ready. Another event loop in this thread is suspended
        meanwhile.

        Raises:
            ConfigurationError: The tasks never block.
        """
        outer = _enter_loop(self)
        hooks = sys.get_asyncgen_hooks()
        sys.set_asyncgen_hooks(None, None)  # the outer loop must not end this function's generators
        ready = self._ready
        remaining = MAX_CALLBACKS
        try:
            while ready and not self.is_paused:
                handle = ready.popleft()
                if not handle.cancelled():
                    asyncio_compat.run_handle(handle)
                remaining -= 1
                if not remaining:
                    raise ConfigurationError(
                        f"{self.saga_function} keeps its event loop busy and waits for no step: "
                        "await the event that it looks for, for instance with an asyncio.Event"
                    )
        finally:
            sys.set_asyncgen_hooks(*hooks)
            _restore_loop(outer)

    def run_without_waiting(self) -> None:
        """Like `run_until_blocked`, but skip ahead to a limited number of timers."""
        for _ in range(MAX_CLOSE_ROUNDS):
            self.run_until_blocked()
            if not self._timers:
                break
            self.fire_timer(min(self._timers, key=lambda key: self._timers[key].when()))

    def prioritize_last_ready(self) -> None:
        """Move the callback that became ready last to the front of the queue."""
        self._ready.rotate(1)

    def fire_timer(self, sleep: StepId, *, is_early: bool = False) -> bool:
        """Fire a timer and, unless `is_early`, advance the clock to it; False if it is not set."""
        timer = self._timers.pop(sleep, None)
        if timer is None:
            return False
        if not is_early:
            self.clock_ms = max(self.clock_ms, math.ceil(timer.when() * 1000))
        self._ready.append(timer)
        return True

    @property
    def has_timers(self) -> bool:
        """True if a timer is pending."""
        return bool(self._timers)

    def unretrieved_exception(self) -> BaseException | None:
        """Return an exception that no code has retrieved, such as that of an unawaited task."""
        for task in self._tasks:
            if task.done() and asyncio_compat.has_unretrieved_exception(task):
                return task.exception()
        return self._callback_error

    @property
    def has_failed_task(self) -> bool:
        """True if a task was cancelled or has failed; it may hold calls that it never awaited."""
        return any(task.done() and (task.cancelled() or task.exception()) for task in self._tasks)

    def drop(self) -> None:
        """Silently close all tasks and stop the loop permanently.

        The coroutines receive `GeneratorExit`. Their `finally` blocks run, but commands issued
        there are discarded. They are not cancelled, because an `except CancelledError` would
        mistake that for a cancellation of the saga.
        """
        self.is_dropped = True
        if not all(task.done() for task in self._tasks):
            self._close_tasks()
        for task in self._tasks:
            asyncio_compat.suppress_unretrieved_exception(task)
        for collection in (self._tasks, self._ready, self._timers, self.commands):
            collection.clear()

    def _close_tasks(self) -> None:
        outer = _enter_loop(self)
        try:
            for _ in range(MAX_CLOSE_ROUNDS):
                remaining = [task for task in self._tasks if not task.done()]
                if not remaining:
                    break
                for task in remaining:
                    # In its own context, where the tokens of `ContextVar.set` are valid.
                    with suppress(RuntimeError):  # the context is entered: the task is running
                        if not task.get_context().run(_close, task.get_coro()):
                            self._tasks.remove(task)
                for task in [task for task in self._tasks if not task.done()]:
                    task.cancel()  # the coroutine is closed and cannot observe this
                for _ in range(len(self._ready)):
                    asyncio_compat.run_handle(self._ready.popleft())
        finally:
            _restore_loop(outer)

    async def raise_deferred_cancellation(self) -> None:
        """Raise the cancellation that is due in the current task, if any, in place of a command."""
        if (task := self._task_due_for_cancellation()) is not None:
            task.raise_cancellation()
        if self.has_deferred_cancellation and asyncio_compat.has_cancelled_itself():
            # This is how a failed TaskGroup passes an outer cancellation on.
            self.commands.append(RecordCommand(CancellationRaised()))
            await asyncio.sleep(0)

    def _task_due_for_cancellation(self) -> _DeterministicTask[Any] | None:
        task = asyncio.current_task(self) if self.has_deferred_cancellation else None
        return task if isinstance(task, _DeterministicTask) and task.is_cancellation_due else None

    # The event loop interface.

    def time(self) -> float:
        self.has_read_clock = True
        return self.clock_ms / 1000

    def call_soon[*Ts](
        self,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.Handle:
        handle = asyncio.Handle(callback, args, self, context)
        self._ready.append(handle)
        return handle

    def call_later[*Ts](
        self,
        delay: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self._start_timer(self.time() + delay, delay, callback, args, context)

    def call_at[*Ts](
        self,
        when: float,
        callback: Callable[[*Ts], object],
        *args: *Ts,
        context: Context | None = None,
    ) -> asyncio.TimerHandle:
        return self._start_timer(when, when - self.time(), callback, args, context)

    def _start_timer(
        self,
        when: float,
        seconds: float,
        callback: Callable[..., object],
        args: tuple[Any, ...],
        context: Context | None,
    ) -> _DurableTimer:
        if math.isnan(seconds):
            raise ValueError(f"{self.saga_function} sleeps for NaN seconds")
        seconds = min(max(seconds, 0.0), MAX_SLEEP_SECONDS)
        timer = _DurableTimer(when, callback, args, self, context)
        timer.id = StepId(f"sleep:{self._timer_count}")
        self._timer_count += 1
        self._timers[timer.id] = timer
        is_sleep = asyncio_compat.is_sleep_callback(callback)
        self.commands.append(TimerCommand(timer.id, seconds, "sleep" if is_sleep else "timeout"))
        return timer

    def on_timer_cancelled(self, handle: asyncio.TimerHandle) -> None:
        assert isinstance(handle, _DurableTimer)
        if self._timers.pop(handle.id, None) is not None:
            self.commands.append(AbandonCommand(handle.id))

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task[T](
        self, coro: _TaskBody[T], *, name: str | None = None, **options: Any
    ) -> asyncio.Task[T]:
        existing = self._precreated.pop(id(coro), None)
        if existing is not None:
            return existing
        batch = get_as_completed_batch(coro, self.saga_function)
        if not batch:
            return self._create_task(coro, name, options)
        self._precreated = {
            id(coroutine): self._create_task(coroutine, None, {}) for coroutine in batch
        }
        return self._precreated.pop(id(coro))

    def _create_task[T](
        self, coroutine: _TaskBody[T], name: str | None, options: dict[str, Any]
    ) -> _DeterministicTask[T]:
        self._task_count += 1
        number = self._seed + self._task_count
        task: _DeterministicTask[T] = _DeterministicTask(
            coroutine, number, loop=self, name=name, **options
        )
        if (creator := self._task_due_for_cancellation()) is not None:
            creator.late_tasks.append(task)
        self._tasks.append(task)
        if len(self._tasks) > self._prune_threshold:
            self._tasks = [
                kept
                for kept in self._tasks
                if not kept.done() or asyncio_compat.has_unretrieved_exception(kept)
            ]
            self._prune_threshold = 2 * len(self._tasks) + MIN_PRUNE_THRESHOLD
        return task

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Store the first exception from a callback or an unretrieved future."""
        self._callback_error = self._callback_error or context.get("exception")

    def get_task_factory(self) -> None:
        return None

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return asyncio_compat.running_loop() is self

    def is_closed(self) -> bool:
        return False


@cache
def verify_asyncio() -> None:
    """Raise `ConfigurationError` if saga functions cannot be replayed on this Python."""
    asyncio_compat.verify()
    started: list[int] = []
    count = 32  # enough that the order of a set is not that of the list by chance

    async def record(number: int) -> None:
        started.append(number)

    async def start_all() -> None:
        coroutines = {number: record(number) for number in range(count)}
        for result in asyncio.as_completed([*reversed(coroutines.values())]):
            await result

    loop = DeterministicLoop("verify_asyncio", 0)  # type: ignore[abstract]
    loop.create_task(start_all())
    loop.run_until_blocked()
    loop.drop()
    is_ordered = started == [*reversed(range(count))]
    asyncio_compat.require({"the way asyncio.as_completed creates tasks": is_ordered})


class _DurableTimer(asyncio.TimerHandle):
    __slots__ = ("id",)
    id: StepId


class _DeterministicTask[T](asyncio.Task[T]):
    """A task whose position in a set is the same at every replay.

    `asyncio.wait` and `TaskGroup` iterate over sets of tasks, and the default hash is a memory
    address.

    asyncio regards a cancellation as delivered once the awaited future accepts it. If a step then
    runs to its end, the task gets the outcome, and the cancellation is due at its next wait. Before
    that, `uncancel` withdraws it, as at the end of a timeout's block. If the task ends first, it
    keeps its result, and a cancelled task that awaits it takes the cancellation over.
    """

    def __init__(self, coroutine: Any, number: int, **options: Any) -> None:
        self._number = number
        self._saga_loop: DeterministicLoop = options["loop"]
        self._accepted_by: asyncio.Future[Any] | None = None
        self._requests = 0
        """The cancellations that `_accepted_by` has accepted, less those that were withdrawn."""
        self._message: object = None
        self.late_tasks: list[asyncio.Task[Any]] = []
        """Created while a cancellation was due. Unless that is withdrawn, they never start."""
        super().__init__(coroutine, **options)

    def __hash__(self) -> int:
        return self._number

    def cancel(self, msg: object = None) -> bool:
        if self.done():
            return super().cancel(msg)
        self._message = msg
        if asyncio.current_task(self._saga_loop) is self:  # its next future gets the cancellation
            self._saga_loop.call_soon(self._watch_awaited, 1)
        else:
            self._watch_awaited(1)
        return super().cancel(msg)

    def uncancel(self) -> int:
        self._requests = max(self._requests - 1, 0)
        return super().uncancel()

    @property
    def is_cancellation_due(self) -> bool:
        """True if the task has been resumed without the cancellation that a step deferred."""
        future = self._accepted_by
        if future is None or not self._requests or not future.done() or future.cancelled():
            return False
        if isinstance(future, _DeterministicTask):  # it may have caught the cancellation instead
            return future.is_cancellation_due
        return self._saga_loop.has_deferred_cancellation and not isinstance(
            future.exception(), asyncio.CancelledError
        )

    def raise_cancellation(self) -> NoReturn:
        """Raise the cancellation that is due. Called by the task itself."""
        self._begin_cancellation()
        self._requests = 0
        raise asyncio.CancelledError(*(() if self._message is None else (self._message,)))

    def _watch_awaited(self, requests: int) -> None:
        future = asyncio_compat.awaited_future(self)
        if future is None or future.done():  # asyncio itself raises it when the task resumes
            self._requests = 0
        elif future is self._accepted_by:
            self._requests += requests
        else:
            self._accepted_by = future
            self._requests = requests
            future.add_done_callback(self._after_resuming)  # directly follows the task's own

    def _after_resuming(self, future: asyncio.Future[Any]) -> None:
        if not self.is_cancellation_due:
            self.late_tasks.clear()
            if future is self._accepted_by:
                self._accepted_by = None
        elif not self.done():
            self._begin_cancellation()
            self._accepted_by = None
            self._watch_awaited(self._requests)
            super().cancel(self._message)
            super().uncancel()  # the request has been counted before
        elif self.late_tasks:
            self._begin_cancellation()

    def _begin_cancellation(self) -> None:
        self._saga_loop.commands.append(RecordCommand(CancellationRaised()))
        while self.late_tasks:
            self.late_tasks.pop().cancel()


type _OuterLoop = tuple[asyncio.AbstractEventLoop | None, asyncio.Task[Any] | None]


def _enter_loop(loop: DeterministicLoop) -> _OuterLoop:
    """Make `loop` this thread's running loop, and return the previous state for `_restore_loop`.

    A thread has one current task across all loops, so the outer task is left with the functions
    that asyncio documents for task implementations.
    """
    outer = asyncio_compat.running_loop()
    task = asyncio.current_task(outer) if outer is not None else None
    if outer is not None and task is not None:
        asyncio_compat.leave_task(outer, task)
    asyncio_compat.set_running_loop(loop)
    return outer, task


def _restore_loop(previous: _OuterLoop) -> None:
    outer, task = previous
    asyncio_compat.set_running_loop(outer)
    if outer is not None and task is not None:
        asyncio_compat.enter_task(outer, task)


def _close(coroutine: Any, rounds: int = MAX_CLOSE_ROUNDS) -> bool:
    """Close a coroutine, even if it awaits in its `finally` blocks; False if it never stops.

    One that catches `GeneratorExit` in a loop is leaked. The garbage collector, even at exit, would
    close it outside its event loop, where every call raises immediately and the loop never ends.
    """
    for _ in range(rounds):
        awaited = _list_awaited_coroutines(coroutine)
        try:
            coroutine.close()
        except RuntimeError:  # it waits again: coroutine ignored GeneratorExit
            continue
        except BaseException:  # exceptions from a dropped function are irrelevant
            return True
        else:
            return True
        finally:
            for inner in awaited:
                if inner.cr_frame is not None:  # it waits again, but its caller has moved on
                    _close(inner, rounds // 4)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(coroutine))
    return False


def _list_awaited_coroutines(coroutine: Any) -> list[CoroutineType[Any, Any, Any]]:
    awaited = []
    while isinstance(coroutine := getattr(coroutine, "cr_await", None), CoroutineType):
        awaited.append(coroutine)
    return awaited


def _forbidden_method(method: str) -> Callable[..., NoReturn]:
    def reject(self: DeterministicLoop, *args: object, **options: object) -> NoReturn:
        raise ConfigurationError(
            f"{self.saga_function} called {method}() of its event loop: this belongs in a step. A "
            "saga function runs again after a crash, so it only calls steps; connections, "
            "threads, files and processes are for them"
        )

    return reject


for _verb in dir(asyncio.AbstractEventLoop):
    if not _verb.startswith("_") and _verb not in vars(DeterministicLoop):
        setattr(DeterministicLoop, _verb, _forbidden_method(_verb))
