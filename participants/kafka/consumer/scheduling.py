"""Decide when the partitions of one consumer may run their transactions.

A topic runs at most `concurrency` of them, which bounds the connections that an outage can occupy.
All topics share as many `HandlerSlots`. Partitions take turns, and one whose attempt was slow and
has failed lets the others catch up before it retries.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

STALL_SECONDS = 1.0
"""Time after its handler has returned for which a transaction keeps other topics waiting."""
TURN_SECONDS = 1.0
"""Time after which a partition lets the others of its topic go before its next transaction."""
MIN_BACKLOG_LOAD = 0.2
"""The share of a turn that transactions take at least, while a partition has a backlog."""
MAX_YIELD_FACTOR = 10
"""Limits the wait of a retry to a multiple of its failed attempt, since another retry may hang."""


class HandlerSlots:
    """Limits the number of concurrent transactions, except for commits that have stalled."""

    def __init__(self, size: int) -> None:
        self._slots = asyncio.Semaphore(size)
        self._size = size
        self._busy_seconds = 0.0
        self._slow_retries = 0
        self._running = 0
        self._drained: asyncio.Event | None = None

    @asynccontextmanager
    async def hold(self, failed_seconds: float) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot, and yield a function that releases it within `STALL_SECONDS`.

        `failed_seconds` is the duration of the previous attempt, or 0 if there was none.
        """
        await self._slots.acquire()
        loop = asyncio.get_running_loop()
        if self._drained is not None:
            await loop.create_future()  # until the consumer is cancelled
        started = loop.time()
        is_slow_retry = failed_seconds >= TURN_SECONDS
        self._slow_retries += is_slow_retry
        self._running += 1
        timer: asyncio.TimerHandle | None = None
        is_held = True

        def release() -> None:
            nonlocal is_held
            if is_held:
                is_held = False
                self._slots.release()

        def release_soon() -> None:
            nonlocal timer
            timer = loop.call_later(STALL_SECONDS, release)

        try:
            yield release_soon
        finally:
            if timer is not None:
                timer.cancel()
            release()
            self._busy_seconds += loop.time() - started
            self._slow_retries -= is_slow_retry
            self._running -= 1
            if self._drained is not None and not self._running:
                self._drained.set()

    async def yield_to_backlog(self, failed_seconds: float) -> None:
        """Wait until the other partitions have caught up, or had as long as a failed attempt."""
        turns = int(failed_seconds / TURN_SECONDS)
        for _ in range(turns * MAX_YIELD_FACTOR):
            before = self._busy_seconds
            await asyncio.sleep(TURN_SECONDS)
            if self._slow_retries >= self._size:
                continue  # or two failing partitions would only yield to each other
            turns -= 1
            load = (self._busy_seconds - before) / TURN_SECONDS
            if not turns or (load < MIN_BACKLOG_LOAD and not self._slots.locked()):
                return

    async def drain(self) -> None:
        """Start no more transactions, and wait for the running ones."""
        self._drained = self._drained or asyncio.Event()
        if self._running:
            await self._drained.wait()
