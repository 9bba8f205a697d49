"""The dashboard's time series of the last hour: member counters, quantiles and charts."""

from __future__ import annotations

import pytest

from syncpoint._operations.server.dashboard.charts import build_charts, round_ticks
from syncpoint._operations.server.monitor.history import (
    BUCKET_COUNT,
    BUCKET_MS,
    TimeSeries,
    quantile,
)
from syncpoint.coordinator.engine.statistics.stats import BUCKET_BOUNDS, Histogram, split_counts
from syncpoint.coordinator.members.base import Heartbeat, MemberCounters
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.time_format import format_duration

ONE, TWO = MemberId("1" * 16), MemberId("2" * 16)
NOON_MS = 1_800_000_000_000 - 1_800_000_000_000 % BUCKET_MS


def heartbeat(committed: int, *, seconds: float = 0.02, aborted: int = 0) -> Heartbeat:
    times = Histogram()
    for _ in range(committed):
        times.add(seconds)
    took, long = split_counts(times.counts)
    return Heartbeat(
        0, 1, counters=MemberCounters(committed, aborted, durations=took, long_durations=long)
    )


def test_member_counters_are_summed_from_first_observation() -> None:
    history = TimeSeries()
    history.add({ONE: heartbeat(100)}, 0, NOON_MS)
    history.add({ONE: heartbeat(130), TWO: heartbeat(7)}, 3, NOON_MS + 1)
    history.add({ONE: heartbeat(131, aborted=2), TWO: heartbeat(9)}, 1, NOON_MS + BUCKET_MS)
    first, second = history.spans
    assert (first.committed, first.in_doubt, sum(first.took)) == (30, 3, 30)
    assert (second.committed, second.aborted, second.in_doubt) == (3, 2, 1)


def test_returning_member_is_not_counted_twice() -> None:
    history = TimeSeries()
    history.add({ONE: heartbeat(10)}, 0, NOON_MS)
    history.add({}, 0, NOON_MS + 1)
    history.add({ONE: heartbeat(50)}, 0, NOON_MS + 2)
    assert history.spans[0].committed == 40


def test_member_that_starts_after_the_first_sample_is_counted_from_zero() -> None:
    history = TimeSeries()
    history.add({}, 0, NOON_MS)
    short = Heartbeat(0, 1, counters=MemberCounters(deadlocks=6), counts_since_ms=NOON_MS + 1)
    older = Heartbeat(0, 1, counters=MemberCounters(deadlocks=90), counts_since_ms=NOON_MS - 1)
    for at_ms in (NOON_MS + 2, NOON_MS + 3, NOON_MS + 2 * BUCKET_COUNT * BUCKET_MS):
        history.add({}, 0, at_ms)
        history.add({ONE: short, TWO: older}, 0, at_ms)
        assert history.totals["deadlocks"] == 6


def test_outdated_heartbeat_of_a_slow_poll_is_ignored() -> None:
    history = TimeSeries()
    for count in (1, 5, 2, 6):
        history.add({ONE: Heartbeat(0, count, counters=MemberCounters(10 * count))}, 0, NOON_MS)
    assert history.totals["committed"] == 50


def test_series_keeps_one_hour_and_leaves_gaps_empty() -> None:
    history = TimeSeries()
    history.add({ONE: heartbeat(0)}, 0, NOON_MS)
    history.add({ONE: heartbeat(4)}, 0, NOON_MS + 3 * BUCKET_MS)
    assert [span.committed for span in history.spans] == [0, 0, 0, 4]
    history.add({ONE: heartbeat(5)}, 0, NOON_MS + 1000 * BUCKET_MS)
    assert len(history.spans) == BUCKET_COUNT
    assert history.spans[-1].at_ms == NOON_MS + 1000 * BUCKET_MS
    history.add({ONE: heartbeat(6)}, 0, NOON_MS)
    assert [span.committed for span in history.spans] == [1], "the clock was set back"


@pytest.mark.parametrize("part", [0.5, 0.95, 0.99])
def test_quantile_lies_within_its_bucket(part: float) -> None:
    times = Histogram()
    for number in range(1, 1001):
        times.add(number / 1000)
    estimate = quantile(times.counts, part)
    assert estimate is not None
    low = max((bound for bound in BUCKET_BOUNDS if bound < part), default=0.0)
    assert low <= estimate <= min(bound for bound in BUCKET_BOUNDS if bound >= part)
    assert quantile([0] * len(times.counts), part) is None


@pytest.mark.parametrize(("seconds", "median"), [(7, 7.5), (12, 15), (30.01, 35), (9999, 3600)])
def test_latency_chart_shows_long_transactions(seconds: float, median: float) -> None:
    history = TimeSeries()
    for count in (1, 5):
        history.add({ONE: heartbeat(count, seconds=seconds)}, 0, NOON_MS)
    assert build_charts(list(history.spans))[1].lines[0].latest == format_duration(median)


def test_histograms_of_earlier_releases_are_merged() -> None:
    history = TimeSeries()
    for count in (0, 4):
        earlier = Heartbeat(0, 1, counters=MemberCounters(count, durations=(*[0] * 14, count)))
        history.add({ONE: earlier, TWO: heartbeat(count, seconds=100)}, 0, NOON_MS)
    assert [history.spans[0].quantile(part) for part in (0.25, 0.75)] == [15, 90]


def test_charts_scale_to_available_data() -> None:
    history = TimeSeries()
    assert all(chart.is_empty for chart in build_charts(list(history.spans)))
    history.add({ONE: heartbeat(0)}, 0, NOON_MS)
    history.add({ONE: heartbeat(8)}, 0, NOON_MS + 1)
    outcomes, latency, doubt, sagas = build_charts(list(history.spans))
    assert len(outcomes.columns) * BUCKET_MS == 10 * 60_000
    assert (outcomes.ticks, outcomes.unit) == (["8", "6", "4", "2", "0"], "per 30 s")
    assert (outcomes.lines[0].latest, outcomes.is_empty) == ("8", False)
    assert latency.lines[0].latest.endswith("ms") and latency.unit == "milliseconds"
    assert doubt.is_empty and sagas.is_empty
    assert outcomes.columns[-1].period == "08:00:00 to 08:00:30 UTC"
    assert outcomes.columns[-1].values[0] == "8 committed"
    assert outcomes.times == [
        (15.0, "07:52"),
        (35.0, "07:54"),
        (55.0, "07:56"),
        (75.0, "07:58"),
        (95.0, "08:00"),
    ]


def test_charts_show_gap_instead_of_zero_for_missing_samples() -> None:
    history = TimeSeries()
    for number in (0, 1, 3):
        history.add({ONE: heartbeat(0)}, 0, NOON_MS + number * BUCKET_MS)
    _, _, doubt, _ = build_charts(list(history.spans))
    zero = ["0 in doubt", "0 recovered"]
    assert [column.values for column in doubt.columns[-5:]] == [
        ["no data"],
        zero,
        zero,
        ["no data"],
        zero,
    ]
    assert doubt.lines[1].path.count("M") == 2, "the line is interrupted"
    assert doubt.gaps.count("M") == len(doubt.columns) - 3


@pytest.mark.parametrize("peak", [0, 0.3, 1, 5, 5.01, 11, 26, 999, 1000, 1001, 7_654_321])
def test_round_ticks_cover_peak_in_equal_steps(peak: float) -> None:
    ticks = round_ticks(peak)
    step = ticks[-2]
    assert str(step).rstrip("0") in {"1", "2", "5"} and len(ticks) <= 6
    assert ticks == list(range(ticks[0], -1, -step)) and peak <= ticks[0] <= peak + step


def test_format_duration_precision() -> None:
    formatted = [format_duration(seconds) for seconds in (None, 0.00025, 0.0123, 0.9, 12.34)]
    assert formatted == ["-", "250 µs", "12.3 ms", "900 ms", "12.3 s"]
