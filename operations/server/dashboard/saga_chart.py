"""Lay out the timeline on a saga's page: a bounded number of rows, each with its bars."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import accumulate, islice, pairwise
from math import log2

import msgspec

from syncpoint.coordinator.time_format import format_clock, format_span
from syncpoint.saga.core.model import LOCK_STEP, names_limit
from syncpoint.saga.core.timeline import (
    EventLine,
    Said,
    StepLine,
    Timeline,
    WaitKind,
    WaitLine,
    Work,
    WorkState,
)

from ...admin.saga_labels import label_step
from ...admin.saga_summary import iter_operations

MAX_LINEAR_RATIO = 200
"""The axis is linear unless it is this many times as long as its shortest period."""
MIN_VISIBLE_MS = 5
"""Shorter periods count as this long, so that a saga of one second has a linear axis."""


MAX_ROWS = 100
FIRST_ROWS = 10
NOTABLE_ROWS = 40
"""A long timeline shows its first rows, the unfinished and failed ones, and its last rows."""
MAX_ATTEMPT_BARS = 40
MAX_BARS = 1000
"""The attempts that one page draws individually, shared by its rows."""
MAX_TRACEBACKS = 10
MIN_WIDTH = 0.6
TICKS = (0, 25, 50, 75, 100)

_WAIT_LABELS: dict[str, tuple[str, str]] = {
    WaitKind.SLEEP: ("sleeps", "slept"),
    WaitKind.EVENT: ("waits for event", "waited for event"),
    WaitKind.CHILD: ("waits for child saga", "waited for child saga"),
    WaitKind.LIMIT: ("waits for limit", "waited for limit"),
    WaitKind.OPERATOR: ("waits for an operator", "waited for an operator"),
    WaitKind.TAKEOVER: ("taken over by", "taken over by"),
}


def build_saga_chart(timeline: Timeline, now_ms: int, first_row: int | None = None) -> SagaChart:
    """Lay out the rows from number `first_row` on, or the most relevant ones if that is None."""
    every = sorted(_iter_rows(timeline), key=lambda row: row.began_ms)
    rows = []
    previous = -1
    for index in _select(every, first_row):
        row = every[index]
        row.number = index + 1
        row.omitted_before = index - previous - 1
        previous = index
        rows.append(row)
    if not rows:
        return SagaChart([], 0, [], False)
    now_ms = timeline.ended_ms or max(now_ms, rows[-1].began_ms)
    periods = [(row.began_ms, max(row.ended_ms or now_ms, row.began_ms)) for row in rows]
    axis = TimeAxis(periods)
    failed = [row for row in rows if isinstance(row.source, Work) and row.source.failures]
    limit = min(MAX_BARS // max(len(failed), 1), MAX_ATTEMPT_BARS)
    for row in failed[-MAX_TRACEBACKS:]:
        row.shows_traceback = True
    for row, (_, end_ms) in zip(rows, periods, strict=True):
        row.bars = [_to_bar(axis, *period) for period in _iter_periods(row, end_ms, limit)]
        row.bars.sort(key=lambda bar: bar.kind == "failure")  # drawn last, on top
    return SagaChart(rows, len(every), list(map(axis.to_time, TICKS)), axis.is_compressed)


class Bar(msgspec.Struct, frozen=True):
    """A shape in a row. `x` and `width` are percentages of the axis."""

    kind: str
    x: float
    width: float
    title: str


class Row(msgspec.Struct):
    """A step, compensation, wait, sent event or operator action.

    `id` stays the same while the saga runs, so that an opened row stays open. `omitted_before`
    is the number of rows between the previous one on the page and this one.
    """

    kind: str
    label: str
    began_ms: int
    ended_ms: int | None
    source: Work | WaitLine | EventLine | Said
    key: str
    step: StepLine | None = None
    number: int = 0
    omitted_before: int = 0
    shows_traceback: bool = False
    bars: list[Bar] = []

    @property
    def id(self) -> str:
        return "row-" + blake2b(ascii((self.kind, self.key)).encode(), digest_size=6).hexdigest()


class SagaChart(msgspec.Struct, frozen=True):
    """The rows on one page, of `total`, and the time at each tick of their axis."""

    rows: list[Row]
    total: int
    ticks: list[int]
    is_compressed: bool
    page_size: int = MAX_ROWS

    @property
    def kinds(self) -> set[str]:
        """The kinds of bars that the legend must explain."""
        return {bar.kind for row in self.rows for bar in row.bars}


def _iter_rows(timeline: Timeline) -> Iterator[Row]:
    """Yield all rows. Among those that begin in the same millisecond, this order is kept."""
    names = {step.step: label_step(step.name) for step in timeline.steps}
    for index, said in enumerate(timeline.said):
        verb, _, target = said.what.partition(" ")
        label = f"{verb} {names.get(target, target)}".strip()
        yield Row("action", label, said.at_ms, said.at_ms, said, str(index))
    for event in timeline.events:
        label = f"event {event.name}"
        key = f"{event.name} {event.key}"
        yield Row("event", label, event.at_ms, event.at_ms, event, key)
    for step in timeline.steps:
        kind, label = ("lock", "lock") if step.name == LOCK_STEP else ("step", names[step.step])
        yield Row(kind, label, step.began_ms, step.ended_ms, step, step.step, step)
    for step, work in reversed(list(iter_operations(timeline))):
        if work is not step:
            label = f"compensate {names[step.step]}"
            yield Row("undo", label, work.began_ms, work.ended_ms, work, step.step, step)
    for index, wait in enumerate(timeline.waits):
        verbs = _WAIT_LABELS[wait.kind]
        if wait.kind == WaitKind.LIMIT and not names_limit(wait.name):
            verbs = "waits for", "waited for"
        label = f"{verbs[wait.ended_ms is not None]} {wait.name}".strip()
        kind = "takeover" if wait.kind == WaitKind.TAKEOVER else "wait"
        yield Row(kind, label, wait.began_ms, wait.ended_ms, wait, str(index))


def _select(rows: Sequence[Row], first_row: int | None) -> Sequence[int]:
    count = len(rows)
    if count <= MAX_ROWS:
        return range(count)
    if first_row is not None:
        first = min(max(first_row, 1), count) - 1
        return range(first, min(first + MAX_ROWS, count))
    ranks = {index: rank for index, row in enumerate(rows) if (rank := _rank(row))}
    notable = sorted(ranks, key=lambda index: (ranks[index], index))[-NOTABLE_ROWS:]
    chosen = {*range(FIRST_ROWS), *notable}
    rest = (index for index in reversed(range(count)) if index not in chosen)
    return sorted({*chosen, *islice(rest, MAX_ROWS - len(chosen))})


def _rank(row: Row) -> int:
    """Return how much a row deserves a place in a long timeline; 0 for an ordinary one."""
    has_failed = isinstance(row.source, Work) and bool(row.source.failures)
    is_decisive = row.kind == "action" or (row.step is not None and row.step.pivot)
    if row.ended_ms is None:
        return 4 if has_failed else 2
    return 3 if is_decisive else int(has_failed)


def _iter_periods(row: Row, end_ms: int, limit: int) -> Iterator[tuple[str, str, int, int]]:
    """Yield the kind, the description, the start and the end of each bar of a row."""
    work = row.source
    if not isinstance(work, Work):
        yield "wait" if row.kind == "wait" else "point", row.label, row.began_ms, end_ms
        return
    failures = work.failures
    start_ms = row.began_ms
    count = len(failures)
    half = limit // 2
    omitted = range(half, count - half) if count > limit else range(0)
    # The last omitted attempt is kept, and drawn as one bar for all of them.
    drawn = (*range(half), *range(omitted.stop - 1, count)) if omitted else range(count)
    for index in drawn:
        failure = failures[index]
        is_last = index == count - 1
        if index in omitted:
            yield "repeats", f"attempts {half + 1} to {index + 1}", start_ms, failure.at_ms
        else:
            yield "failure", f"attempt {index + 1} failed", start_ms, failure.at_ms
        start_ms = failure.at_ms
        if is_last and not _is_attempted_again(work):
            return
        next_ms = end_ms if is_last else failures[index + 1].at_ms
        # If no delay is recorded, the attempt is drawn at its end.
        retry_ms = next_ms if failure.retry_ms is None else min(failure.retry_ms, next_ms)
        yield "backoff", "backoff", start_ms, retry_ms
        start_ms = retry_ms
        if is_last and retry_ms == end_ms and work.ended_ms is None:
            return
    has_children = row.kind == "step" and row.step is not None and row.step.children
    kind = "wait" if row.kind == "lock" or has_children else row.kind
    if work.state in (WorkState.REFUSED, WorkState.FAILED):
        kind = "failure"
    elif work.ended_ms is None and kind == "step":
        kind = "running"
    yield kind, f"attempt {count + 1}" if count else row.label, start_ms, end_ms


def _is_attempted_again(work: Work) -> bool:
    if work.ended_ms is None:
        return work.state == WorkState.RUNNING
    has_outcome = work.state in (WorkState.SUCCEEDED, WorkState.COMPENSATED, WorkState.REFUSED)
    return has_outcome and not work.marked_by


def _to_bar(axis: TimeAxis, kind: str, label: str, start_ms: int, end_ms: int) -> Bar:
    x = min(axis.to_position(start_ms), 100 - MIN_WIDTH)
    width = max(axis.to_position(end_ms) - x, MIN_WIDTH)
    span = "" if kind == "point" else f", {format_span(end_ms - start_ms)}"
    title = f"{label}: {format_clock(start_ms, precise=True)}{span}"
    return Bar(kind, round(x, 2), round(width, 2), title)


class TimeAxis:
    """Maps times to percentages of the axis, monotonically.

    The starts and ends of `periods` divide the axis into intervals. If it is compressed, the width
    of each interval grows with the logarithm of its duration, and time is linear within it.

    Periods of milliseconds and of days are both visible on it.
    """

    def __init__(self, periods: Sequence[tuple[int, int]]) -> None:
        self._times = sorted({time for period in periods for time in period})
        if len(self._times) == 1:
            self._times.append(self._times[0] + 1)
        self.start_ms = self._times[0]
        self.end_ms = self._times[-1]
        total = self.end_ms - self.start_ms
        shortest = min((end - start for start, end in periods if end > start), default=total)
        self.is_compressed = total > MAX_LINEAR_RATIO * max(shortest, MIN_VISIBLE_MS)
        durations = [end - start for start, end in pairwise(self._times)]
        weights = [log2(1 + ms) if self.is_compressed else ms for ms in durations]
        ends = list(accumulate(weights, initial=0.0))
        self._positions = [100 * end / ends[-1] for end in ends]

    def to_position(self, at_ms: float) -> float:
        """Return the position of a time, from 0 to 100."""
        return _interpolate(at_ms, self._times, self._positions)

    def to_time(self, position: float) -> int:
        """Return the time at a position from 0 to 100."""
        return round(_interpolate(position, self._positions, self._times))


def _interpolate(value: float, source: Sequence[float], target: Sequence[float]) -> float:
    index = min(max(bisect_right(source, value), 1), len(source) - 1)
    fraction = (value - source[index - 1]) / (source[index] - source[index - 1])
    return target[index - 1] + min(max(fraction, 0), 1) * (target[index] - target[index - 1])
