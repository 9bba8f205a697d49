"""Decide when the partitions of one consumer may run their transactions.

A topic runs at most `concurrency` of them, which bounds the connections that an outage can occupy.
All topics share as many `HandlerSlots`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

STALL_SECONDS = 1.0
"""Time after its handler has returned for which a transaction keeps other topics waiting."""


class HandlerSlots:
    """Limits the number of concurrent transactions, except for commits that have stalled."""

    def __init__(self, size: int) -> None:
        self._slots = asyncio.Semaphore(size)
        self._acquisitions = 0
        self._running = 0
        self._drained: asyncio.Event | None = None

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot, and yield a function that releases it within `STALL_SECONDS`."""
        await self._slots.acquire()
        loop = asyncio.get_running_loop()
        if self._drained is not None:
            await loop.create_future()  # until the consumer is cancelled
        self._acquisitions += 1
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
            self._running -= 1
            if self._drained is not None and not self._running:
                self._drained.set()

    async def wait_until_idle(self, seconds: float) -> None:
        """Wait while other tasks keep using the slots, for at most `seconds`."""
        for _ in range(int(seconds / STALL_SECONDS)):
            before = self._acquisitions
            await asyncio.sleep(STALL_SECONDS)
            if self._acquisitions == before and not self._slots.locked():
                return

    async def drain(self) -> None:
        """Start no more transactions, and wait for the running ones."""
        self._drained = self._drained or asyncio.Event()
        if self._running:
            await self._drained.wait()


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
