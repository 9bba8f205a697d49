"""The limiter adapts its idle threshold and its limit to statement latency, in virtual time."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.engine.limiter import (
    MAX_IDLE_SECONDS,
    MIN_IDLE_SECONDS,
    WINDOW_STATEMENTS,
    ConcurrencyLimiter,
)
from tests.support.virtual_time import virtual_clock
from tests.unit.coordinator.engine.limiter_slots import FOREVER, taken, work

pytestmark = virtual_clock

MS = 0.001


async def test_idle_threshold_follows_statement_latency() -> None:
    limiter = ConcurrencyLimiter(1, max_slots=1)
    assert limiter.idle_timeout == MIN_IDLE_SECONDS
    token = taken(limiter, "a")
    await work(token, 500, 20 * MS)
    assert limiter.idle_timeout == pytest.approx(80 * MS, rel=0.01)
    await work(token, 100, 60.0)
    assert limiter.idle_timeout == MAX_IDLE_SECONDS


class FakeCPUClock:
    """CPU time controlled by the test."""

    def __init__(self) -> None:
        self.seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


@pytest.mark.parametrize(
    ("latency", "most", "limit"),
    [(0.2 * MS, 1000, 8), (20 * MS, 1000, 400), (20 * MS, 30, 30), (20 * MS, 4, 4)],
)
async def test_limit_rises_with_database_latency(latency: float, most: int, limit: int) -> None:
    clock = FakeCPUClock()
    limiter = ConcurrencyLimiter(8, max_slots=most, cpu_clock=clock)
    token = taken(limiter, "a")
    await work(token, WINDOW_STATEMENTS - 1, latency)
    assert limiter.limit == min(8, most)
    clock.seconds += 0.1 * MS * WINDOW_STATEMENTS
    await work(token, 1, latency * 50)
    assert limiter.limit == pytest.approx(limit, abs=1)


async def test_windows_are_measured_independently() -> None:
    clock = FakeCPUClock()
    limiter = ConcurrencyLimiter(8, max_slots=1000, cpu_clock=clock)
    token = taken(limiter, "a")
    for latency, work_seconds, limit in (
        (20 * MS, 0.1 * MS, 400),
        (20 * MS, 0.5 * MS, 80),
        (50 * MS, 0.5 * MS, 200),
    ):
        clock.seconds += work_seconds * WINDOW_STATEMENTS
        await work(token, WINDOW_STATEMENTS, latency)
        assert limiter.limit == pytest.approx(limit, abs=1)


async def test_concurrent_statements_are_timed_together() -> None:
    clock = FakeCPUClock()
    limiter = ConcurrencyLimiter(8, max_slots=1000, cpu_clock=clock)
    token = taken(limiter, "a")
    clock.seconds += 0.1 * MS * WINDOW_STATEMENTS
    for _ in range(WINDOW_STATEMENTS):
        token.busy()
        token.busy()
        await asyncio.sleep(20 * MS)
        token.idle()
        await asyncio.sleep(0.1 * MS)
        token.idle()
    assert limiter.limit == pytest.approx(402, abs=1)


async def test_one_fast_statement_lowers_limit_again() -> None:
    clock = FakeCPUClock()
    limiter = ConcurrencyLimiter(8, max_slots=1000, cpu_clock=clock)
    token = taken(limiter, "a")
    clock.seconds += 0.1 * MS * WINDOW_STATEMENTS
    await work(token, WINDOW_STATEMENTS, 20 * MS)
    assert limiter.limit > 100
    await work(token, 1, 0.3 * MS)
    assert limiter.limit == 8


async def test_cpu_contention_does_not_raise_limit() -> None:
    """Tasks share the CPU, so statement latency grows with their number."""
    clock = FakeCPUClock()
    limiter = ConcurrencyLimiter(8, max_slots=1000, cpu_clock=clock)
    processor = asyncio.Lock()

    async def body(name: str) -> None:
        token = await limiter.acquire(name, FOREVER)
        for _ in range(1000):
            token.busy()
            async with processor:
                await asyncio.sleep(0.7 * MS)
                clock.seconds += 0.7 * MS
            token.idle()
        token.release()

    async with asyncio.TaskGroup() as group:
        for number in range(24):
            group.create_task(body(str(number)))
    assert limiter.limit == 8
