"""The timers that a saga's driver runs, and the order in which they are due."""

from __future__ import annotations

from heapq import heappop, heappush

from .deadline import DEADLINE
from .events import CancelOperation, StartTimer
from .model import StepId


class TimerQueue:
    """A heap of timers, so that a firing costs little even with thousands of concurrent sleeps.

    The heap omits the deadline. A timer that is no longer in `started` has fired or been
    cancelled, and is skipped.

    Attributes:
        to_start: The due times of the timers that the driver has yet to be asked to start.
        started: The due times of those that it was asked to start.
    """

    def __init__(self) -> None:
        self.to_start: dict[StepId, int] = {}
        self.started: dict[StepId, int] = {}
        self._heap: list[tuple[int, int, StepId]] = []
        self._added = 0

    def start_new(self) -> list[StartTimer]:
        """Return the actions for `to_start`. Each timer goes behind those with its due time."""
        actions = []
        for key, due_ms in self.to_start.items():
            actions.append(StartTimer(key, due_ms))
            if key != DEADLINE:
                self._added += 1
                heappush(self._heap, (due_ms, self._added, key))
        self.started |= self.to_start
        self.to_start.clear()
        return actions

    def cancel(self, key: StepId) -> list[CancelOperation]:
        """Remove a timer, and return the action that stops it if it has started."""
        self.to_start.pop(key, None)
        return [] if self.started.pop(key, None) is None else [CancelOperation(key)]

    def cancel_all(self) -> list[CancelOperation]:
        """Remove all timers, and return the actions that stop those that have started."""
        actions = [CancelOperation(key) for key in self.started]
        self.started.clear()
        self.to_start.clear()
        return actions

    def find_earliest_ms(self) -> int | None:
        """Return the earliest due time, or None if there is no timer."""
        while self._heap and self._heap[0][2] not in self.started:
            heappop(self._heap)
        return self._heap[0][0] if self._heap else None

    def take_before(self, due_ms: int) -> list[StepId]:
        """Remove and return the timers that are due before `due_ms`, in order."""
        keys = []
        while (earliest_ms := self.find_earliest_ms()) is not None and earliest_ms < due_ms:
            keys.append(heappop(self._heap)[2])
        return keys
