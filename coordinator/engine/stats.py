"""The counters and timings of a coordinator, updated by engine, drivers, log and recovery.

They are plain numbers that last as long as the `Coordinator`, across reopenings. Consumers such as
`coordinator.metrics` poll them. They are updated on the coordinator's event loop, a few times per
transaction, and may be read from any thread.
"""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from time import monotonic
from typing import Any

from ..errors import LogUnavailable
from ..log.timing import LOG_OPERATION_KINDS
from ..members.base import MemberCounters
from ..model import BranchOutcomeKind, Outcome, Phase
from ..runtime.listeners import add_listener
from .histogram import BUCKET_BOUNDS as BUCKET_BOUNDS
from .histogram import Histogram as Histogram
from .histogram import split_counts
from .saga_stats import SagaStats

STALL_SECONDS = 10.0


def count_stalled(running: Iterable[tuple[float, float]], since_commit: float) -> int:
    """Count the overdue transactions of a process, unless it has committed recently.

    `running` has the age and the timeout of each transaction. One with a long timeout is expected
    to be slow, so it is overdue only after a third of that time.
    """
    overdue = sum(age >= max(STALL_SECONDS, timeout / 3) for age, timeout in running)
    return overdue if since_commit >= STALL_SECONDS else 0


class CoordinatorStats:
    """The statistics of one coordinator. Counters only grow. `clock` is monotonic, in seconds."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self.clock = clock
        self.phases: defaultdict[Phase, Histogram] = defaultdict(Histogram)
        """The time that transactions driven here spent in each completed phase."""
        self.ended: Counter[Outcome] = Counter()
        """The transactions started here, by their outcome as known to this process."""
        self.failed = 0
        """Those that aborted although the application had not chosen to roll back."""
        self.durations = Histogram()
        """The time from the start of a transaction until every branch had finished."""
        self.recovered: Counter[Outcome] = Counter()
        """The transactions finished by this process's recovery, by outcome."""
        self.heuristics: Counter[tuple[str, BranchOutcomeKind]] = Counter()
        """The branches with a heuristic outcome, by participant and kind."""
        self.quarantined = 0
        self.deadlocks = 0
        """The transactions that this process aborted to end a deadlock."""
        self.actions: Counter[str] = Counter()
        """The long running actions (LRAs) that this process has finished, by final status."""
        self.actions_ending = 0
        """The LRAs whose participants this process is calling now."""
        self.sagas = SagaStats()
        """The counters and the latest census of sagas and LRAs."""
        self.log = {operation: Histogram() for operation in LOG_OPERATION_KINDS}
        """The latency of decision log requests, by operation."""
        self.log_failures = dict.fromkeys(LOG_OPERATION_KINDS, 0)
        self.sweeps = Histogram()
        """The durations of completed recovery sweeps."""
        self.sweep_failures = 0
        self.stalled, self.slot_wait = 0, 0.0
        """At the last heartbeat: `count_stalled`, and the longest current wait for a slot."""
        self._cluster: Mapping[str, float] = {}  # in a daemon, `TimeSeries.totals`

    def heartbeat_counters(self) -> MemberCounters:
        """Return the counters to publish in heartbeats."""
        took, took_long = split_counts(self.durations.counts)
        return MemberCounters(
            self.ended[Outcome.COMMITTED],
            self.ended[Outcome.ABORTED],
            self.ended[Outcome.UNKNOWN],
            took,
            self.recovered.total(),
            self.sagas.heartbeat_counters(),
            took_long,
            self.failed,
            self.deadlocks,
        )

    def time_log_request(self, operation: str, request: Awaitable[Any]) -> asyncio.Future[Any]:
        """Measure a decision log request. Installed as the log's timing hook."""
        timed = request if isinstance(request, asyncio.Future) else asyncio.ensure_future(request)
        add_listener(timed, partial(self._record_log_request, operation, self.clock()))
        return timed

    def _record_log_request(
        self, operation: str, started: float, request: asyncio.Future[Any]
    ) -> None:
        if request.cancelled():
            return
        error = request.exception()
        if error is None:
            self.log[operation].add(self.clock() - started)
        elif isinstance(error, LogUnavailable):
            self.log_failures[operation] += 1
