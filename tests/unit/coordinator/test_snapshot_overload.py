"""Snapshots keep succeeding while more are requested than the pool of readers can serve."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.testing import Memory
from tests.support.coordinator.offered_load import measure_success_rate
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

POOL_SIZE = 4
START_SECONDS = 0.1
CAPACITY = POOL_SIZE / (6 * START_SECONDS)
"""Per second. After each pause, the process rests five times as long."""


class PooledMemory(Memory):
    """Has a FIFO pool of readers, as a database has, and needs time to start a snapshot."""

    def __init__(self) -> None:
        super().__init__("stock")
        self.pool = asyncio.BoundedSemaphore(POOL_SIZE)
        self.open_readers = 0

    async def _open_reader(self, *, blocking):
        await self.pool.acquire()
        self.open_readers += 1
        reader = await super()._open_reader(blocking=blocking)
        start = reader.start

        async def start_slowly(commits):
            await asyncio.sleep(START_SECONDS)
            return await start(commits)

        async def close():
            self.open_readers -= 1
            self.pool.release()

        reader.start, reader.close = start_slowly, close
        return reader


@pytest.mark.parametrize("rate", [13, 67])
async def test_snapshots_succeed_near_capacity(rate):
    stock = PooledMemory()

    async def read(_):
        async with coordinator.snapshot(stock, timeout=3):
            await stock.get("sold")

    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        assert await measure_success_rate(read, rate, seconds=18) >= 0.8 * CAPACITY
    assert stock.open_readers == 0


async def test_cancellation_during_a_late_attempt_closes_the_readers():
    stock = PooledMemory()
    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        reading = asyncio.create_task(
            coordinator.snapshot(stock, timeout=START_SECONDS / 4).__aenter__()
        )
        await asyncio.sleep(START_SECONDS / 2)
        reading.cancel()
        with pytest.raises(asyncio.CancelledError):
            await reading
        assert stock.open_readers == 0
