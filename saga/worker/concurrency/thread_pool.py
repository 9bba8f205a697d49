"""The threads in which synchronous steps and saga functions run.

Steps and saga functions each have their own limit, of the same size. A step waits for a free slot.
A saga function keeps its thread while it waits, until another function needs it: then the
longest-waiting one is evicted, and is replayed when it has to continue. A step that waits for
another saga keeps its thread but frees its slot, which that saga may need.

Steps can also wait for queued steps by other means. A slot is lent soon if all of them visibly wait
for another thread. Steps that poll look like slow ones, so they get one late, but before a timeout.

A free slot goes to the saga function that holds the fewest. A thread cannot be stopped, so hung
steps may never free one. While slow steps hold all slots, a function without any therefore gets one
of a few *spare* slots beyond the limit.
"""

from __future__ import annotations

import asyncio
import logging
import queue
import sys
import threading
from collections import Counter
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any, NoReturn

from syncpoint.coordinator.runtime.django_connections import close_connections
from syncpoint.coordinator.runtime.log_setup import emit, retry_level
from syncpoint.coordinator.runtime.retry import Backoff, is_resource_exhaustion
from syncpoint.coordinator.runtime.workloads import count_reserve

from .capacity import MAX_STALL_SECONDS, SlotLoans
from .priority import WaiterQueue

if TYPE_CHECKING:
    from ..evictable_function import EvictableFunction

logger = logging.getLogger("syncpoint.sagas")

INITIAL_STALL_TIMEOUT = 1.0
"""Seconds between the checks for a deadlock while steps queue and none ends."""
SLOW_STEP_SECONDS = 1.0
INITIAL_BACKOFF = 0.05
"""Seconds before retrying after the system refused to create a thread. It doubles."""
MAX_BACKOFF = 1.0


class SagaThreadPool:
    """Limits the threads of synchronous steps and saga functions. Used on one event loop."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._functions: dict[EvictableFunction, None] = {}
        """In least recently used order."""
        self._slots_in_use = 0
        self._held = Counter[str]()
        """The slots in use, by saga function."""
        self._waiters: WaiterQueue[asyncio.Future[None]] = WaiterQueue()
        self.holders: set[StepThread] = set()
        self._loans = SlotLoans()
        self._stall_timer: asyncio.TimerHandle | None = None

    # For saga functions.

    def reserve(self, function: EvictableFunction) -> None:
        """Reserve a thread for a function about to run, evicting the least recently used."""
        self._functions.pop(function, None)
        while len(self._functions) >= self._limit:
            next(iter(self._functions)).evict()
        self._functions[function] = None

    def release(self, function: EvictableFunction) -> None:
        """Release the reservation of a function whose thread has ended."""
        self._functions.pop(function, None)

    def evict_all(self) -> None:
        """Evict all waiting functions, because the system cannot create more threads."""
        for function in list(self._functions):
            function.evict()

    # For steps.

    def try_acquire_thread(self, function: str) -> StepThread | None:
        """Return a new thread for one call of a step, or None if that requires a wait."""
        if not self._has_free_slot() or self._waiters:
            return None
        try:
            thread = StepThread(asyncio.get_running_loop(), self, function)
        except RuntimeError, MemoryError:  # `acquire_thread` retries and reports it
            return None
        self._take_slot(function)
        return thread

    async def acquire_thread(self, function: str, ahead_ms: int = 0) -> StepThread:
        """Wait for a slot and return a new thread for one call of a step."""
        await self.acquire_slot(function, ahead_ms)
        loop = asyncio.get_running_loop()
        failures = 0
        backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)
        try:
            while True:
                try:
                    return StepThread(loop, self, function)
                except (RuntimeError, MemoryError) as error:
                    if not is_resource_exhaustion(error):
                        raise
                    failures += 1
                    _log_shortage(failures, error)
                self.evict_all()
                await asyncio.sleep(backoff.advance())
        except BaseException:
            self.release_slot(function)
            raise

    async def acquire_slot(self, function: str, ahead_ms: int = 0, *, first: bool = False) -> None:
        """Take a slot; `first` is for a step that already has a thread, so that it ends soon."""
        if self._has_free_slot() and not self._waiters:
            self._take_slot(function)
            return
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter, inf if first else ahead_ms, function)
        self._grant_spare_slots()
        if self._stall_timer is None:
            self._reset_stall_timer()
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.release_slot(function)
            raise

    def _has_free_slot(self) -> bool:
        return self._slots_in_use < self._limit + len(self._loans)

    def _take_slot(self, function: str) -> None:
        self._slots_in_use += 1
        self._held[function] += 1

    def _count_spare_in_use(self) -> int:
        return self._slots_in_use - self._limit - len(self._loans)

    def release_slot(self, function: str, holder: StepThread | None = None) -> None:
        was_spare = self._count_spare_in_use() > 0
        if holder is not None:
            self.holders.remove(holder)
            self._loans.on_release(holder)
        self._slots_in_use -= 1
        self._held[function] -= 1
        if self._has_free_slot():
            self._wake_next()
        self._grant_spare_slots()
        if not (was_spare and self._waiters):  # the other holders may still be deadlocked
            self._reset_stall_timer()

    def _wake_next(self) -> bool:
        while self._waiters:
            if self._wake(self._waiters.choose(self._held)):
                return True
        return False

    def _wake(self, waiter: asyncio.Future[None]) -> bool:
        """Dequeue a waiter, and give it a slot unless it was cancelled."""
        function = self._waiters.get_function(waiter)
        self._waiters.remove(waiter)
        if waiter.done():
            return False
        self._take_slot(function)
        waiter.set_result(None)
        return True

    def _grant_spare_slots(self) -> None:
        while self._waiters and self._count_spare_in_use() < count_reserve(self._limit):
            waiter = self._waiters.choose_fairly(self._held)
            if self._held[self._waiters.get_function(waiter)] or self._count_slow() < self._limit:
                return
            self._wake(waiter)

    def _count_slow(self) -> int:
        before = asyncio.get_running_loop().time() - SLOW_STEP_SECONDS
        return sum(thread.started_at <= before for thread in self.holders)

    def _reset_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None
        if self._waiters:
            self._watch_for_stall(asyncio.get_running_loop().time())

    def _watch_for_stall(self, since: float) -> None:
        loop = asyncio.get_running_loop()
        self._stall_timer = loop.call_later(INITIAL_STALL_TIMEOUT, self._lend_if_stalled, since)

    def _lend_if_stalled(self, since: float) -> None:
        now = asyncio.get_running_loop().time()
        self._grant_spare_slots()
        if not self.holders or now < since + self._choose_stall_seconds(since, now):
            self._watch_for_stall(since)
            return
        if self._wake_next():
            self._loans.add(self.holders)
        self._reset_stall_timer()

    def _choose_stall_seconds(self, since: float, now: float) -> float:
        """Return how long after `since` a slot is lent. A step that has timed out may never end."""
        running = [thread for thread in self.holders if thread.deadline > now]
        waiting = {
            ident
            for ident, frame in sys._current_frames().items()
            if frame.f_globals is vars(threading)
        }
        seconds = self._loans.stall_seconds
        if all(thread.ident in waiting for thread in running):
            seconds = min(1 << len(self._loans), MAX_STALL_SECONDS)
        deadline = min((thread.deadline for thread in running), default=inf)
        return min(seconds, (deadline - since) / 2)


class StepThread:
    """A thread for one call of a step. The constructor raises if the system refuses a thread.

    It starts with a slot of `pool`, which is used on `loop`.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, pool: SagaThreadPool, saga_function: str
    ) -> None:
        self._loop = loop
        self._pool = pool
        self._saga_function = saga_function
        self.started_at = loop.time()
        self.deadline = inf
        """The loop time at which its step times out."""
        self.on_exit: Callable[[], None] | None = None
        """Called on the loop when the thread ends, which may be long after a timeout."""
        self.job: Future[None] | None = None
        """Set by `call`, and done once the function has returned, even if the loop has closed."""
        self._has_ended = False
        self._waits = 0
        self._jobs: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        thread = threading.Thread(target=self._run, name="syncpoint step", daemon=True)
        thread.start()
        self.ident = thread.ident
        pool.holders.add(self)

    async def call[T](self, function: Callable[[], T]) -> T:
        """Run a synchronous function in the thread and return its result. Call this only once.

        Cancellation ends the wait, but the thread keeps running because it cannot be stopped.
        """
        future: asyncio.Future[Callable[[], T]] = self._loop.create_future()
        context = copy_context()
        job = self.job = Future()

        def end(outcome: Callable[[], T]) -> None:
            if not future.done():
                future.set_result(outcome)

        def run() -> None:
            try:
                outcome: Callable[[], T] = partial(_return, context.run(function))
            except BaseException as error:
                outcome = partial(_raise, error)
            job.set_result(None)
            close_connections()
            self._call_on_loop(end, outcome)

        self._jobs.put(run)
        return (await future)()

    @asynccontextmanager
    async def without_slot(self) -> AsyncIterator[None]:
        """Free the slot while the thread waits in this block, and queue for one afterwards.

        Blocks may overlap, and may run on the event loop of another coordinator.
        """
        self._call_on_loop(self._begin_wait)
        try:
            yield
        finally:
            if not self._loop.is_closed():
                resumed = asyncio.run_coroutine_threadsafe(self._end_wait(), self._loop)
                await asyncio.shield(asyncio.wrap_future(resumed))

    def _begin_wait(self) -> None:
        self._waits += 1
        self.free_slot()

    async def _end_wait(self) -> None:
        self._waits -= 1
        if self._needs_slot():
            await self._pool.acquire_slot(self._saga_function, first=True)
            if self._needs_slot():
                self._pool.holders.add(self)
            else:
                self._pool.release_slot(self._saga_function)

    def _needs_slot(self) -> bool:
        return not (self in self._pool.holders or self._waits or self._has_ended)

    def free_slot(self) -> None:
        """Let another step have a thread, although this one may not have ended."""
        if self in self._pool.holders:
            self._pool.release_slot(self._saga_function, self)

    def _on_exit(self) -> None:
        self._has_ended = True
        self.free_slot()
        if self.on_exit is not None:
            self.on_exit()

    def dismiss(self) -> None:
        """End the thread, after its call if one is running."""
        self._jobs.put(lambda: None)

    def _run(self) -> None:
        self._jobs.get()()
        self._call_on_loop(self._on_exit)

    def _call_on_loop(self, call: Callable[..., None], *args: Any) -> None:
        with suppress(RuntimeError):  # the loop is closed, so nothing waits for this
            self._loop.call_soon_threadsafe(call, *args)


def _log_shortage(failures: int, error: BaseException) -> None:
    """Log a resource shortage, at a level that depends on the number of failures."""
    reason = str(error) or type(error).__name__
    message = "a step waits because this process is short of resources: {error}"
    emit(logger, retry_level(failures), "short", message, error=reason)


def _return[T](value: T) -> T:
    return value


def _raise(error: BaseException) -> NoReturn:
    raise error
