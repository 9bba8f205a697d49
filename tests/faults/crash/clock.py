"""A clock that keeps a short deadline from passing before a process has reached its fault."""

from __future__ import annotations

import math
import sys
import time

SLOWDOWN = 100


class HeldClock:
    """A monotonic clock that runs slowly from a given moment until it is released.

    It does not stop, because reaching some failpoints takes a timer.
    """

    def __init__(self) -> None:
        self._real = time.monotonic
        self._slow_period = math.inf, math.inf

    def __call__(self) -> float:
        now = self._real()
        start, end = self._slow_period
        return now - max(min(now, end) - start, 0) * (1 - 1 / SLOWDOWN)

    def hold_after(self, seconds: float) -> None:
        """Become the clock of asyncio and Syncpoint in this process, and slow down later."""
        self._slow_period = self._real() + seconds, math.inf
        for name, module in list(sys.modules.items()):
            is_affected = name == "time" or name.startswith("syncpoint.")
            if is_affected and vars(module).get("monotonic") is self._real:
                vars(module)["monotonic"] = self

    def release(self) -> None:
        """Run at normal speed from now on."""
        start, end = self._slow_period
        self._slow_period = start, min(end, self._real())
