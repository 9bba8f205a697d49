"""The clock for saga timers and backoff, which tests can replace."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol

from syncpoint.coordinator.log.check import TOLERANCE_MS
from syncpoint.coordinator.model import RunId, TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.runtime.scheduling import now_ms

_TIME_CHARACTERS = 13


class CancellableTimer(Protocol):
    """A scheduled callback that can be cancelled."""

    def cancel(self) -> None: ...


class WorkerClock:
    """The system clock. All methods are called on the coordinator's event loop."""

    source: Callable[[], int] | None = None
    """The time as checked against the servers, set when a coordinator opens."""

    def now_ms(self) -> int:
        """Return the current time in milliseconds since the epoch."""
        return now_ms() if self.source is None else self.source()

    def dated(self, run: RunId) -> RunId:
        """Return a new run id, with its timestamp moved back if it is ahead of this clock."""
        present_ms = self.now_ms()
        if id_time_ms(TransactionId(run)) - present_ms <= TOLERANCE_MS:
            return run
        return RunId(id_floor(present_ms)[:_TIME_CHARACTERS] + run[_TIME_CHARACTERS:])

    def call_at(self, due_ms: int, callback: Callable[[], object]) -> CancellableTimer:
        """Call `callback` at `due_ms`, in milliseconds since the epoch."""
        seconds = max(due_ms - self.now_ms(), 0) / 1000
        return asyncio.get_running_loop().call_later(seconds, callback)

    async def pause(self, seconds: float) -> None:
        """Wait between two attempts of a step."""
        await asyncio.sleep(seconds)
