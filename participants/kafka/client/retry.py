"""Deadline and exponential backoff for retrying a broker request."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.runtime.backoff import Backoff

INITIAL_BACKOFF, MAX_BACKOFF = 0.01, 0.25


class RequestRetryBudget:
    """Allows retries, with exponential backoff, for `seconds` from its creation."""

    __slots__ = ("_backoff", "_clock", "_deadline")

    def __init__(self, seconds: float) -> None:
        self._clock = asyncio.get_running_loop().time
        self._deadline = self._clock() + seconds
        self._backoff = Backoff(INITIAL_BACKOFF, MAX_BACKOFF)

    @property
    def remaining(self) -> float:
        """Seconds until the deadline; zero or negative once it has passed."""
        return self._deadline - self._clock()

    async def back_off(self) -> bool:
        """Sleep before a retry, at most until the deadline. Return whether time remains."""
        await asyncio.sleep(min(self._backoff.advance(), max(self.remaining, 0)))
        return self.remaining > 0
