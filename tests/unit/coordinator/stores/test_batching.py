"""Reads that share a request."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.stores.batching import WAIT_ITERATIONS, ReadBatcher
from syncpoint.coordinator.stores.evaluation import KVSnapshot
from syncpoint.coordinator.stores.operations import Get, KeyValue
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

KEYS = [b"a", b"b", b"c", b"d"]


class SlowStore:
    """A request with `bad_key` raises `error`, or else takes ten seconds."""

    def __init__(self, bad_key=None, error=None):
        self.sizes = []
        self.bad_key = bad_key
        self.error = error
        self.batcher = ReadBatcher(self.perform, 3)

    async def perform(self, txn):
        self.sizes.append(len(txn.then))
        await asyncio.sleep(0.1)
        if any(get.key == self.bad_key for get in txn.then):
            if self.error:
                raise self.error
            await asyncio.sleep(10)
        return KVSnapshot({key: KeyValue(key, b"", 1, 1, 1) for key in KEYS}, {}).perform(txn, 0)

    async def read(self, key):
        return (await self.batcher.get(Get(key, keys_only=key == b"a"))).first.key


async def test_batcher_gives_each_caller_its_own_result():
    store = SlowStore()
    assert await asyncio.gather(*map(store.read, KEYS)) == KEYS
    assert sorted(store.sizes) == [1, 3]


async def test_batcher_neither_joins_nor_awaits_a_request_that_was_sent():
    store = SlowStore()
    async with asyncio.TaskGroup() as group:
        for count in (1, 2):
            group.create_task(store.read(b"a"))
            await asyncio.sleep(0.01)
            assert store.sizes == [1] * count


@pytest.mark.parametrize("error", [None, LogUnavailable("statement timeout")])
@pytest.mark.parametrize("bad_key", [b"a", b"b"])
async def test_batcher_serves_the_others_when_a_read_is_slow_or_fails(bad_key, error):
    store = SlowStore(bad_key, error)
    reads = {key: asyncio.create_task(store.read(key)) for key in KEYS[:3]}
    bad_read = reads.pop(bad_key)
    async with asyncio.timeout(1):
        assert await asyncio.gather(*reads.values()) == [*reads]
    assert await asyncio.gather(bad_read, return_exceptions=True) == [error or bad_key]


async def test_batcher_pauses_after_a_slow_request():
    store = SlowStore(b"a")
    for pause, sizes in (0, [2, 1, 1]), (0, [1, 1]), (60, [2, 1, 1]):
        await asyncio.sleep(pause)
        store.sizes.clear()
        await asyncio.gather(*map(store.read, KEYS[:2]))
        assert store.sizes == sizes


async def test_batcher_leaves_no_task_when_all_callers_are_cancelled():
    store = SlowStore(b"a")
    before = asyncio.all_tasks()
    reads = [asyncio.wait_for(store.read(key), 0.2) for key in KEYS[:2]]
    await asyncio.gather(*reads, return_exceptions=True)
    assert (store.sizes, asyncio.all_tasks()) == ([2], before)


@pytest.mark.parametrize("iterations", [1, 2 * WAIT_ITERATIONS])
@pytest.mark.parametrize("cancelled", [b"a", b"b"])
async def test_batcher_serves_the_others_when_a_caller_is_cancelled(cancelled, iterations):
    store = SlowStore()
    reads = {key: asyncio.create_task(store.read(key)) for key in KEYS[:3]}
    for _ in range(iterations):
        await asyncio.sleep(0)
    reads.pop(cancelled).cancel()
    assert await asyncio.gather(*reads.values()) == [*reads]
