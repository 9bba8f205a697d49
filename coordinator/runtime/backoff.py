"""Exponential backoff for retries and polling. Each caller supplies its own bounds, in seconds."""

from __future__ import annotations

import asyncio
import random

MAX_DOUBLINGS = 100
"""Bounds the exponent, since an action that fails for days does so thousands of times."""


class Backoff:
    """A delay that starts at `initial` and doubles after each use, up to `maximum`."""

    __slots__ = ("_initial", "_maximum", "delay")

    def __init__(self, initial: float, maximum: float) -> None:
        self._initial = initial
        self._maximum = maximum
        self.delay = initial
        """The next delay, without jitter."""

    def advance(self) -> float:
        """Return the next delay, and double the one after it."""
        delay = self.delay
        self.delay = min(delay * 2, self._maximum)
        return delay

    def reset(self) -> None:
        """Start again from the initial delay."""
        self.delay = self._initial

    async def sleep(self) -> None:
        """Sleep for the next delay, with jitter."""
        await asyncio.sleep(jitter(self.advance()))


def exponential_delay(initial: float, doublings: int, maximum: float) -> float:
    """Return `initial` doubled `doublings` times, but at most `maximum`."""
    return min(initial * 2.0 ** min(doublings, MAX_DOUBLINGS), maximum)


def jitter(delay: float) -> float:
    """Return a random time from half of `delay` to all of it, so that retries spread out."""
    return random.uniform(delay / 2, delay)
