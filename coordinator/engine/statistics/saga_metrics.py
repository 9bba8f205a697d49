"""The metric families of sagas and long running actions (LRAs), read from `SagaStats`.

`coordinator.metrics` exports them to Prometheus. The gauges of unfinished sagas come from a
*census*, which counts those sagas in the log by function and step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from ...members.base import LABEL_SEPARATOR, SagaCounters
from .stats import (
    DURATION_BOUNDS,
    ENDINGS,
    OPERATIONS,
    FunctionCensus,
    Histogram,
    LimitStats,
    SagaCensus,
    SagaStats,
    StepCensus,
    StepStats,
)

MetricValues = Mapping[tuple[str, ...], Any]
"""A map from label values to a number, or to a `Histogram`."""
_Reader = Callable[[SagaStats], MetricValues]

_LRA_STATES = {
    "waiting": "active",
    "running": "closing",
    "compensating": "cancelling",
    "parked": "failed",
}
"""The state of an LRA for each activity of a saga."""


class SagaMetric(NamedTuple):
    """One metric family. Its reader copies each dict first, since any thread may scrape."""

    kind: str
    name: str
    description: str
    labels: tuple[str, ...]
    read: _Reader


def _list_censuses(stats: SagaStats) -> list[SagaCensus]:
    return list(stats.censuses.copy().values()) if stats.log_census is None else [stats.log_census]


def _per_function(read: Callable[[FunctionCensus], MetricValues]) -> _Reader:
    return lambda stats: {
        (function, *labels): value
        for census in _list_censuses(stats)
        for function, counts in census.functions.items()
        for labels, value in read(counts).items()
    }


def _per_open_step(read: Callable[[StepCensus], float]) -> _Reader:
    return lambda stats: {
        labels: read(step)
        for census in _list_censuses(stats)
        for labels, step in census.steps.items()
    }


def _for_lras(read: Callable[[FunctionCensus], MetricValues]) -> _Reader:
    return lambda stats: {} if stats.log_census is None else read(stats.log_census.lras)


def _per_step(read: Callable[[StepStats], Any]) -> _Reader:
    return lambda stats: {labels: read(step) for labels, step in stats.steps.copy().items()}


def _per_limit(read: Callable[[LimitStats], Any]) -> _Reader:
    return lambda stats: {(name,): read(limit) for name, limit in stats.limits.copy().items()}


def _by_activity(values: Mapping[str, float]) -> MetricValues:
    return {(activity,): values.get(activity, 0) for activity in _LRA_STATES}


def _by_lra_state(values: Mapping[str, float]) -> MetricValues:
    return {(state,): values.get(activity, 0) for activity, state in _LRA_STATES.items()}


def _census_time(stats: SagaStats) -> MetricValues:
    times = [census.at_ms / 1000 for census in _list_censuses(stats)]
    return {(): min(times)} if times else {}


def _finished(stats: SagaStats) -> MetricValues:
    return {
        (name, ending): count
        for name, function in stats.functions.copy().items()
        for ending, count in function.finished.items()
    }


def _cluster_finished(stats: SagaStats) -> MetricValues:
    totals = stats.cluster
    return {} if totals is None else {(key,): totals.finished.get(key, 0) for key in ENDINGS}


def _undone(counters: SagaCounters | None) -> dict[tuple[str, ...], float]:
    counts = dict(counters.undone) if counters else {}
    return {tuple(key.split(LABEL_SEPARATOR)): count for key, count in counts.items()}


def _cluster_failures(stats: SagaStats) -> MetricValues:
    totals = stats.cluster
    return {} if totals is None else {(key,): totals.failures.get(key, 0) for key in OPERATIONS}


def _cluster_durations(stats: SagaStats) -> MetricValues:
    if stats.cluster is None:
        return {}
    histogram = Histogram(DURATION_BOUNDS)
    if len(stats.cluster.durations) == len(histogram.counts):
        histogram.counts = stats.cluster.durations
        histogram.seconds = stats.cluster.seconds
    return {(): histogram}


_STEP = ("function", "step", "operation")

SAGA_METRICS = (
    SagaMetric(
        "gauge",
        "sagas_unfinished",
        "Unfinished sagas in the log: running, waiting (for a timer, an event or a child saga), "
        "compensating or parked",
        ("function", "state"),
        _per_function(lambda counts: _by_activity(counts.counts)),
    ),
    SagaMetric(
        "gauge",
        "saga_oldest_age_seconds",
        "Age of the oldest unfinished saga",
        ("function", "state"),
        _per_function(lambda counts: _by_activity(counts.oldest_seconds)),
    ),
    SagaMetric(
        "counter",
        "sagas_enqueued",
        "Sagas that this process has enqueued",
        ("function",),
        lambda stats: {(n,): f.enqueued for n, f in stats.functions.copy().items()},
    ),
    SagaMetric(
        "histogram",
        "saga_queue_seconds",
        "How long enqueued sagas were due before this process claimed them",
        ("function",),
        lambda stats: {(n,): f.queued for n, f in stats.functions.copy().items()},
    ),
    SagaMetric(
        "gauge",
        "sagas_failing",
        "Sagas with a step or compensation that keeps failing, except parked ones",
        ("function",),
        _per_function(lambda counts: {(): counts.failing}),
    ),
    SagaMetric(
        "gauge",
        "sagas_unowned",
        "Sagas with work due for a minute and no live process",
        ("function",),
        _per_function(lambda counts: {(): counts.unowned}),
    ),
    SagaMetric(
        "gauge",
        "saga_steps_failing",
        "Steps and compensations that keep failing",
        _STEP,
        _per_open_step(lambda step: step.failing),
    ),
    SagaMetric(
        "gauge",
        "saga_step_failed_attempts",
        "Most failed attempts of any unfinished call of a step",
        _STEP,
        _per_open_step(lambda step: step.failed_attempts),
    ),
    SagaMetric(
        "gauge",
        "saga_step_oldest_age_seconds",
        "Age of the oldest unfinished call of a step, except calls that wait for a child saga",
        _STEP,
        _per_open_step(lambda step: step.oldest_seconds),
    ),
    SagaMetric(
        "gauge",
        "saga_scan_timestamp_seconds",
        "Unix time at which the unfinished sagas were last counted",
        (),
        _census_time,
    ),
    SagaMetric(
        "gauge",
        "lras_unfinished",
        "Unfinished long running actions: active, closing, cancelling, or failed and not "
        "acknowledged (daemon only)",
        ("state",),
        _for_lras(lambda counts: _by_lra_state(counts.counts)),
    ),
    SagaMetric(
        "gauge",
        "lra_oldest_age_seconds",
        "Age of the oldest unfinished long running action (daemon only)",
        ("state",),
        _for_lras(lambda counts: _by_lra_state(counts.oldest_seconds)),
    ),
    SagaMetric(
        "gauge",
        "lras_failing",
        "Long running actions with a callback that keeps failing (daemon only)",
        (),
        _for_lras(lambda counts: {(): counts.failing}),
    ),
    SagaMetric(
        "counter",
        "sagas_started",
        "Sagas that this process has started",
        ("function",),
        lambda stats: {(name,): item.started for name, item in stats.functions.copy().items()},
    ),
    SagaMetric(
        "counter",
        "sagas_finished",
        "Sagas that this process has finished: completed, compensated or failed_to_compensate; "
        "terminated sagas are not counted",
        ("function", "outcome"),
        _finished,
    ),
    SagaMetric(
        "counter",
        "saga_undeclared_errors",
        "Sagas that this process has compensated or parked because their function raised an "
        "undeclared exception",
        ("function",),
        lambda stats: {
            (name,): stats.totals.undeclared.get(name, 0) for name in [*stats.functions]
        },
    ),
    SagaMetric(
        "counter",
        "sagas_undone",
        "Sagas that this process began to compensate because a step raised an undeclared exception",
        ("function", "step", "error"),
        lambda stats: _undone(stats.totals),
    ),
    SagaMetric(
        "counter",
        "saga_committed_events",
        "Events of committed transactions that this process has delivered, or dropped because "
        "their saga could no longer take them",
        ("outcome",),
        lambda stats: {(outcome,): count for outcome, count in stats.committed_events.items()},
    ),
    SagaMetric(
        "histogram",
        "saga_duration_seconds",
        "Time from the start to the end of sagas that this process has finished",
        ("function",),
        lambda stats: {(name,): item.durations for name, item in stats.functions.copy().items()},
    ),
    SagaMetric(
        "counter",
        "saga_step_failures",
        "Failed attempts of steps and compensations in this process, except declared errors",
        _STEP,
        _per_step(lambda step: step.failures),
    ),
    SagaMetric(
        "counter",
        "saga_step_retries",
        "Attempts in this process that followed a failed one",
        _STEP,
        _per_step(lambda step: step.retries),
    ),
    SagaMetric(
        "counter",
        "saga_step_postponements",
        "Failed attempts in this process that called sagas.retry_after",
        _STEP,
        _per_step(lambda step: step.postponements),
    ),
    SagaMetric(
        "counter",
        "saga_step_heartbeats",
        "Heartbeats that this process recorded to keep a running or postponed step",
        _STEP,
        _per_step(lambda step: step.heartbeats),
    ),
    SagaMetric(
        "histogram",
        "saga_step_duration_seconds",
        "Time from the start to the end of steps and compensations, including retries",
        _STEP,
        _per_step(lambda step: step.durations),
    ),
    SagaMetric(
        "gauge",
        "saga_limit_running",
        "Calls in this process that a limit has admitted and that have not ended",
        ("limit",),
        _per_limit(lambda limit: limit.running),
    ),
    SagaMetric(
        "gauge",
        "saga_limit_waiting",
        "Calls in this process that wait for a limit",
        ("limit",),
        _per_limit(lambda limit: limit.waiting),
    ),
    SagaMetric(
        "histogram",
        "saga_limit_wait_seconds",
        "Time for which the calls that a limit has admitted in this process waited",
        ("limit",),
        _per_limit(lambda limit: limit.waits),
    ),
    SagaMetric(
        "counter",
        "schedule_occurrences",
        "Occurrences of schedules that this process has started, skipped because of overlap, or "
        "missed (at most 1,000 per outage)",
        ("function", "outcome"),
        lambda stats: {(*labels,): count for labels, count in stats.occurrences.copy().items()},
    ),
    SagaMetric(
        "counter",
        "lra_callback_failures",
        "Failed complete, compensate, forget and after callbacks, each of which is retried",
        ("callback",),
        lambda stats: {(name,): count for name, count in stats.lra_failures.items()},
    ),
    SagaMetric(
        "histogram",
        "lra_duration_seconds",
        "Time from the start to the end of long running actions that this process has ended",
        ("status",),
        lambda stats: {(str(name),): item for name, item in stats.lra_durations.copy().items()},
    ),
    SagaMetric(
        "counter",
        "cluster_sagas_finished",
        "Sagas that any member has finished, according to heartbeats",
        ("outcome",),
        _cluster_finished,
    ),
    SagaMetric(
        "counter",
        "cluster_saga_step_failures",
        "Failed attempts in any member, according to heartbeats",
        ("operation",),
        _cluster_failures,
    ),
    SagaMetric(
        "counter",
        "cluster_sagas_undone",
        "Sagas that a step's undeclared exception undid in any member, according to heartbeats",
        ("function", "step", "error"),
        lambda stats: _undone(stats.cluster),
    ),
    SagaMetric(
        "counter",
        "cluster_saga_undeclared_errors",
        "Undeclared exceptions of saga functions in any member, according to heartbeats",
        (),
        lambda stats: {(): sum(stats.cluster.undeclared.values())} if stats.cluster else {},
    ),
    SagaMetric(
        "histogram",
        "cluster_saga_duration_seconds",
        "Duration of the sagas that any member has finished, according to heartbeats",
        (),
        _cluster_durations,
    ),
)
