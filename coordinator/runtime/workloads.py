"""Name the kinds of work between which a process divides its capacity.

A *workload* is a saga function, a consumer group, a relay, or one of the application's own
transactional functions. The first three are *background* workloads, which name themselves here.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

MIN_DIVISIBLE_LIMIT = 4
"""A lower limit has no reserve, since one unit would be too large a part of it."""

background_workload: ContextVar[str] = ContextVar("syncpoint_workload", default="")


@contextmanager
def running_as(workload: str) -> Iterator[None]:
    """Attribute the transactions of the block, and of the tasks that it starts, to a workload."""
    previous = background_workload.get()
    background_workload.set(workload)
    try:
        yield
    finally:
        background_workload.set(previous)  # a token would fail if another context closes the block


def count_reserve(limit: int) -> int:
    """Return the part of a limit that is for workloads that would otherwise get nothing."""
    return max(limit // 10, 1) if limit >= MIN_DIVISIBLE_LIMIT else 0
