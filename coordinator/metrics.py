"""Prometheus collector that exports the daemon's metrics from any service.

    from prometheus_client import REGISTRY

    REGISTRY.register(Metrics(coordinator))

Requires the `serve` extra. `docs/metrics.md` describes each metric. A scrape only reads counters
and the latest sweep result, so it does no I/O and may run in any thread.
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

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import Engine, now_ms
from syncpoint.coordinator.engine.measures import BOUNDS, Measures, Times
from syncpoint.coordinator.engine.recovery import Round
from syncpoint.coordinator.log.incidents import incident_kind
from syncpoint.coordinator.model import Outcome, TransactionId, id_floor, id_time_ms
from syncpoint.coordinator.participant import Slotted

PREFIX = "syncpoint"

Values = Mapping[tuple[str, ...], Any]
"""A map from label values to a number, or to a `Histogram`."""


class State(NamedTuple):
    """The state of a coordinator at the time of a scrape.

    `engine` is None while the coordinator is closed. `sweep` and `in_doubt` are empty until the
    first sweep has finished; after that `in_doubt` has an entry for every participant.
    """

    measures: Measures
    engine: Engine | None
    seen: Round
    in_doubt: Mapping[str, Collection[TransactionId]]

    @classmethod
    def of(cls, coordinator: Coordinator) -> State:
        engine = None if coordinator.loop is None else coordinator._engine
        sweep, in_doubt = coordinator.latest_round, {}
        if sweep is not None:
            names = {
                participant.name for participant in coordinator.participants
            } | sweep.places.keys()
            in_doubt = {name: sweep.places.get(name, ()) for name in sorted(names)}
        return cls(coordinator.measures, engine, sweep or Round(), in_doubt)


class Family(NamedTuple):
    """One metric family: type, unprefixed name, help text, labels and a function to read it."""

    kind: Callable[..., Any]
    name: str
    tells: str
    labels: tuple[str, ...]
    read: Callable[[State], Values]

    def metric(self, state: State) -> Any:
        metric = self.kind(f"{PREFIX}_{self.name}", self.tells, labels=self.labels)
        for labels, value in self.read(state).items():
            if isinstance(value, Times):
                counts = zip(_UP_TO, accumulate(value.counts), strict=True)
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

    def collect(self) -> Iterator[Metric]:
        """Collect the current values.

        Returns:
            Every metric family, including those without samples.
        """
        state = State.of(self._coordinator)
        return (family.metric(state) for family in FAMILIES)


_UP_TO = [*(f"{bound:g}" for bound in BOUNDS), "+Inf"]


def _outcomes(counts: Mapping[Outcome, int]) -> Values:
    """Return a count for every outcome, including zeros, which `rate()` needs as a start."""
    return {(outcome,): counts.get(outcome, 0) for outcome in Outcome}


def _by_label(values: Mapping[Any, Any]) -> Values:
    return {(str(label),): value for label, value in dict(values).items()}


def _heuristics(state: State) -> Values:
    counts = dict(state.measures.heuristics)
    return {(participant, str(ending)): count for (participant, ending), count in counts.items()}


def _of_engine(read: Callable[[Engine], Any]) -> Callable[[State], Values]:
    return lambda state: {} if state.engine is None else {(): read(state.engine)}


def _in_doubt(state: State) -> Values:
    return {(name,): len(transactions) for name, transactions in state.in_doubt.items()}


def _oldest(state: State) -> Values:
    """Return the age in seconds of each participant's oldest in-doubt transaction, by its id."""
    now = now_ms()
    return {
        (name,): max(now - id_time_ms(min(transactions, default=id_floor(now))), 0) / 1000
        for name, transactions in state.in_doubt.items()
    }


def _incidents(state: State) -> Values:
    return Counter(
        (incident.participant, incident_kind(incident))
        for incident in (*state.seen.incidents, *state.seen.promotions)
    )


def _up(state: State) -> Values:
    unreachable = state.seen.unreachable
    opened = () if state.engine is None else state.engine.participants
    return {(name,): int(name not in unreachable) for name in sorted({*opened, *unreachable})}


def _slots(index: int) -> Callable[[State], Values]:
    def read(state: State) -> Values:
        participants = {} if state.engine is None else state.engine.participants
        usage = {
            name: participant.prepared_slots
            for name, participant in participants.items()
            if isinstance(participant, Slotted)
        }
        return {(name,): slots[index] for name, slots in usage.items() if slots is not None}

    return read


_COUNTER, _GAUGE, _HISTOGRAM = CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily

FAMILIES = (
    Family(_COUNTER, "transactions", "Finished transactions that started in this process",
           ("outcome",), lambda state: _outcomes(state.measures.ended)),
    Family(_HISTOGRAM, "phase_seconds", "How long transactions stayed in a phase", ("phase",),
           lambda state: _by_label(state.measures.phases)),
    Family(_GAUGE, "in_flight", "Transactions that this process drives", (),
           _of_engine(lambda engine: len(engine.drivers))),
    Family(_GAUGE, "in_doubt", "Transactions prepared here, not ended yet", ("participant",),
           _in_doubt),
    Family(_GAUGE, "in_doubt_oldest_seconds", "Age of the oldest in-doubt transaction",
           ("participant",), _oldest),
    Family(_COUNTER, "recovered", "Transactions ended by the sweep of this process", ("outcome",),
           lambda state: _outcomes(state.measures.recovered)),
    Family(_COUNTER, "heuristics", "Branches with a heuristic outcome",
           ("participant", "ending"), _heuristics),
    Family(_COUNTER, "quarantined", "Branches that this process has quarantined", (),
           lambda state: {(): state.measures.quarantined}),
    Family(_GAUGE, "needs_person", "Branches that need operator attention", ("participant", "why"),
           _incidents),
    Family(_GAUGE, "unreadable_records", "Records of the log that cannot be read", (),
           lambda state: {(): len(state.seen.unreadable)}),
    Family(_GAUGE, "participant_up", "Whether the last sweep reached it", ("participant",), _up),
    Family(_GAUGE, "prepared_slots", "Maximum number of prepared branches",
           ("participant",), _slots(1)),
    Family(_GAUGE, "prepared_slots_used", "Branches prepared there, by all programs",
           ("participant",), _slots(0)),
    Family(_HISTOGRAM, "log_seconds", "Latency of decision log requests", ("work",),
           lambda state: _by_label(state.measures.log)),
    Family(_COUNTER, "log_failures", "Failed decision log requests", ("work",),
           lambda state: _by_label(state.measures.log_failures)),
    Family(_HISTOGRAM, "sweep_seconds", "How long a round of the sweep took", (),
           lambda state: {(): state.measures.sweeps}),
    Family(_COUNTER, "sweep_failures", "Rounds of the sweep that failed", (),
           lambda state: {(): state.measures.sweep_failures}),
    Family(_COUNTER, "lras", "Long running actions that this process has ended", ("status",),
           lambda state: _by_label(state.measures.actions)),
    Family(_GAUGE, "lras_ending", "Long running actions that this process is ending", (),
           lambda state: {(): state.measures.actions_ending}),
    Family(_GAUGE, "members", "Live coordinators on this log, including this one", (),
           _of_engine(lambda engine: engine.members_seen)),
    Family(_GAUGE, "gate_limit", "Current concurrency limit", (),
           _of_engine(lambda engine: engine.gate.limit)),
    Family(_GAUGE, "gate_inside", "Transactions that hold a concurrency slot", (),
           _of_engine(lambda engine: engine.gate.inside)),
    Family(_GAUGE, "gate_waiting", "Transactions waiting for a concurrency slot", (),
           _of_engine(lambda engine: engine.gate.waiting)),
)  # fmt: skip
"""In the order of `docs/metrics.md`."""
