"""The clock, and primitives for tasks: deadlines, a mutex, cancellation and background jobs."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
import time
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextvars import Context, copy_context
from functools import partial
from operator import methodcaller
from time import monotonic
from typing import Any

from uuid_utils import uuid1, uuid7

from .log_setup import describe_error_type, emit, format_traceback_locations
from .retry import exponential_delay

logger = logging.getLogger("syncpoint.coordinator")

Listener = Callable[[asyncio.Future[Any]], None]

OVERDUE_TOLERANCE = 0.05
DEADLINES_PER_ITERATION = 64
"""How many deadlines fire in one iteration of the event loop, so that other work runs between."""
MAX_BACKLOG_ITERATIONS = 200
"""More fire at once if they would need more iterations, or a backlog could grow without limit."""
SORT_AHEAD_SECONDS = 1.0
RECANCEL_SECONDS = 1.0
"""The time that a cancelled task has for its cleanup before it is cancelled again."""
MIN_JOB_BACKOFF_SECONDS = 0.01
MAX_JOB_BACKOFF_SECONDS = 0.25
"""Keeps a failing job from spinning, without delaying it noticeably once the fault has ended."""
TICK_SECONDS = 0.5
MIN_PAUSE_SHARE = 0.75
"""The part of a pause that remains when it is shortened to reach a tick."""
SAME_CLOCK_MS = 10
"""Two successive readings that differ by less are taken to be of one clock."""
EARLY_TIMER_SECONDS = 0.001
"""A timer may fire early by the resolution of its loop's clock, and still counts as on its tick."""


def now_ms() -> int:
    """Return the application's wall clock in Unix milliseconds, for timers and display."""
    return int(time.time() * 1000)


def system_ms() -> int:
    """Return the system's wall clock in Unix milliseconds, for comparisons with ids.

    Ids get their time in native code, which freezegun and time-machine do not patch.
    """
    application_ms = now_ms()
    if abs(application_ms - (uuid7().int >> 80)) < SAME_CLOCK_MS:
        return application_ms
    # Either time is patched, or the clock was set back, which only a version 7 UUID hides.
    return uuid1(1).timestamp  # any node number avoids the lookup of a MAC address


def bind_clock(loop: asyncio.AbstractEventLoop) -> Callable[[], float]:
    """Return `loop.time` in a form that can be stored: freezegun replaces the method."""
    return partial(methodcaller("time"), loop)


class DeadlineTimer:
    """Timer that calls callbacks at their deadlines, in an empty context.

    Almost every timeout is cancelled before it fires, and asyncio creates and compares its timers
    in Python. Here, setting or clearing a deadline is one dictionary operation.

    Deadlines are sorted only when the timer fires. If there are many, those of the next
    `SORT_AHEAD_SECONDS` are included, so that not every firing has to read them all.

    Use `get_deadline_timer` to get the instance of a loop.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._call_at = loop.call_at
        self._now = bind_clock(loop)
        self._deadlines: dict[object, tuple[float, Callable[[], object]]] = {}
        self._handle: asyncio.TimerHandle | None = None
        self._fires_at = 0.0
        self._heap: list[tuple[float, int, object]] = []
        """Every deadline up to `_sorted_until`, with its key. Some may have been cleared since."""
        self._sorted_until = -math.inf
        self._sequence = itertools.count()
        self._has_backlog = False
        self._backlog_start = self._backlog_end = -math.inf
        self.listeners: list[Callable[[], None]] = []
        """Called whenever the timer is armed."""

    @property
    def overdue_at(self) -> float:
        """When the loop counts as late in firing the timer. Safe to read from any thread."""
        return math.inf if self._handle is None else self._fires_at + OVERDUE_TOLERANCE

    @property
    def is_overdue(self) -> bool:
        """True if the loop is late in firing the timer. Safe to read from any thread."""
        return monotonic() > self.overdue_at

    def set(self, key: object, deadline: float, callback: Callable[[], object]) -> None:
        """Call `callback` once at `deadline`, in seconds of the loop's clock."""
        self._deadlines[key] = deadline, callback
        if deadline <= self._sorted_until:
            heapq.heappush(self._heap, (deadline, next(self._sequence), key))
        if self._handle is None or deadline < self._fires_at:
            self._arm(deadline)

    def clear(self, key: object) -> None:
        """Cancel a deadline, if it is still set. The underlying asyncio timer stays armed."""
        self._deadlines.pop(key, None)

    def measure_backlog(self, since: float) -> float:
        """Return the seconds after `since` in which the latest backlog of deadlines was firing."""
        end = self._now() if self._has_backlog else self._backlog_end
        return max(end - max(since, self._backlog_start), 0.0)

    def _arm(self, when: float) -> None:
        if self._handle is not None:
            self._handle.cancel()
        self._fires_at = when
        self._handle = self._call_at(when, self._fire, context=Context())
        for listener in self.listeners:
            listener()

    def _fire(self) -> None:
        self._handle = None
        now = self._now()
        if not self._heap and now >= self._sorted_until:
            self._sort(now)
        callbacks = self._take_expired(now)
        if self._deadlines:
            next_at = self._find_next(now)
            self._note_backlog(now, next_at <= now)
            self._arm(max(next_at, now))
        else:
            self._note_backlog(now, False)
            self._heap.clear()
            self._sorted_until = -math.inf
        for callback in callbacks:
            callback()

    def _sort(self, now: float) -> None:
        has_many = len(self._deadlines) > DEADLINES_PER_ITERATION
        until = now + SORT_AHEAD_SECONDS if has_many else now
        self._heap = [
            (deadline, next(self._sequence), key)
            for key, (deadline, _) in self._deadlines.items()
            if deadline <= until
        ]
        heapq.heapify(self._heap)
        self._sorted_until = until if self._heap else now

    def _take_expired(self, now: float) -> list[Callable[[], object]]:
        """Remove the deadlines that fire in this iteration, and return their callbacks."""
        heap = self._heap
        limit = max(DEADLINES_PER_ITERATION, len(heap) // MAX_BACKLOG_ITERATIONS)
        callbacks: list[Callable[[], object]] = []
        while heap and heap[0][0] <= now and len(callbacks) < limit:
            deadline, _, key = heapq.heappop(heap)
            if key in self._deadlines and self._deadlines[key][0] == deadline:
                callbacks.append(self._deadlines.pop(key)[1])
        return callbacks

    def _find_next(self, now: float) -> float:
        """Return a time that is not after the earliest deadline."""
        if self._heap:
            return self._heap[0][0]
        if now < self._sorted_until:
            return self._sorted_until
        return min(deadline for deadline, _ in self._deadlines.values())

    def _note_backlog(self, now: float, has_backlog: bool) -> None:
        if self._has_backlog:
            self._backlog_end = now
        elif has_backlog:
            self._backlog_start = now
        self._has_backlog = has_backlog


_timers: dict[asyncio.AbstractEventLoop, DeadlineTimer] = {}


def get_deadline_timer(loop: asyncio.AbstractEventLoop) -> DeadlineTimer:
    """Return the loop's shared timer. Must be called on that loop."""
    timer = _timers.get(loop)
    if timer is None:
        for known_loop in list(_timers):
            if known_loop.is_closed():
                _timers.pop(known_loop, None)
        timer = _timers[loop] = DeadlineTimer(loop)
    return timer


class Ticker:
    """Ends the pauses of periodic jobs together, so that they cost the process one wake-up.

    A pause that is a multiple of `TICK_SECONDS` ends on a tick, and one of whole seconds on every
    second tick. For that it may be shortened, but not prolonged. Any other pause is exact.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._origin = loop.time()  # not zero, or all processes of a machine would wake together

    async def sleep(self, seconds: float) -> None:
        """Pause for up to `seconds`."""
        await self.wait(asyncio.Event(), seconds)

    async def wait(self, event: asyncio.Event, seconds: float) -> None:
        """Wait for the event, and set it after up to `seconds`."""
        timer = self._loop.call_at(self._choose_end(seconds), event.set)
        try:
            await event.wait()
        finally:
            timer.cancel()

    def _choose_end(self, seconds: float) -> float:
        now = self._loop.time()
        for step in 2 * TICK_SECONDS, TICK_SECONDS:
            if seconds % step == 0:
                steps = (now + EARLY_TIMER_SECONDS + seconds - self._origin) // step
                return max(self._origin + steps * step, now + MIN_PAUSE_SHARE * seconds)
        return now + seconds


SHORT_IDLE_TIMEOUT = 8.0
LONG_IDLE_TIMEOUT = 60.0


class IdleTimeout:
    """How long a pool keeps an unused connection: briefly, unless that has caused a reconnect."""

    def __init__(self) -> None:
        self.seconds = SHORT_IDLE_TIMEOUT
        self._expired_at = float("-inf")

    def note_expiry(self, now: float) -> None:
        """Note that an unused connection was closed."""
        self._expired_at = now

    def note_connect(self, now: float) -> None:
        """Note that the pool had no connection for a request."""
        is_soon = now - self._expired_at < LONG_IDLE_TIMEOUT
        self.seconds = LONG_IDLE_TIMEOUT if is_soon else SHORT_IDLE_TIMEOUT


async def wait_with_timeout[T](
    future: asyncio.Future[T], seconds: float, on_timeout: Callable[[], object], parts: int = 1
) -> T:
    """Await a future. After `seconds`, call `on_timeout`, which must complete the future.

    The time passes in `parts`, each of which begins when the loop notices the end of the last. A
    blocked loop therefore uses up only one.
    """
    loop = asyncio.get_running_loop()
    timer = get_deadline_timer(loop)
    _set_in_parts(timer, future, seconds / parts, parts, on_timeout)
    try:
        return await future
    finally:
        timer.clear(future)


def _set_in_parts(
    timer: DeadlineTimer, key: object, seconds: float, parts: int, callback: Callable[[], object]
) -> None:
    if parts > 1:
        callback = partial(_set_in_parts, timer, key, seconds, parts - 1, callback)
    timer.set(key, timer._now() + seconds, callback)


class Mutex:
    """FIFO mutual exclusion between the tasks of one event loop.

    `asyncio.Lock` needs three coroutines and six calls for each use, which is a large part of the
    cost of opening a branch. This one costs almost nothing when uncontended.

    The two also differ while the lock passes to a waiter: `asyncio.Lock.locked()` is False until
    the waiter runs, whereas `Mutex.is_locked` stays True. The PostgreSQL fast path relies on that,
    so that it never prepares or commits a branch ahead of a task that is queued for it.

    Use `async with mutex:`, or on a hot path:

        if not mutex.try_acquire():
            await mutex.wait_acquire()
        try:
            ...
        finally:
            mutex.release()
    """

    __slots__ = ("_waiters", "is_locked")

    def __init__(self) -> None:
        self.is_locked = False
        self._waiters: deque[asyncio.Future[None]] | None = None

    def try_acquire(self) -> bool:
        """Acquire the mutex if it is free, and return whether it was."""
        if self.is_locked:
            return False
        self.is_locked = True
        return True

    async def wait_acquire(self) -> None:
        """Wait for the mutex after `try_acquire` failed. If cancelled, pass it on."""
        waiter = asyncio.get_running_loop().create_future()
        if self._waiters is None:
            self._waiters = deque()
        self._waiters.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.release()
            raise

    def release(self) -> None:
        """Pass the mutex to the first waiter, or unlock it."""
        while self._waiters:
            waiter = self._waiters.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self.is_locked = False

    async def __aenter__(self) -> None:
        if not self.try_acquire():
            await self.wait_acquire()

    async def __aexit__(self, *_: object) -> None:
        self.release()


class NotifyingFuture(asyncio.Future[Any]):
    """A future whose producer calls its listeners directly, even if it was cancelled meanwhile.

    Unlike done callbacks, they do not wait for the next iteration of the event loop.
    """

    listeners: tuple[tuple[Listener, Context], ...] = ()

    def notify_listeners(self) -> None:
        """Call each listener once. The producer must call this after completing the future."""
        listeners, self.listeners = self.listeners, ()
        for listener, context in listeners:
            try:
                context.run(listener, self)
            except Exception as error:  # the producer has other futures to notify
                report = {"message": f"Exception in listener {listener!r}", "exception": error}
                self.get_loop().call_exception_handler(report)


def add_listener(future: asyncio.Future[Any], listener: Listener) -> None:
    """Call `listener` in the current context, as soon as possible after `future` completes."""
    if isinstance(future, NotifyingFuture) and not future.done():
        future.listeners += ((listener, copy_context()),)
    else:
        future.add_done_callback(listener)


async def stop_tasks(tasks: Iterable[asyncio.Future[Any]], *, grace: float = 0.0) -> None:
    """Cancel the tasks that still run after `grace` seconds, and wait until all have ended.

    The cancellation is repeated, because a task can lose it: a driver may discard it, and an error
    in a `finally` block replaces it.

    The tasks' exceptions are discarded. Tasks of another event loop, which has ended, are ignored.
    """
    loop = asyncio.get_running_loop()
    own = [task for task in tasks if task.get_loop() is loop]
    timer: asyncio.TimerHandle

    def cancel() -> None:
        nonlocal timer
        for task in own:
            task.cancel()
        timer = loop.call_later(RECANCEL_SECONDS, cancel)

    if grace:
        timer = loop.call_later(grace, cancel)
    else:
        cancel()
    try:
        await asyncio.gather(*own, return_exceptions=True)
    finally:
        timer.cancel()


async def run_concurrently(*coroutines: Coroutine[Any, Any, None]) -> None:
    """Run the coroutines in tasks. After an error or a cancellation, stop all of them and raise it.

    `asyncio.gather` would raise as soon as the first has ended, and leave the others running.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.gather(*tasks)
    except asyncio.CancelledError:
        # `gather` has cancelled them. Another cancellation now would interrupt their cleanup.
        await stop_tasks(tasks, grace=RECANCEL_SECONDS)
        raise
    except Exception:
        await stop_tasks(tasks)
        raise


async def run_together(*coroutines: Awaitable[object]) -> list[Any]:
    """Run coroutines as a `TaskGroup` does, but raise the first exception unchanged."""
    tasks = [asyncio.ensure_future(coroutine) for coroutine in coroutines]
    running = set(tasks)
    try:
        while running:
            done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        return [task.result() for task in tasks]
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


async def run_background_job(
    name: str,
    run_round: Callable[[], Awaitable[object]],
    wait: float | Callable[[], Awaitable[object]],
    *,
    immediately: bool = False,
    expected: tuple[type[Exception], ...] = (),
    report: Callable[[Exception, int], None] | None = None,
    until: Callable[[], object] = lambda: False,
) -> None:
    """Wait, run a round, and repeat until cancelled. A failure is logged and never ends the job.

    Args:
        name: Names the job in the log event `job-failed`.
        run_round: Does the work once.
        wait: The seconds between rounds, or a function that waits for the next round.
        immediately: Run the first round without waiting.
        expected: The errors that go to `report` instead of `job-failed`, such as an outage.
        report: Logs an expected error, given the number of consecutive failures. Omit it if
            another job reports the same outage.
        until: Ends the job if it returns true after a successful round.
    """
    task = asyncio.current_task()
    assert task is not None
    wait_for_round = wait if callable(wait) else partial(asyncio.sleep, wait)
    must_wait = not immediately
    failures = 0
    unexpected_failures = 0
    while True:
        try:
            try:
                if must_wait:
                    await wait_for_round()
                must_wait = True
                await run_round()
                if until():
                    return
                failures = unexpected_failures = 0
            except expected as error:
                failures += 1
                if report is not None:
                    report(error, failures)
        except (Exception, asyncio.CancelledError) as error:
            # Awaiting a future that another task has cancelled raises `CancelledError` too.
            if isinstance(error, asyncio.CancelledError) and task.cancelling():
                raise
            unexpected_failures += 1
            _log_job_failure(name, error, unexpected_failures)
        if attempts := failures + unexpected_failures:
            delay = exponential_delay(MIN_JOB_BACKOFF_SECONDS, attempts, MAX_JOB_BACKOFF_SECONDS)
            await asyncio.sleep(delay)


def log_task_failure(name: str, task: asyncio.Future[Any]) -> None:
    """Log the failure of a job that is started on demand and not awaited. A done callback."""
    if not task.cancelled() and (error := task.exception()) is not None:
        _log_job_failure(name, error, 1)


def _log_job_failure(name: str, error: BaseException, failures: int) -> None:
    """Log the error's type and source location. Its text may quote user data."""
    level = logging.ERROR if failures in (1, 10) or failures % 100 == 0 else logging.DEBUG
    kind = describe_error_type(error)
    place = format_traceback_locations(error)
    message = "the background job {job} failed, and will be retried: {error} at {place}"
    emit(logger, level, "job-failed", message, job=name, error=kind, place=place)
