"""Charts of the last hour, rendered as SVG paths without scripts or libraries."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime

import msgspec

from syncpoint.coordinator.server.history import SPAN_MS, SPANS, Span

WIDTH, HEIGHT = 600, 120
RANGES = (20, 60, SPANS)
"""Possible chart widths in buckets. The smallest that fits is used, so short series are legible."""


class Line(msgspec.Struct, frozen=True):
    """One series of a chart. `name` is also its CSS class."""

    name: str
    path: str
    latest: str


class Chart(msgspec.Struct, frozen=True):
    """A chart. `top` is the value at the upper edge and `step` the width of one bucket.

    `hints` are the buckets' tooltips, each with its x coordinate.
    """

    title: str
    lines: Sequence[Line]
    top: str
    step: float
    hints: Sequence[tuple[float, str]]
    is_empty: bool


def charts(buckets: Sequence[Span]) -> list[Chart]:
    """Build the throughput, latency and in-doubt charts."""
    return [_outcomes(buckets), _latency(buckets), _doubt(buckets)]


def _outcomes(buckets: Sequence[Span]) -> Chart:
    top = _round_up(
        max((bucket.committed + bucket.aborted + bucket.unknown for bucket in buckets), default=0)
    )
    not_committed = [bucket.aborted + bucket.unknown for bucket in buckets]
    totals = [bucket.committed + bucket.aborted + bucket.unknown for bucket in buckets]
    return Chart(
        "Throughput (transactions per 30 s)",
        [
            Line("committed", _bars(totals, top), f"{sum(x.committed for x in buckets):,}"),
            Line("aborted", _bars(not_committed, top), f"{sum(not_committed):,}"),
        ],
        f"{top:,.0f}",
        _step(buckets),
        _hints(
            buckets, lambda bucket: f"{bucket.committed:,} committed, {bucket.aborted:,} aborted"
        ),
        not any(totals),
    )


def _latency(buckets: Sequence[Span]) -> Chart:
    quantiles = {"p50": 0.5, "p95": 0.95, "p99": 0.99}
    series = {
        name: [bucket.quantile(fraction) for bucket in buckets]
        for name, fraction in quantiles.items()
    }
    known = [value for values in series.values() for value in values if value is not None]
    top = _round_up(max(known, default=0.0) * 1000) / 1000
    lines = [
        Line(name, _curve(values, top), shown_seconds(_last(values)))
        for name, values in series.items()
    ]

    def describe(bucket: Span) -> str:
        return ", ".join(
            f"{name} {shown_seconds(bucket.quantile(q))}" for name, q in quantiles.items()
        )

    hints = _hints(buckets, describe)
    title = "Latency"
    return Chart(title, lines, shown_seconds(top), _step(buckets), hints, not known)


def _doubt(buckets: Sequence[Span]) -> Chart:
    values = [bucket.in_doubt for bucket in buckets]
    recovered = [bucket.recovered for bucket in buckets]
    top = _round_up(max([*values, *recovered], default=0))
    return Chart(
        "In doubt and recovered",
        [
            Line("doubt", _bars(values, top), f"{values[-1] if values else 0:,}"),
            Line("recovered", _curve(recovered, top), f"{sum(recovered):,}"),
        ],
        f"{top:,.0f}",
        _step(buckets),
        _hints(
            buckets, lambda bucket: f"{bucket.in_doubt:,} in doubt, {bucket.recovered:,} recovered"
        ),
        not any(values) and not any(recovered),
    )


def shown_seconds(seconds: float | None) -> str:
    """Format a duration in µs, ms or s."""
    if seconds is None:
        return "-"
    if seconds < 0.001:
        return f"{seconds * 1e6:.0f} µs"
    if seconds < 1:
        return f"{seconds * 1000:.3g} ms"
    return f"{seconds:.3g} s"


def _last(values: Sequence[float | None]) -> float | None:
    return next((value for value in reversed(values) if value is not None), None)


def _round_up(value: float) -> float:
    """Round up to 1, 2, 5, 10, 20 …, so that the scale stays stable."""
    top = 1.0
    while True:
        for factor in (1, 2, 5):
            if value <= top * factor:
                return top * factor
        top *= 10


def minutes(buckets: Sequence[Span]) -> int:
    """Return the chart's time range in minutes."""
    return round(WIDTH / _step(buckets) * SPAN_MS / 60_000)


def _step(buckets: Sequence[object]) -> float:
    return WIDTH / next(size for size in RANGES if len(buckets) <= size)


def _place(buckets: Sequence[object], index: int) -> float:
    """Return the x coordinate at which a bucket starts; the last bucket ends at the right edge."""
    return WIDTH - (len(buckets) - index) * _step(buckets)


def _bars(values: Sequence[float], top: float) -> str:
    width = _step(values) * 0.8
    return "".join(
        f"M{_place(values, index):.1f} {HEIGHT}v{-value / top * HEIGHT:.1f}h{width:.1f}V{HEIGHT}z"
        for index, value in enumerate(values)
        if value
    )


def _curve(values: Sequence[float | None], top: float) -> str:
    path, pen_is_up = [], True
    for index, value in enumerate(values):
        if value is None:
            pen_is_up = True
            continue
        x, y = _place(values, index), HEIGHT - value / top * HEIGHT
        path.append(f"{'M' if pen_is_up else 'L'}{x:.1f} {y:.1f}")
        path.append(f"h{_step(values):.1f}")
        pen_is_up = False
    return "".join(path)


def _hints(buckets: Sequence[Span], describe: Callable[[Span], str]) -> list[tuple[float, str]]:
    return [
        (_place(buckets, index), f"{_clock(bucket.at_ms)} UTC: {describe(bucket)}")
        for index, bucket in enumerate(buckets)
    ]


def _clock(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).strftime("%H:%M:%S")
