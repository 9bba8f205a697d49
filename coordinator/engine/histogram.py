"""A histogram of durations with fixed buckets."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

BUCKET_BOUNDS = (
    0.0005,
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    *(20.0, 30.0, 40.0, 60.0, 120.0, 300.0, 900.0, 3600.0),
)
"""The inclusive upper bounds of the histogram buckets, in seconds. A last bucket takes the rest."""
SHORT_BUCKETS = BUCKET_BOUNDS.index(10.0) + 1
"""The number of buckets up to 10 s. Releases before 0.4.0 have only one more, for the rest."""


class Histogram:
    """A histogram of durations, with their sum in `seconds`."""

    __slots__ = ("bounds", "counts", "seconds")

    def __init__(self, bounds: tuple[float, ...] = BUCKET_BOUNDS) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.seconds = 0.0

    @property
    def count(self) -> int:
        return sum(self.counts)

    def add(self, seconds: float) -> None:
        self.counts[bisect_left(self.bounds, seconds)] += 1
        self.seconds += seconds


def split_counts(counts: Sequence[int]) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Return the counts in the buckets of earlier releases, and those in the buckets above 20 s."""
    rest = counts[SHORT_BUCKETS:]
    return (*counts[:SHORT_BUCKETS], sum(rest)), tuple(rest[1:])


def join_counts(short: Sequence[int], long: Sequence[int]) -> list[int]:
    """Reverse `split_counts`. What an earlier release counted above 10 s is put below 20 s."""
    return [*short[:-1], max(short[-1] - sum(long), 0), *long]
