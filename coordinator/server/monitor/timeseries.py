"""Cluster-wide transaction counts and latencies for the last hour.

Each member publishes cumulative counters in its heartbeat; this module accumulates the deltas in
30-second buckets. Nothing is persisted, so the series restarts with the daemon.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, zip_longest

import msgspec

from ...engine.stats import BUCKET_BOUNDS
from ...members.base import Heartbeat, MemberCounters
from ...members.saga_counters import SagaCounters
from ...model import MemberId

BUCKET_MS = 30_000
BUCKET_COUNT = 120


class TimeBucket(msgspec.Struct):
    """Transactions that finished within one 30-second interval.

    `took` is a latency histogram with the bounds of the coordinator's stats. `in_doubt` is the peak
    number of in-doubt transactions.
    """

    at_ms: int
    committed: int = 0
    aborted: int = 0
    unknown: int = 0
    recovered: int = 0
    in_doubt: int = 0
    took: list[int] = msgspec.field(default_factory=lambda: [0] * (len(BUCKET_BOUNDS) + 1))
    sagas_completed: int = 0
    sagas_compensated: int = 0
    step_failures: int = 0
    """The failed attempts of saga steps and compensations."""
    sagas_stuck: int = 0
    """The peak number of sagas that were parked, kept failing or had no worker."""
    sampled: bool = False
    """False if the daemon could not read the cluster during this interval."""
    undeclared_errors: dict[str, int] = {}
    """The undeclared exceptions of saga functions, by function."""

    def quantile(self, fraction: float) -> float | None:
        """Return the latency quantile in seconds, or None if the bucket is empty."""
        return quantile(self.took, fraction)


class TimeSeries:
    """One hour of time buckets, oldest first."""

    def __init__(self) -> None:
        self.spans: deque[TimeBucket] = deque(maxlen=BUCKET_COUNT)
        self.saga_totals = SagaCounters()
        """The sum of all saga counter deltas."""
        self._last_counters: dict[MemberId, MemberCounters] = {}

    def add(
        self, members: Mapping[MemberId, Heartbeat], in_doubt: int, now_ms: int, stuck: int = 0
    ) -> None:
        """Add the members' counter deltas. A new member is counted from this call on."""
        at_ms = now_ms - now_ms % BUCKET_MS
        if self.spans and self.spans[-1].at_ms > at_ms:  # the clock was set back
            self.spans.clear()
        while not self.spans or self.spans[-1].at_ms < at_ms:
            first = at_ms - BUCKET_MS * (BUCKET_COUNT - 1)
            following = self.spans[-1].at_ms + BUCKET_MS if self.spans else at_ms
            self.spans.append(TimeBucket(max(following, first)))
        bucket = self.spans[-1]
        bucket.sampled = True
        bucket.in_doubt = max(bucket.in_doubt, in_doubt)
        bucket.sagas_stuck = max(bucket.sagas_stuck, stuck)
        for member, heartbeat in members.items():
            if member in self._last_counters and heartbeat.tally.sagas is not None:
                before = self._last_counters[member].sagas or SagaCounters()
                _add_saga_delta(bucket, self.saga_totals, before, heartbeat.tally.sagas)
            _add_delta(bucket, self._last_counters.get(member, heartbeat.tally), heartbeat.tally)
        self._last_counters = {member: heartbeat.tally for member, heartbeat in members.items()}


def _add_delta(bucket: TimeBucket, before: MemberCounters, now: MemberCounters) -> None:
    bucket.committed += max(now.committed - before.committed, 0)
    bucket.aborted += max(now.aborted - before.aborted, 0)
    bucket.unknown += max(now.unknown - before.unknown, 0)
    bucket.recovered += max(now.recovered - before.recovered, 0)
    if len(now.took) == len(before.took) == len(bucket.took):
        pairs = zip(bucket.took, now.took, before.took, strict=True)
        bucket.took = [count + max(new - old, 0) for count, new, old in pairs]


def _add_saga_delta(
    bucket: TimeBucket, totals: SagaCounters, before: SagaCounters, now: SagaCounters
) -> None:
    finished = Counter(now.finished) - Counter(before.finished)
    failures = Counter(now.failures) - Counter(before.failures)
    bucket.sagas_completed += finished["completed"]
    bucket.sagas_compensated += finished["compensated"]
    bucket.step_failures += failures.total()
    totals.finished = dict(finished + Counter(totals.finished))
    totals.failures = dict(failures + Counter(totals.failures))
    undeclared = Counter(now.undeclared) - Counter(before.undeclared)
    bucket.undeclared_errors = dict(undeclared + Counter(bucket.undeclared_errors))
    totals.undeclared = dict(undeclared + Counter(totals.undeclared))
    counts = zip_longest(totals.durations, now.durations, before.durations, fillvalue=0)
    totals.durations = [total + max(new - old, 0) for total, new, old in counts]
    totals.seconds += max(now.seconds - before.seconds, 0)


def quantile(counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile from a histogram by linear interpolation, capped at the last bound."""
    rank = sum(counts) * fraction
    if not rank:
        return None
    edges = [0.0, *BUCKET_BOUNDS, BUCKET_BOUNDS[-1]]
    for index, cumulative in enumerate(accumulate(counts)):
        if cumulative >= rank:
            low, high = edges[index], edges[index + 1]
            return high - (high - low) * (cumulative - rank) / counts[index]
    return BUCKET_BOUNDS[-1]
