"""Pace and batch the requests that a saga worker's background jobs send to the log."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from typing import Any

SCAN_CONCURRENCY = 16
MAX_BATCH = 200
"""The sagas that a worker claims or unloads at a time."""
POLL_DELAY_FACTOR = 10
MAX_POLL_DELAY = 30.0

EVENT_POLL_INTERVAL = 0.3
"""Seconds between polls for events that were sent to the sagas running here."""


async def run_in_batches[T](
    check: Callable[[T], Coroutine[Any, Any, None]],
    runs: Sequence[T],
    size: int = SCAN_CONCURRENCY,
) -> None:
    """Check sagas in concurrent batches, which a loaded log serves as fast as a single read."""
    for first in range(0, len(runs), size):
        checks = [check(saga_run) for saga_run in runs[first : first + size]]
        for error in await asyncio.gather(*checks, return_exceptions=True):
            if error is not None:
                raise error


def next_poll_delay(seconds: float, interval: float) -> float:
    """Return the delay before the next poll, given that the last one took `seconds`.

    A scan lists every runnable saga. With many thousands it gets slow, and must not take up all of
    the process's time.
    """
    return max(interval, min(seconds * POLL_DELAY_FACTOR, MAX_POLL_DELAY))
