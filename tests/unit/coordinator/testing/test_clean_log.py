"""`clean_log` and its fixture isolate the tests of an application with a global coordinator."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from syncpoint import AlreadyDecided, ConfigurationError, Coordinator
from syncpoint.testing import assert_atomic, clean_log, crash_at
from tests.support.coordinator.memory_shop import Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def use_key(coordinator: Coordinator, key: str) -> None:
    async with coordinator.transaction(key=key):
        pass


@pytest.mark.parametrize("log", ["memory:configured", "sqlite:///{}/log.db"])
async def test_clean_log_leaves_configured_log_unchanged(log: str, tmp_path: Path) -> None:
    async with Coordinator(log.format(tmp_path), cluster="shop") as coordinator:
        await use_key(coordinator, "real")
        async with clean_log(coordinator):
            await use_key(coordinator, "real")
            await use_key(coordinator, "test")
        await use_key(coordinator, "test")
        with pytest.raises(AlreadyDecided):
            await use_key(coordinator, "real")
    assert coordinator._extensions == []


async def test_clean_log_is_shared_by_coordinators_of_one_log() -> None:
    first, second, other = (Coordinator(f"memory:{name}", cluster="shop") for name in "aab")
    with clean_log(first, second, other):
        async with first, second, other:
            await use_key(first, "key")
            await use_key(other, "key")
            with pytest.raises(AlreadyDecided):
                await use_key(second, "key")


@pytest.mark.parametrize(("point", "is_sold"), [("decide:before", False), ("decide:after", True)])
def test_clean_log_completes_branches_of_crashed_test(point: str, is_sold: bool) -> None:
    shop = Shop()
    with clean_log(shop.coordinator):
        with crash_at(shop.coordinator, point):
            shop.sell_blocking()
        assert shop.stock.store.prepared
    assert not shop.stock.store.prepared and not shop.ledger.store.prepared
    assert shop.sold is is_sold
    with clean_log(shop.coordinator):
        shop.sell_blocking()
    assert shop.coordinator.is_closed


def test_clean_log_recovers_from_ended_event_loop() -> None:
    shop = Shop()
    with clean_log(shop.coordinator):
        asyncio.run(shop.coordinator.open())
    assert shop.coordinator.is_closed
    asyncio.run(assert_atomic(shop.coordinator))


async def test_clean_log_rejects_misuse() -> None:
    shop = Shop()
    url = shop.coordinator.log_url
    with pytest.raises(ConfigurationError, match="got Shop: give the application's Coordinator"):
        clean_log(shop)
    with pytest.raises(ConfigurationError, match="max_attempts is 0"):
        clean_log(shop.coordinator, max_attempts=0).__enter__()
    async with shop.coordinator:
        with pytest.raises(ConfigurationError, match="use `async with`"):
            clean_log(shop.coordinator).__enter__()
    with pytest.raises(LookupError) as raised, clean_log(shop.coordinator):
        await shop.coordinator.open()
        raise LookupError("the test's own failure")
    assert "still open on this event loop" in raised.value.__notes__[0]
    await shop.coordinator.close()
    assert shop.coordinator.log_url == url
