"""Measure how long an attempt of background work waits for the slots of the concurrency limiter.

A timeout that such waits have caused says nothing about the work, so it uses up no attempt. A wait
behind the attempt's own transactions is no excuse, because every repeat would have it too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextvars import ContextVar
from functools import cached_property
from weakref import WeakValueDictionary

MIN_WAITED_FRACTION = 0.1
"""Shorter waits are common in a busy process, and do not excuse an attempt that hangs."""


class SlotWaitMeter:
    """The time in which any transaction of one attempt has waited. Used on the event loop."""

    _waiters = 0
    _waited = 0.0
    _waiting_since = 0.0

    def __init__(self, started: float) -> None:
        self._started = started

    @cached_property
    def transactions(self) -> WeakValueDictionary[str, object]:
        """The attempt's transactions that have asked for a slot, by id. Most attempts have none."""
        return WeakValueDictionary()

    async def measure(self, wait: Awaitable[None], holders: Sequence[tuple[str, float]]) -> None:
        """Await a transaction's wait for its slot, given the limiter's `holders`."""
        own = sum(name in self.transactions for name, _ in holders)
        if 2 * own > len(holders):
            await wait
            return
        clock = asyncio.get_running_loop().time
        if not self._waiters:
            self._waiting_since = clock()
        self._waiters += 1
        try:
            await wait
        finally:
            self._waiters -= 1
            if not self._waiters:
                self._waited += clock() - self._waiting_since

    def explains_timeout(self) -> bool:
        """Return whether the waits took enough of the attempt to be blamed for its timeout."""
        now = asyncio.get_running_loop().time()
        waited = self._waited + (now - self._waiting_since if self._waiters else 0.0)
        return waited > MIN_WAITED_FRACTION * (now - self._started)


slot_wait_meter: ContextVar[SlotWaitMeter | None] = ContextVar("syncpoint_slot_waits", default=None)
"""The meter of the attempt that runs in this context, if any."""
