"""Benchmark parts as sequences of steps, for one progress bar and for stopping at any step."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol, TypeVar

import msgspec

from syncpoint._bench.stats import BenchResult

_T = TypeVar("_T")


LogFactory = Callable[[], str]
"""Returns the URL of a new decision log."""


class BenchStep(msgspec.Struct, frozen=True):
    """A few seconds of work, usually one measurement."""

    label: str
    run: Callable[[], None]


class BenchPart(Protocol):
    """A group of cases that are compared with each other."""

    def steps(self) -> Iterator[BenchStep]:
        """Yield the steps to run, in order."""

    def results(self) -> list[BenchResult]:
        """Return the results so far."""


def rotate(items: Sequence[_T], count: int) -> list[_T]:
    """Rotate `items` left by `count`, so that the effects of ordering fall evenly on all cases."""
    offset = count % len(items) if items else 0
    return [*items[offset:], *items[:offset]]
