"""An asyncio lock with almost no cost when uncontended.

`asyncio.Lock` needs three coroutines and six calls for each use, which is a large part of the cost
of opening a branch.

The two also differ while the lock passes to a waiter: `asyncio.Lock.locked()` is False until the
waiter runs, whereas `Mutex.is_locked` stays True. The PostgreSQL fast path relies on that, so that
it never prepares or commits a branch ahead of a task that is queued for it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from types import TracebackType


class Mutex:
    """FIFO mutual exclusion between the tasks of one event loop.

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

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.release()
