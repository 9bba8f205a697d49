"""The cluster's counts and latencies of the last hour, kept in memory.

`poller` adds to them, and the dashboard's charts and alerts read them.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping, Sequence
from itertools import accumulate, zip_longest

import msgspec

from syncpoint.coordinator.engine.statistics.stats import (
    BUCKET_BOUNDS,
    SHORT_BUCKETS,
    CoordinatorStats,
    join_counts,
)
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters, SagaCounters
from syncpoint.coordinator.model import MemberId

from .services import ServiceHistory
from .undone import UndoneSagaTracker

BUCKET_MS = 30_000
BUCKET_COUNT = 120
_COUNTERS = "committed", "aborted", "unknown", "recovered", "failed", "deadlocks", "rejected"


class TimeSeries:
    """One hour of time buckets, oldest first.

    Each member publishes cumulative counters in its heartbeat; this class accumulates the deltas in
    30-second buckets. They leave out Syncpoint's own transactions, which `totals` include. Nothing
    is persisted, so the series restarts with the daemon.
    """

    def __init__(self) -> None:
        self.spans: deque[TimeBucket] = deque(maxlen=BUCKET_COUNT)
        self.saga_totals = SagaCounters()
        """The sum of all saga counter deltas."""
        self.undone = UndoneSagaTracker()
        self.services = ServiceHistory()
        self.totals: dict[str, float] = dict.fromkeys((*_COUNTERS, "stalled", "slot_wait"), 0)
        """The sums of the transaction counters' deltas, and the latest gauges of all members."""
        self._samples: dict[MemberId, _MemberSample] = {}
        """The latest sample of each member that was seen since `_known_from_ms`."""
        self._known_from_ms = 0

    def add(
        self, members: Mapping[MemberId, Heartbeat], in_doubt: int, now_ms: int, stuck: int = 0
    ) -> None:
        """Add the members' counter deltas."""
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
        self._known_from_ms = max(self._known_from_ms or now_ms, now_ms - BUCKET_MS * BUCKET_COUNT)
        for member, heartbeat in members.items():
            self._add_member(bucket, member, heartbeat, now_ms)
        self.services.prune(self._known_from_ms)
        self.undone.update(self.saga_totals, now_ms)
        self.totals["stalled"] = sum(beat.stalled for beat in members.values())
        self.totals["slot_wait"] = max((beat.slot_wait for beat in members.values()), default=0)
        self._samples = {
            member: sample
            for member, sample in self._samples.items()
            if member in members or sample.at_ms >= self._known_from_ms
        }

    def _add_member(
        self, bucket: TimeBucket, member: MemberId, heartbeat: Heartbeat, now_ms: int
    ) -> None:
        """Add one delta. A member that is older than the series counts from its first sample."""
        current = heartbeat.counters
        if sample := self._samples.get(member):
            if heartbeat.count < sample.heartbeat_count:  # from a poll that took long
                return
            previous = sample.counters
        elif heartbeat.counts_since_ms >= self._known_from_ms:
            previous = CoordinatorStats().heartbeat_counters()
        else:
            previous = current
        self.services.add(heartbeat, previous, now_ms)
        for name in _COUNTERS:
            self.totals[name] += _measure_increase(name, previous, current)
        _add_delta(bucket, previous.exclude_internal(), current.exclude_internal())
        if current.sagas is not None:
            before = previous.sagas or SagaCounters()
            _add_saga_delta(bucket, self.saga_totals, before, current.sagas)
        self._samples[member] = _MemberSample(now_ms, heartbeat.count, current)


class TimeBucket(msgspec.Struct):
    """The application's transactions that finished within one 30-second interval.

    `took` is a latency histogram whose last bucket takes everything above 10 s. `took_long` counts
    those above 20 s again, up to 30, 40, 60, 120, 300, 900 and 3,600 s, and beyond. `in_doubt` is
    the peak number of in-doubt transactions. `failed` counts the aborts that the application did
    not choose, including the victims of `deadlocks`. `rejected` counts the transactions and the
    calls from other services that an overloaded process did not admit.
    """

    at_ms: int
    committed: int = 0
    aborted: int = 0
    unknown: int = 0
    recovered: int = 0
    in_doubt: int = 0
    took: list[int] = msgspec.field(default_factory=lambda: [0] * (SHORT_BUCKETS + 1))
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
    took_long: list[int] = []
    failed: int = 0
    deadlocks: int = 0
    rejected: int = 0

    def quantile(self, fraction: float) -> float | None:
        """Return the latency quantile in seconds, or None if the bucket is empty."""
        return quantile(join_counts(self.took, self.took_long), fraction)


class _MemberSample(msgspec.Struct, frozen=True):
    at_ms: int
    heartbeat_count: int
    counters: MemberCounters


def _measure_increase(name: str, before: MemberCounters, now: MemberCounters) -> int:
    increase: int = getattr(now, name) - getattr(before, name)
    return max(increase, 0)


def _add_delta(bucket: TimeBucket, before: MemberCounters, now: MemberCounters) -> None:
    for name in _COUNTERS:
        setattr(bucket, name, getattr(bucket, name) + _measure_increase(name, before, now))
    if len(now.durations) == len(before.durations) == len(bucket.took):
        bucket.took = _add_counts(bucket.took, before.durations, now.durations)
        long_buckets = len(BUCKET_BOUNDS) - SHORT_BUCKETS
        if len(now.long_durations) == len(before.long_durations) == long_buckets:
            bucket.took_long = _add_counts(
                bucket.took_long, before.long_durations, now.long_durations
            )


def _add_counts(totals: Sequence[int], before: Sequence[int], now: Sequence[int]) -> list[int]:
    counts = zip_longest(totals, now, before, fillvalue=0)
    return [total + max(new - old, 0) for total, new, old in counts]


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
    undone = Counter(now.undone) - Counter(before.undone)
    totals.undone = dict(undone + Counter(totals.undone))
    completed = Counter(now.completed) - Counter(before.completed)
    totals.completed = dict(completed + Counter(totals.completed))
    totals.durations = _add_counts(totals.durations, before.durations, now.durations)
    totals.seconds += max(now.seconds - before.seconds, 0)


def quantile(counts: Sequence[int], fraction: float) -> float | None:
    """Estimate a quantile from a histogram by linear interpolation, capped at the last bound."""
    rank = sum(counts) * fraction
    if not rank:
        return None
    edges = [0.0, *BUCKET_BOUNDS, BUCKET_BOUNDS[-1]]
    for index, cumulative in enumerate(accumulate(counts)):
        if cumulative >= rank:
            low = edges[index]
            high = edges[index + 1]
            return high - (high - low) * (cumulative - rank) / counts[index]
    return BUCKET_BOUNDS[-1]
