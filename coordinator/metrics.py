"""Prometheus collector that exports the daemon's metrics from any service.

## Aggregating metrics

Counters and histograms cover the work of one process: a service counts the transactions that it
ran, and a daemon those that it recovered. Aggregate them with `sum`, after `rate`.

Gauges of in-doubt transactions, prepared slots and unfinished sagas describe shared state, so
several processes report the same values. Aggregate them with `max`, not with `sum`. A daemon counts
all sagas and long running actions (LRAs), and a service those of the functions that it defines.

If Prometheus scrapes only daemons, use the `syncpoint_cluster_*` totals, which daemons compute
from heartbeats. Aggregate them with `max`, after `rate`. They miss the first and the last two
seconds of each process.

If one Prometheus scrapes several decision logs, give each a target label and add it to every `by`,
also in the alert rules.

## Labels

Labels hold names and fixed values, not ids or URLs. A process uses at most 200 values of `function`
and 1,000 of `step`, and reports further names as `(other)`. `operation` is `step` or
`compensation`. The series of a step, and in a daemon those of a function, exist only while a saga
uses it.

The values of `phase` are `active`, `preparing`, `commit proposed` and `committing` for a commit;
`one phase` for a commit in a single database; `delegated` and `answered` if Kafka's commit is the
decision; and `abort proposed` and `rolling back` for an abort.

## Exporting metrics from a service

```python
from prometheus_client import REGISTRY
from syncpoint.coordinator.metrics import Metrics

REGISTRY.register(Metrics(coordinator))
```

This requires the `serve` extra. A scrape only reads counters and the latest sweep result, so it
does no I/O and may run in any thread. Give each worker process its own metrics port, because
prometheus-client's multiprocess mode does not support collectors.

Gauges that come from sweeps and saga counts have samples only in the members elected for them.
After `Metrics` is created, a background task updates the saga gauges every second or two, and less
often if that would take over a tenth of the time. It reads only the journals that have changed.

Where `/proc` exists, the daemon also exports `process_cpu_seconds_total`,
`process_resident_memory_bytes`, `process_virtual_memory_bytes`, `process_open_fds`,
`process_max_fds` and `process_start_time_seconds`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from itertools import accumulate
from typing import Any, NamedTuple

from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    Metric,
)
from prometheus_client.registry import Collector

from .coordinator import Coordinator
from .engine.engine import TransactionEngine
from .engine.recovery import SweepResult
from .engine.statistics.consumers import ConsumerProblem
from .engine.statistics.saga_metrics import SAGA_METRICS, MetricValues, SagaMetric
from .engine.statistics.stats import CoordinatorStats, DueWork, Histogram
from .log.incidents import incident_kind
from .members.releases import is_unsupported
from .model import Outcome, TransactionId, id_floor, id_time_ms
from .participant import PreparedSlotReporter
from .runtime.scheduling import system_ms
from .version import RELEASE

PREFIX = "syncpoint"


class MetricsSnapshot(NamedTuple):
    """The state of a coordinator at the time of a scrape.

    `engine` is None while the coordinator is closed. `sweep` and `in_doubt` are empty until the
    first sweep has finished; after that `in_doubt` has an entry for every participant.
    """

    stats: CoordinatorStats
    engine: TransactionEngine | None
    sweep: SweepResult
    in_doubt: Mapping[str, Collection[TransactionId]]

    @classmethod
    def capture(cls, coordinator: Coordinator) -> MetricsSnapshot:
        engine = None if coordinator.loop is None else coordinator._engine
        sweep = coordinator.latest_round
        in_doubt = {}
        if sweep is not None:
            names = {
                participant.name for participant in coordinator.participants
            } | sweep.places.keys()
            in_doubt = {name: sweep.places.get(name, ()) for name in sorted(names)}
        return cls(coordinator.measures, engine, sweep or SweepResult(), in_doubt)


class MetricDefinition(NamedTuple):
    """One metric family: type, unprefixed name, help text, labels and a function to read it."""

    kind: Callable[..., Any]
    name: str
    description: str
    labels: tuple[str, ...]
    read: Callable[[MetricsSnapshot], MetricValues]

    def collect(self, state: MetricsSnapshot) -> Any:
        metric = self.kind(f"{PREFIX}_{self.name}", self.description, labels=self.labels)
        for labels, value in self.read(state).items():
            if isinstance(value, Histogram):
                bounds = [*(f"{bound:g}" for bound in value.bounds), "+Inf"]
                counts = zip(bounds, accumulate(value.counts), strict=True)
                metric.add_metric(labels, list(counts), value.seconds)
            else:
                metric.add_metric(labels, value)
        return metric


class Metrics(Collector):
    """A Prometheus collector for one coordinator. Register at most one per registry.

    Args:
        coordinator: The coordinator, which may be open or closed.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        coordinator.measures.sagas.is_exported = True

    def collect(self) -> Iterator[Metric]:
        """Collect the current values.

        Returns:
            Every metric family, including those without samples.
        """
        state = MetricsSnapshot.capture(self._coordinator)
        return (family.collect(state) for family in FAMILIES)


def _outcomes(counts: Mapping[Any, float]) -> MetricValues:
    """Return a count for every outcome, including zeros, which `rate()` needs as a start."""
    return {(outcome,): counts.get(outcome, 0) for outcome in Outcome}


def _count_unsupported(releases: Mapping[str, int]) -> MetricValues:
    count = sum(count for release, count in releases.items() if is_unsupported(release))
    return {(): count} if releases else {}


def _by_label(values: Mapping[Any, Any]) -> MetricValues:
    return {(str(label),): value for label, value in dict(values).items()}


def _heuristics(state: MetricsSnapshot) -> MetricValues:
    counts = dict(state.stats.heuristics)
    return {(participant, str(ending)): count for (participant, ending), count in counts.items()}


def _engine_reader(
    read: Callable[[TransactionEngine], Any],
) -> Callable[[MetricsSnapshot], MetricValues]:
    return lambda state: {} if state.engine is None else {(): read(state.engine)}


def _in_doubt(state: MetricsSnapshot) -> MetricValues:
    return {(name,): len(transactions) for name, transactions in state.in_doubt.items()}


def _oldest_in_doubt_age(state: MetricsSnapshot) -> MetricValues:
    """Return the age in seconds of each participant's oldest in-doubt transaction, by its id."""
    now = system_ms()
    return {
        (name,): max(now - id_time_ms(min(transactions, default=id_floor(now))), 0) / 1000
        for name, transactions in state.in_doubt.items()
    }


def _oldest_overdue_age(state: MetricsSnapshot) -> MetricValues:
    now = system_ms()
    return {
        place: max(now - id_time_ms(min(transactions)), 0) / 1000
        for place, transactions in state.sweep._overdue.items()
    }


def _incidents(state: MetricsSnapshot) -> MetricValues:
    return Counter(
        (incident.participant, incident_kind(incident))
        for incident in (*state.sweep.incidents, *state.sweep.promotions)
    )


def _swept(state: MetricsSnapshot) -> Collection[str]:
    """Return the open participants, except those that only other members sweep."""
    if state.engine is None:
        return ()
    return state.engine.swept if state.engine.cluster.runs_recovery else state.engine.participants


def _participants_up(state: MetricsSnapshot) -> MetricValues:
    unreachable = state.sweep.unreachable
    names = sorted({*_swept(state), *unreachable})
    return {(name,): int(name not in unreachable) for name in names}


def _slots_reader(index: int) -> Callable[[MetricsSnapshot], MetricValues]:
    def read(state: MetricsSnapshot) -> MetricValues:
        participants = {} if state.engine is None else state.engine.participants
        usage = {
            name: participant.prepared_slots
            for name, participant in participants.items()
            if isinstance(participant, PreparedSlotReporter) and name in _swept(state)
        }
        return {(name,): slots[index] for name, slots in usage.items() if slots is not None}

    return read


_COUNTER = CounterMetricFamily
_GAUGE = GaugeMetricFamily
_HISTOGRAM = HistogramMetricFamily


def _define_saga_metric(metric: SagaMetric) -> MetricDefinition:
    kinds = {"counter": _COUNTER, "gauge": _GAUGE, "histogram": _HISTOGRAM}
    return MetricDefinition(
        kinds[metric.kind],
        metric.name,
        metric.description,
        metric.labels,
        lambda state: metric.read(state.stats.sagas),
    )


_CONTENTION = (
    (_COUNTER, "transaction_failures", "failed", "Aborts that the application did not choose"),
    (_COUNTER, "deadlocks", "deadlocks", "Transactions aborted to end a deadlock"),
    (_COUNTER, "overload_rejections", "rejected", "Transactions rejected because of overload"),
    (_GAUGE, "stalled", "stalled", "Overdue transactions, after 10 s without a commit"),
    (_GAUGE, "gate_wait_seconds", "slot_wait", "Longest current wait for a concurrency slot"),
)


def _define_contention_metrics(
    kind: Callable[..., Any], name: str, field: str, text: str
) -> Iterator[MetricDefinition]:
    """Define the metric of one process, and the one that a daemon computes for all members."""

    def read_own(state: MetricsSnapshot) -> MetricValues:
        return {} if kind is _GAUGE and state.engine is None else {(): getattr(state.stats, field)}

    def read_all(state: MetricsSnapshot) -> MetricValues:
        return {(): state.stats._cluster[field]} if state.stats._cluster else {}

    yield MetricDefinition(kind, name, f"{text}, in this process", (), read_own)
    yield MetricDefinition(kind, f"cluster_{name}", f"{text}, in all members", (), read_all)


def _define_due_metric(
    name: str, text: str, get_value: Callable[[DueWork], float | None]
) -> MetricDefinition:
    def read(state: MetricsSnapshot) -> MetricValues:
        values = ((work, get_value(work)) for work in state.stats._due)
        return {(work.kind, work.name): value for work, value in values if value is not None}

    return MetricDefinition(_GAUGE, name, f"{text}; exported by daemons", ("kind", "name"), read)


def _failing_consumers(state: MetricsSnapshot) -> MetricValues:
    own = [] if state.engine is None else list(state.engine.duties.standing_problems.values())
    problems = map(ConsumerProblem.parse, [*own, *state.stats._problems])
    return {(problem.name, problem.state): 1 for problem in problems if problem}


FAMILIES = (
    MetricDefinition(
        _COUNTER,
        "transactions",
        "Finished transactions that started in this process: committed, aborted or unknown",
        ("outcome",),
        lambda state: _outcomes(state.stats.ended),
    ),
    MetricDefinition(
        _HISTOGRAM,
        "phase_seconds",
        "How long transactions stayed in a phase",
        ("phase",),
        lambda state: _by_label(state.stats.phases),
    ),
    MetricDefinition(
        _GAUGE,
        "in_flight",
        "Transactions that this process drives",
        (),
        _engine_reader(lambda engine: len(engine.drivers)),
    ),
    MetricDefinition(
        _GAUGE,
        "in_doubt",
        "Transactions that the last sweep found unfinished in the participant, including those "
        "that are committing normally",
        ("participant",),
        _in_doubt,
    ),
    MetricDefinition(
        _GAUGE,
        "in_doubt_oldest_seconds",
        "Age of the oldest in-doubt transaction, or 0; normally below a second or two",
        ("participant",),
        _oldest_in_doubt_age,
    ),
    MetricDefinition(
        _GAUGE,
        "in_doubt_decided_oldest_seconds",
        "Age of the oldest decided transaction that stays unfinished, by the service of the branch "
        "that it waits for; absent below ten seconds",
        ("branch_service", "participant"),
        _oldest_overdue_age,
    ),
    MetricDefinition(
        _COUNTER,
        "recovered",
        "Transactions ended by the sweep of this process",
        ("outcome",),
        lambda state: _outcomes(state.stats.recovered),
    ),
    MetricDefinition(
        _COUNTER,
        "heuristics",
        "Branches with a heuristic outcome",
        ("participant", "ending"),
        _heuristics,
    ),
    MetricDefinition(
        _COUNTER,
        "quarantined",
        "Branches that this process has quarantined",
        (),
        lambda state: {(): state.stats.quarantined},
    ),
    MetricDefinition(
        _GAUGE,
        "needs_person",
        "Branches and unacknowledged restores or promotions that need an operator; see syncpoint "
        "list --state needs-person",
        ("participant", "why"),
        _incidents,
    ),
    MetricDefinition(
        _GAUGE,
        "unreadable_records",
        "Records of the log that cannot be read",
        (),
        lambda state: {(): len(state.sweep.unreadable)},
    ),
    MetricDefinition(
        _GAUGE,
        "participant_up",
        "1 if the last sweep reached the participant, otherwise 0",
        ("participant",),
        _participants_up,
    ),
    MetricDefinition(
        _GAUGE,
        "prepared_slots",
        "The max_prepared_transactions setting of the participant's PostgreSQL server",
        ("participant",),
        _slots_reader(1),
    ),
    MetricDefinition(
        _GAUGE,
        "prepared_slots_used",
        "Prepared transactions on that server, in all databases and by all programs",
        ("participant",),
        _slots_reader(0),
    ),
    MetricDefinition(
        _HISTOGRAM,
        "log_seconds",
        "Latency of decision log requests: decide (transactions wait for it), read, or keep "
        "(marking and purging)",
        ("work",),
        lambda state: _by_label(state.stats.log),
    ),
    MetricDefinition(
        _COUNTER,
        "log_failures",
        "Failed decision log requests",
        ("work",),
        lambda state: _by_label(state.stats.log_failures),
    ),
    MetricDefinition(
        _HISTOGRAM,
        "sweep_seconds",
        "Duration of completed sweeps; a count that stops growing indicates a stuck sweep",
        (),
        lambda state: {(): state.stats.sweeps},
    ),
    MetricDefinition(
        _COUNTER,
        "sweep_failures",
        "Failed sweeps, usually because the log was unreachable",
        (),
        lambda state: {(): state.stats.sweep_failures},
    ),
    MetricDefinition(
        _HISTOGRAM,
        "snapshot_pause_seconds",
        "How long this process held back the log's writers, for each attempt at a snapshot",
        (),
        lambda state: {(): state.stats.snapshot_pauses},
    ),
    MetricDefinition(
        _COUNTER,
        "lras",
        "Long running actions that this process has ended: Closed, Cancelled, FailedToClose or "
        "FailedToCancel",
        ("status",),
        lambda state: _by_label(state.stats.actions),
    ),
    MetricDefinition(
        _GAUGE,
        "lras_ending",
        "Long running actions that this process is ending",
        (),
        lambda state: {(): state.stats.actions_ending},
    ),
    MetricDefinition(
        _GAUGE,
        "members",
        "Live coordinators on this log, including this one",
        (),
        _engine_reader(lambda engine: engine.cluster.member_count),
    ),
    MetricDefinition(
        _GAUGE,
        "build_info",
        "1, labeled with the Syncpoint release of this process",
        ("release",),
        lambda _: {(RELEASE,): 1},
    ),
    MetricDefinition(
        _GAUGE,
        "cluster_members",
        "Live members by release, as syncpoint members shows it; exported by daemons",
        ("release",),
        lambda state: _by_label(state.stats._releases),
    ),
    MetricDefinition(
        _GAUGE,
        "unsupported_members",
        "Live members whose release is too old to share the log; exported by daemons",
        (),
        lambda state: _count_unsupported(state.stats._releases),
    ),
    MetricDefinition(
        _GAUGE,
        "gate_limit",
        "Current concurrency limit",
        (),
        _engine_reader(lambda engine: engine.limiter.limit),
    ),
    MetricDefinition(
        _GAUGE,
        "gate_inside",
        "Transactions that hold a concurrency slot",
        (),
        _engine_reader(lambda engine: engine.limiter.in_use),
    ),
    MetricDefinition(
        _GAUGE,
        "gate_waiting",
        "Transactions waiting for a concurrency slot",
        (),
        _engine_reader(lambda engine: engine.limiter.waiting),
    ),
    MetricDefinition(
        _COUNTER,
        "cluster_transactions",
        "Transactions that any member has finished, according to heartbeats",
        ("outcome",),
        lambda state: _outcomes(state.stats._cluster) if state.stats._cluster else {},
    ),
    _define_due_metric(
        "due_work_queue_length",
        "Items that are due and not done: queued, woken, limited, schedule, outbox, consumer or "
        "dead_letter",
        lambda work: work.count,
    ),
    _define_due_metric(
        "due_work_oldest_seconds",
        "How long the oldest item has been due",
        lambda work: work.oldest_seconds,
    ),
    _define_due_metric(
        "due_work_overdue",
        "1 if the oldest item has been due for longer than overdue_after or is a dead letter, "
        "otherwise 0",
        lambda work: None if work.problem else int(work.overdue),
    ),
    _define_due_metric(
        "due_work_unknown",
        "1 if the due work cannot be read, in which case its other gauges have no sample, or with "
        "kind saga_outbox lack that database's rows",
        lambda work: int(bool(work.problem)) if work.monitored else None,
    ),
    MetricDefinition(
        _GAUGE,
        "consumer_failing",
        "1 while a Kafka consumer is stopped or stuck in this process; in a daemon, in any member",
        ("name", "state"),
        _failing_consumers,
    ),
    *(metric for row in _CONTENTION for metric in _define_contention_metrics(*row)),
    *map(_define_saga_metric, SAGA_METRICS),
)
