"""Charts of the last hour, rendered as SVG paths without scripts or libraries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime

import msgspec

from .monitor.timeseries import BUCKET_COUNT, BUCKET_MS, TimeBucket

WIDTH, HEIGHT = 600, 120
RANGES = (20, 60, BUCKET_COUNT)
"""Possible chart widths in buckets. The smallest that fits is used, so short series are legible."""


class ChartSeries(msgspec.Struct, frozen=True):
    """One series of a chart. `name` is also its CSS class."""

    name: str
    path: str
    latest: str


class Chart(msgspec.Struct, frozen=True):
    """A chart. `top` is the value at the upper edge and `step` the width of one bucket.

    `hints` are the buckets' tooltips, each with its x coordinate.
    """

    title: str
    lines: Sequence[ChartSeries]
    top: str
    step: float
    hints: Sequence[tuple[float, str]]
    is_empty: bool


def build_charts(buckets: Sequence[TimeBucket]) -> list[Chart]:
    """Build the throughput, latency and in-doubt charts."""
    return [_throughput_chart(buckets), _latency_chart(buckets), _in_doubt_chart(buckets)]


def _throughput_chart(buckets: Sequence[TimeBucket]) -> Chart:
    top = _round_up(
        max((bucket.committed + bucket.aborted + bucket.unknown for bucket in buckets), default=0)
    )
    not_committed = [bucket.aborted + bucket.unknown for bucket in buckets]
    totals = [bucket.committed + bucket.aborted + bucket.unknown for bucket in buckets]
    return Chart(
        "Throughput (transactions per 30 s)",
        [
            ChartSeries(
                "committed", _bar_path(totals, top), f"{sum(x.committed for x in buckets):,}"
            ),
            ChartSeries("aborted", _bar_path(not_committed, top), f"{sum(not_committed):,}"),
        ],
        f"{top:,.0f}",
        _bucket_width(buckets),
        _tooltips(
            buckets, lambda bucket: f"{bucket.committed:,} committed, {bucket.aborted:,} aborted"
        ),
        not any(totals),
    )


def _latency_chart(buckets: Sequence[TimeBucket]) -> Chart:
    quantiles = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
    series = {
        name: [bucket.quantile(fraction) for bucket in buckets]
        for name, fraction in quantiles.items()
    }
    known = [value for values in series.values() for value in values if value is not None]
    top = _round_up(max(known, default=0.0) * 1000) / 1000
    lines = [
        ChartSeries(name, _line_path(values, top), format_duration(_last_value(values)))
        for name, values in series.items()
    ]

    def describe(bucket: TimeBucket) -> str:
        return ", ".join(
            f"{name} {format_duration(bucket.quantile(q))}" for name, q in quantiles.items()
        )

    hints = _tooltips(buckets, describe)
    title = "Latency"
    return Chart(title, lines, format_duration(top), _bucket_width(buckets), hints, not known)


def _in_doubt_chart(buckets: Sequence[TimeBucket]) -> Chart:
    values = [bucket.in_doubt for bucket in buckets]
    recovered = [bucket.recovered for bucket in buckets]
    top = _round_up(max([*values, *recovered], default=0))
    return Chart(
        "In doubt and recovered",
        [
            ChartSeries("doubt", _bar_path(values, top), f"{values[-1] if values else 0:,}"),
            ChartSeries("recovered", _line_path(recovered, top), f"{sum(recovered):,}"),
        ],
        f"{top:,.0f}",
        _bucket_width(buckets),
        _tooltips(
            buckets, lambda bucket: f"{bucket.in_doubt:,} in doubt, {bucket.recovered:,} recovered"
        ),
        not any(values) and not any(recovered),
    )


def format_duration(seconds: float | None) -> str:
    """Format a duration in µs, ms or s."""
    if seconds is None:
        return "-"
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    if seconds < 1:
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s"


def _last_value(values: Sequence[float | None]) -> float | None:
    return next((value for value in reversed(values) if value is not None), None)


def _round_up(value: float) -> float:
    """Round up to 1, 2, 5, 10, 20 …, so that the scale stays stable."""
    top = 1.0
    while True:
        for factor in (1, 2, 5):
            if value <= top * factor:
                return top * factor
        top *= 10


def chart_minutes(buckets: Sequence[TimeBucket]) -> int:
    """Return the chart's time range in minutes."""
    return round(WIDTH / _bucket_width(buckets) * BUCKET_MS / 60_000)


def _bucket_width(buckets: Sequence[object]) -> float:
    return WIDTH / next(size for size in RANGES if len(buckets) <= size)


def _bucket_x(buckets: Sequence[object], index: int) -> float:
    """Return the x coordinate at which a bucket starts; the last bucket ends at the right edge."""
    return WIDTH - (len(buckets) - index) * _bucket_width(buckets)


def _bar_path(values: Sequence[float], top: float) -> str:
    width = _bucket_width(values) * 0.8
    return "".join(
        f"M{_bucket_x(values, index):.1f} "
        f"{HEIGHT}v{-value / top * HEIGHT:.1f}h{width:.1f}V{HEIGHT}z"
        for index, value in enumerate(values)
        if value
    )


def _line_path(values: Sequence[float | None], top: float) -> str:
    path, pen_is_up = [], True
    for index, value in enumerate(values):
        if value is None:
            pen_is_up = True
            continue
        x, y = _bucket_x(values, index), HEIGHT - value / top * HEIGHT
        path.append(f"{'M' if pen_is_up else 'L'}{x:.1f} {y:.1f}")
        path.append(f"h{_bucket_width(values):.1f}")
        pen_is_up = False
    return "".join(path)


def _tooltips(
    buckets: Sequence[TimeBucket], describe: Callable[[TimeBucket], str]
) -> list[tuple[float, str]]:
    return [
        (_bucket_x(buckets, index), f"{_format_time(bucket.at_ms)} UTC: {describe(bucket)}")
        for index, bucket in enumerate(buckets)
    ]


def _format_time(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%H:%M:%S")
