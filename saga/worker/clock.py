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
    """The system clock, or a test's substitute. Used on the coordinator's event loop.

    Attributes:
        source: Returns the system time. An open coordinator checks that against its servers.
        substitute: The clock of a test, which then answers every call.
    """

    def __init__(self) -> None:
        self.source: Callable[[], int] = now_ms
        self.substitute: WorkerClock | None = None

    def now_ms(self) -> int:
        """Return the current time in milliseconds since the epoch."""
        return self.source() if self.substitute is None else self.substitute.now_ms()

    def dated(self, run: RunId) -> RunId:
        """Return a new run id, with its timestamp moved back if it is ahead of this clock."""
        if self.substitute is not None:
            return self.substitute.dated(run)
        present_ms = self.now_ms()
        if id_time_ms(TransactionId(run)) - present_ms <= TOLERANCE_MS:
            return run
        return RunId(id_floor(present_ms)[:_TIME_CHARACTERS] + run[_TIME_CHARACTERS:])

    def call_at(self, due_ms: int, callback: Callable[[], object]) -> CancellableTimer:
        """Call `callback` at `due_ms`, in milliseconds since the epoch."""
        if self.substitute is not None:
            return self.substitute.call_at(due_ms, callback)
        seconds = max(due_ms - self.now_ms(), 0) / 1000
        return asyncio.get_running_loop().call_later(seconds, callback)

    async def pause(self, seconds: float) -> None:
        """Wait between two attempts of a step."""
        await (asyncio.sleep if self.substitute is None else self.substitute.pause)(seconds)
