"""Deadline and exponential backoff for retrying a broker request."""

from __future__ import annotations

import asyncio

PAUSE_FIRST, PAUSE_MOST = 0.01, 0.25


class Patience:
    """Allows retries, with exponential backoff, for `seconds` from its creation."""

    __slots__ = ("_clock", "_pause", "_until")

    def __init__(self, seconds: float) -> None:
        self._clock = asyncio.get_running_loop().time
        self._until = self._clock() + seconds
        self._pause = PAUSE_FIRST

    @property
    def left(self) -> float:
        """Seconds until the deadline; zero or negative once it has passed."""
        return self._until - self._clock()

    async def pause(self) -> bool:
        """Sleep before a retry, at most until the deadline. Return whether time remains."""
        await asyncio.sleep(min(self._pause, max(self.left, 0)))
        self._pause = min(self._pause * 2, PAUSE_MOST)
        return self.left > 0
