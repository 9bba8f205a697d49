"""A branch such as Kafka's commits after the databases, but does not wait for them indefinitely."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.engine.commit_order import MAX_DEFER_SECONDS
from syncpoint.testing import Memory, crash_at
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

LOG = "memory:commit-order"


class Store(Memory):
    """A store whose commit takes `seconds` of virtual time."""

    def __init__(self, name, seconds=0.0, *, commits_last=False):
        super().__init__(name)
        self._commits_last = commits_last
        self.seconds = seconds
        self.is_down = False
        self.asked_at = []

    async def commit(self, branch):
        self.asked_at.append(asyncio.get_running_loop().time())
        if self.is_down:
            raise ConnectionError("down")
        await asyncio.sleep(self.seconds)
        return await super().commit(branch)


class Shop:
    def __init__(self):
        self.events = Store("events", commits_last=True)
        self.stock = Store("stock", 0.5)
        self.ledger = Store("ledger", 1)
        self.stores = [self.events, self.stock, self.ledger]
        self.coordinator = Coordinator(LOG, cluster="shop", participants=self.stores)

    async def sell(self):
        async with self.coordinator.transaction(timeout=60):
            await write(self.stores)

    def assert_events_waited(self, seconds):
        (asked_at,) = self.events.asked_at
        assert asked_at - self.stock.asked_at[0] == pytest.approx(seconds, abs=0.1)
        assert self.events.committed


async def write(stores):
    for store in stores:
        await store.put("sold", 1)


@pytest.mark.parametrize(("seconds", "waited"), [(1, 1), (20, MAX_DEFER_SECONDS)])
async def test_kafka_waits_for_slowest_database_within_bound(seconds, waited):
    shop = Shop()
    shop.ledger.seconds = seconds
    async with shop.coordinator:
        await shop.sell()
        await asyncio.sleep(2 * MAX_DEFER_SECONDS)
    shop.assert_events_waited(waited)


async def test_kafka_does_not_wait_for_read_only_branch():
    shop = Shop()
    async with shop.coordinator, shop.coordinator.transaction():
        await write([shop.events, shop.stock])
        await shop.ledger.get("sold")
    shop.assert_events_waited(shop.stock.seconds)


@pytest.mark.parametrize(("is_down", "waited"), [(False, 1), (True, 0.5)])
async def test_recovery_commits_kafka_after_one_attempt_at_each_database(is_down, waited):
    shop = Shop()
    async with shop.coordinator, crash_at(shop.coordinator, "commit:before"):
        await shop.sell()
    await asyncio.sleep(2 * MAX_DEFER_SECONDS)
    assert not shop.events.asked_at, "the crashed driver has sent its deferred commit"
    shop.ledger.is_down = is_down
    async with shop.coordinator:
        await asyncio.sleep(120)
    shop.assert_events_waited(waited)
