"""The counters and timings of a coordinator, updated by engine, drivers, log and recovery.

They are plain numbers that last as long as the `Coordinator`, across reopenings. Consumers such as
`coordinator.metrics` poll them. They are updated on the coordinator's event loop, a few times per
transaction, and may be read from any thread.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from functools import partial
from time import monotonic
from typing import Any

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.timing import LOG_WORK
from syncpoint.coordinator.members.base import Tally
from syncpoint.coordinator.model import EndingKind, Outcome, Phase

BOUNDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The inclusive upper bounds of the histogram buckets, in seconds. A last bucket takes the rest."""


class Times:
    """A histogram of durations, with their sum in `seconds`."""

    __slots__ = ("counts", "seconds")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.seconds = 0.0

    @property
    def count(self) -> int:
        return sum(self.counts)

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.seconds += seconds


class Measures:
    """The statistics of one coordinator. Counters only grow. `clock` is monotonic, in seconds."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self.clock = clock
        self.phases: defaultdict[Phase, Times] = defaultdict(Times)
        """The time that transactions driven here spent in each completed phase."""
        self.ended: Counter[Outcome] = Counter()
        """The transactions started here, by their outcome as known to this process."""
        self.took = Times()
        """The time from the start of those transactions until every branch had finished."""
        self.recovered: Counter[Outcome] = Counter()
        """The transactions finished by this process's recovery, by outcome."""
        self.heuristics: Counter[tuple[str, EndingKind]] = Counter()
        """The branches with a heuristic outcome, by participant and kind."""
        self.quarantined = 0
        self.actions: Counter[str] = Counter()
        """The long running actions (LRAs) that this process has finished, by final status."""
        self.actions_ending = 0
        """The LRAs whose participants this process is calling now."""
        self.log = {operation: Times() for operation in LOG_WORK}
        """The latency of decision log requests, by operation."""
        self.log_failures = dict.fromkeys(LOG_WORK, 0)
        self.sweeps = Times()
        """The durations of completed recovery sweeps."""
        self.sweep_failures = 0

    def passed(self, phase: Phase, since: float) -> float:
        """Record that a transaction left a phase entered at `since`. Return the current time."""
        now = self.clock()
        self.phases[phase].add(now - since)
        return now

    def tally(self) -> Tally:
        """Return the counters to publish in heartbeats."""
        return Tally(
            self.ended[Outcome.COMMITTED],
            self.ended[Outcome.ABORTED],
            self.ended[Outcome.UNKNOWN],
            tuple(self.took.counts),
            self.recovered.total(),
        )

    def time(self, operation: str, request: Awaitable[Any]) -> asyncio.Future[Any]:
        """Measure a decision log request. Installed as the log's timing hook."""
        timed = asyncio.ensure_future(request)
        timed.add_done_callback(partial(self._answered, operation, self.clock()))
        return timed

    def _answered(self, operation: str, started: float, request: asyncio.Future[Any]) -> None:
        if request.cancelled():
            return
        error = request.exception()
        if error is None:
            self.log[operation].add(self.clock() - started)
        elif isinstance(error, LogUnavailable):
            self.log_failures[operation] += 1
