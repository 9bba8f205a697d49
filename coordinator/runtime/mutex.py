"""An asyncio lock with almost no cost when uncontended.

`asyncio.Lock` needs three coroutines and six calls for each use, which is a large part of the cost
of opening a branch.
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

    __slots__ = ("_line", "is_taken")

    def __init__(self) -> None:
        self.is_taken = False
        self._line: deque[asyncio.Future[None]] | None = None

    def take(self) -> bool:
        """Acquire the mutex if it is free, and return whether it was."""
        if self.is_taken:
            return False
        self.is_taken = True
        return True

    async def turn(self) -> None:
        """Wait for the mutex after `try_acquire` failed. If cancelled, pass it on."""
        waiter = asyncio.get_running_loop().create_future()
        if self._line is None:
            self._line = deque()
        self._line.append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                self.give()
            raise

    def give(self) -> None:
        """Pass the mutex to the first waiter, or unlock it."""
        while self._line:
            waiter = self._line.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self.is_taken = False

    async def __aenter__(self) -> None:
        if not self.take():
            await self.turn()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.give()
