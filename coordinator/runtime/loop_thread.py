"""Calls between threads and an event loop, in both directions, and a watchdog for a blocked loop.

The synchronous API is built on the calls from threads to the loop.
"""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from contextvars import Context
from time import monotonic
from typing import Any
from weakref import WeakKeyDictionary

from ..errors import ConfigurationError
from . import frames, greenlets
from .greenlets import is_gevent_active
from .scheduling import get_deadline_timer

BLOCKED_LOOP_TIMEOUT = 30.0
_INITIAL_WAIT = 1.0
CLEANUP_SECONDS = 1.0
"""How long a stopping loop waits for its cancelled tasks."""
_CLEANUP_POLL_SECONDS = 0.001


class EventLoopBlocked(ConfigurationError):
    """An event loop was unresponsive for too long. The coroutine's progress is unknown."""


def run_on_loop[T](
    loop: asyncio.AbstractEventLoop,
    coroutine: Coroutine[Any, Any, T],
    seconds: float = BLOCKED_LOOP_TIMEOUT,
) -> T:
    """Run a coroutine on another thread's event loop, and return its result or raise its error.

    The coroutine sees the caller's context variables. It is cancelled if the waiting thread is
    interrupted, for example by Ctrl-C or `gevent.Timeout`. The caller may resume before callbacks
    that the coroutine has scheduled.

    Raises:
        RuntimeError: The loop is closed.
        EventLoopBlocked: The loop ran no callback for `seconds`.
    """
    if loop.is_closed():
        coroutine.close()
        raise RuntimeError("the event loop is closed")
    call = _LoopCall(loop, coroutine)
    try:
        loop.call_soon_threadsafe(call.start)
        if not call.pending.acquire(timeout=_INITIAL_WAIT):
            call.wait_while_responsive(seconds)
    except BaseException:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(call.cancel)
        raise
    return call.take_result()


class _LoopCall[T]:
    """A coroutine that a thread waits for, by acquiring `pending`.

    `asyncio.run_coroutine_threadsafe` costs twice as much, because it chains two futures and needs
    another iteration of the loop.
    """

    _result: T
    _has_returned = False
    _task: asyncio.Future[None] | None = None

    def __init__(self, loop: asyncio.AbstractEventLoop, coroutine: Coroutine[Any, Any, T]) -> None:
        self._loop = loop
        self._coroutine = coroutine
        self.pending = threading.Lock()
        self.pending.acquire()

    # On the loop.

    def start(self) -> None:
        try:
            self._task = self._loop.create_task(self._run())
        except Exception as error:  # from the application's task factory
            self._task = self._loop.create_future()
            self._task.set_exception(error)
        if not self._has_returned:  # an eager task has already run
            self._task.add_done_callback(self._on_failure)

    async def _run(self) -> None:
        self._result = await self._coroutine
        self._has_returned = True
        if self._task is not None:
            self._task.remove_done_callback(self._on_failure)
        self.pending.release()

    def _on_failure(self, _: object) -> None:
        self._coroutine.close()  # the task may have been cancelled before its first step
        self.pending.release()

    def cancel(self) -> None:
        if self._task is not None:
            self._loop.call_soon(self._task.cancel)  # after its first step, so that it can clean up

    # In the waiting thread.

    def wait_while_responsive(self, seconds: float) -> None:
        while True:
            responded = threading.Event()
            self._loop.call_soon_threadsafe(responded.set)
            if self.pending.acquire(timeout=seconds):
                return
            if not responded.is_set():
                raise EventLoopBlocked(
                    f"the event loop has been blocked for {seconds:.1f} s, perhaps because it "
                    "waits for this thread: wait for threads with `await asyncio.to_thread(...)`, "
                    "never with `.result()` or `.join()` in a coroutine"
                )

    def take_result(self) -> T:
        if not self._has_returned:
            assert self._task is not None
            if self._task.cancelled():
                raise CancelledError
            try:
                self._task.result()
            finally:
                self._task = None  # the error's traceback refers to this object
        return self._result


def run_or_undo[T](
    run: Callable[[Coroutine[Any, Any, T]], T],
    acquire: Callable[[], Coroutine[Any, Any, T]],
    undo: Callable[[T], Coroutine[Any, Any, None]],
) -> T:
    """Acquire a resource on an event loop, and undo that if the waiting thread is interrupted.

    Cancellation alone would leak the resource if `acquire` had just finished.

    Args:
        run: Runs a coroutine on the loop and waits for it.
        acquire: Returns the resource, and cleans up after itself if it is cancelled.
        undo: Releases the resource. It runs on the loop, in the background.
    """
    acquired: list[tuple[asyncio.AbstractEventLoop, T]] = []
    is_abandoned = False

    def undo_once() -> None:
        try:
            loop, resource = acquired.pop()
        except IndexError:
            return
        if not loop.is_closed():
            asyncio.run_coroutine_threadsafe(undo(resource), loop)

    async def acquire_and_record() -> T:
        resource = await acquire()
        acquired.append((asyncio.get_running_loop(), resource))
        if is_abandoned:
            undo_once()
        return resource

    try:
        return run(acquire_and_record())
    except BaseException:
        is_abandoned = True
        undo_once()
        raise


class _FallbackExecutor(ThreadPoolExecutor):
    """Executor that still works after the main thread has ended, when Python's rejects all work.

    It then runs each call inline, which blocks the loop. Otherwise DNS lookups would fail.
    """

    def submit[T](self, fn: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        try:
            return super().submit(fn, *args, **kwargs)
        except RuntimeError:
            future: Future[T] = Future()
            try:
                future.set_result(fn(*args, **kwargs))
            except Exception as error:
                future.set_exception(error)
            return future


class LoopThread:
    """An event loop that runs in its own daemon thread from construction until `stop`."""

    def __init__(self, name: str) -> None:
        self.is_greenlet = greenlets.is_gevent_active()
        self.loop = greenlets.create_event_loop()
        _exempt_from_freezegun(self.loop)
        self.loop.set_default_executor(_FallbackExecutor(thread_name_prefix=name))
        self._thread = threading.Thread(target=self.loop.run_forever, name=name, daemon=True)
        self._thread.start()

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return run_on_loop(self.loop, coroutine)

    def stop(self) -> None:
        """Stop the loop once its cancelled tasks have cleaned up, and join its thread."""
        self.loop.call_soon_threadsafe(self._stop_after_cleanup, self.loop.time() + CLEANUP_SECONDS)
        self._thread.join()
        self.loop.close()

    def _stop_after_cleanup(self, deadline: float) -> None:
        loop = self.loop
        if loop.time() < deadline and any(task.cancelling() for task in asyncio.all_tasks(loop)):
            loop.call_later(_CLEANUP_POLL_SECONDS, self._stop_after_cleanup, deadline)
        else:
            loop.call_soon(loop.stop)  # a transport closes its socket in the next iteration


def _exempt_from_freezegun(loop: asyncio.AbstractEventLoop) -> None:
    """Keep the timers of Syncpoint's own loop running while an application's test freezes time.

    freezegun moves `time.monotonic` ahead by decades, so a timer that is set meanwhile would not
    fire even after the test. uvloop does not use that function.
    """
    # A test may import freezegun after the coordinator has opened. Other programs skip the cost.
    may_freeze = "freezegun" in sys.modules or "pytest" in sys.modules
    if not may_freeze or not isinstance(loop, asyncio.BaseEventLoop):
        return

    def read_clock() -> float:
        clock = monotonic  # another thread may replace it
        if clock.__module__ == "freezegun.api":
            clock = sys.modules["freezegun.api"].real_monotonic
        return clock()

    loop.time = read_clock  # type: ignore[method-assign]


# Blocking calls from an event loop.

_Job = tuple[Callable[[], None], Callable[[], None]]
"""The work, and the notification that follows when the thread is available again."""

_THREAD_NAME = "syncpoint-driver"
IDLE_SECONDS = 1.0
"""How long a thread waits for another call before it ends."""
_idle: WeakKeyDictionary[asyncio.AbstractEventLoop, dict[int, list[_Worker]]] = WeakKeyDictionary()
"""The waiting threads by loop and process id: a forked child inherits a loop, but no threads."""


async def run_in_thread[T](call: Callable[[], T], undo: Callable[[T], object] | None = None) -> T:
    """Run a call in an idle or new thread; the loop's executor may be full of its callers.

    Args:
        call: The blocking call. A cancellation does not interrupt it.
        undo: Receives the result after a cancellation, for example to close a new connection.

    Returns:
        The result of the call.
    """
    loop = asyncio.get_running_loop()
    result: Future[T] = Future()
    finished = loop.create_future()

    def wake() -> None:
        if not finished.cancelled():
            finished.set_result(None)

    def run() -> None:
        if finished.cancelled():
            return
        try:
            result.set_result(Context().run(call))
        except BaseException as error:
            result.set_exception(error)

    def notify() -> None:
        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(wake)

    start_in_thread(run, notify)
    try:
        await finished
    except asyncio.CancelledError:
        if undo is not None:
            result.add_done_callback(lambda _: result.exception() or undo(result.result()))
        raise
    return result.result()


def start_in_thread(run: Callable[[], None], notify: Callable[[], None]) -> None:
    """Start a call in a thread of `run_in_thread`, followed by `notify`. Neither may raise."""

    def run_and_notify() -> None:
        run()
        notify()

    if is_gevent_active():  # greenlets are cheap, and an idle one would wake up in a forked child
        threading.Thread(target=run_and_notify, name=_THREAD_NAME, daemon=True).start()
    else:
        loop = asyncio.get_running_loop()
        _submit(_idle.setdefault(loop, {}).setdefault(os.getpid(), []), (run, notify))


def _submit(idle: list[_Worker], job: _Job) -> None:
    try:
        worker = idle.pop()
    except IndexError:
        worker = _Worker(idle)
    worker.next_job.set_result(job)


class _Worker:
    """A thread that is in `idle` between jobs. The code that removes it must give it a job."""

    def __init__(self, idle: list[_Worker]) -> None:
        self.next_job: Future[_Job] = Future()
        self._idle = idle
        threading.Thread(target=self._serve, name=_THREAD_NAME, daemon=True).start()

    def _serve(self) -> None:
        while True:
            try:
                self._run(*self.next_job.result(IDLE_SECONDS))
            except TimeoutError:
                with suppress(ValueError):  # a job is on its way
                    self._idle.remove(self)
                    return

    def _run(self, work: Callable[[], None], notify: Callable[[], None]) -> None:
        work()
        self.next_job = Future()
        self._idle.append(self)
        notify()


# Finding the code that blocks an event loop.

POLL_INTERVAL = 0.25
"""The least seconds between two checks."""
MAX_SLEEP_SECONDS = 3600.0

_last_blocked: dict[asyncio.AbstractEventLoop, tuple[float, str]] = {}
"""For each loop, when and where it was last found blocked."""


class LoopWatchdog:
    """A thread that monitors the running event loop from construction until `stop`.

    It sleeps until the loop's deadline timer should have fired, and inspects the stack of the
    loop's thread only if that timer is overdue.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._timer = get_deadline_timer(self._loop)
        self._loop_thread_id = threading.get_ident()
        self._stopped = threading.Event()
        self._is_woken = threading.Event()
        self._wakes_at = -math.inf
        self._timer.listeners.append(self._wake_if_sooner)
        threading.Thread(target=self._poll, name="syncpoint watch", daemon=True).start()

    def stop(self) -> None:
        """Stop monitoring. Idempotent."""
        if not self._stopped.is_set():
            self._stopped.set()
            self._is_woken.set()
            self._timer.listeners.remove(self._wake_if_sooner)

    def _wake_if_sooner(self) -> None:
        if self._timer.overdue_at < self._wakes_at:
            self._is_woken.set()

    def _sleep_until_deadline(self) -> None:
        # Both before the timer is read, so that a deadline that is set meanwhile ends the sleep.
        self._is_woken.clear()
        self._wakes_at = math.inf
        overdue_at = self._timer.overdue_at
        self._wakes_at = overdue_at
        if not self._stopped.is_set():
            self._is_woken.wait(min(overdue_at - monotonic(), MAX_SLEEP_SECONDS))
        self._wakes_at = -math.inf

    def _poll(self) -> None:
        while not self._stopped.wait(POLL_INTERVAL):
            self._sleep_until_deadline()
            if self._timer.is_overdue and (location := _find_user_location(self._loop_thread_id)):
                _last_blocked[self._loop] = monotonic(), location
        _last_blocked.pop(self._loop, None)


def get_blocking_location(loop: asyncio.AbstractEventLoop, since: float) -> str:
    """Return where the loop was found blocked after the monotonic time `since`, or ""."""
    when, location = _last_blocked.get(loop, (0.0, ""))
    return location if when >= since else ""


def _find_user_location(thread: int) -> str:
    """Return the location of the innermost user code that the thread's event loop is running."""
    frame = sys._current_frames().get(thread)
    while frame is not None and frames.get_package(frame) != "asyncio":
        if frames.is_user_frame(frame):
            return frames.describe_frame(frame)
        frame = frame.f_back
    return ""
