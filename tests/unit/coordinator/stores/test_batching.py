"""Reads that share a request."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.batching import WAIT_ITERATIONS, ReadBatcher
from syncpoint.coordinator.stores.operations import Get, KeyValue
from syncpoint.coordinator.stores.snapshot import KVSnapshot
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

KEYS = [b"a", b"b", b"c", b"d"]


class SlowStore:
    def __init__(self, error=None):
        self.sizes = []
        self.error = error
        self.batcher = ReadBatcher(self.perform, 3)

    async def perform(self, txn):
        self.sizes.append(len(txn.then))
        await asyncio.sleep(10)
        if self.error:
            raise self.error
        return KVSnapshot({key: KeyValue(key, b"", 1, 1, 1) for key in KEYS}, {}).perform(txn, 0)

    async def read(self, key):
        return (await self.batcher.get(Get(key, keys_only=key == b"a"))).first.key


async def test_batcher_gives_each_caller_its_own_result():
    store = SlowStore()
    assert await asyncio.gather(*map(store.read, KEYS)) == KEYS
    assert store.sizes == [3, 1]


async def test_batcher_neither_joins_nor_awaits_a_request_that_was_sent():
    store = SlowStore()
    async with asyncio.TaskGroup() as group:
        for count in (1, 2):
            group.create_task(store.read(b"a"))
            await asyncio.sleep(1)
            assert store.sizes == [1] * count


async def test_batcher_fails_all_callers_together():
    store = SlowStore(LogUnavailable("down"))
    errors = await asyncio.gather(*map(store.read, KEYS[:3]), return_exceptions=True)
    assert (errors, store.sizes) == ([store.error] * 3, [3])


@pytest.mark.parametrize("iterations", [1, 2 * WAIT_ITERATIONS])
@pytest.mark.parametrize("cancelled", [b"a", b"b"])
async def test_batcher_serves_the_others_when_a_caller_is_cancelled(cancelled, iterations):
    store = SlowStore()
    reads = {key: asyncio.create_task(store.read(key)) for key in KEYS[:3]}
    for _ in range(iterations):
        await asyncio.sleep(0)
    reads.pop(cancelled).cancel()
    assert await asyncio.gather(*reads.values()) == [*reads]
