"""The order in which a saga's started timers are due."""

from __future__ import annotations

from collections.abc import Container
from heapq import heappop, heappush

from .model import StepId


class TimerQueue:
    """A heap of timers, so that a firing costs little even with thousands of concurrent sleeps.

    A timer that is no longer in `started` has fired or been cancelled, and is skipped.
    """

    def __init__(self, started: Container[StepId]) -> None:
        self._started = started
        self._heap: list[tuple[int, int, StepId]] = []
        self._added = 0

    def add(self, key: StepId, due_ms: int) -> None:
        """Add a timer behind those with the same due time."""
        self._added += 1
        heappush(self._heap, (due_ms, self._added, key))

    def find_earliest_ms(self) -> int | None:
        """Return the earliest due time, or None if there is no timer."""
        while self._heap and self._heap[0][2] not in self._started:
            heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take_before(self, due_ms: int) -> list[StepId]:
        """Remove and return the timers that are due before `due_ms`, in order."""
        keys = []
        while (earliest_ms := self.find_earliest_ms()) is not None and earliest_ms < due_ms:
            keys.append(heappop(self._heap)[2])
        return keys
