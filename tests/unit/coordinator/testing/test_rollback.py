"""Idempotency keys within `rolled_back` behave as in production, and are gone afterwards."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import AlreadyDecided, IdempotencyKeyConflict, TransactionError
from syncpoint.testing import rolled_back, rolled_back_blocking
from tests.support.coordinator.memory_shop import Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


def define_sale(shop, calls):
    @shop.coordinator.transactional(idempotency_key=lambda key, count: key, record_result=True)
    async def sell(key: str, count: int) -> int:
        calls.append(key)
        await asyncio.sleep(0)
        await shop.stock.put(key, count)
        return len(calls)

    return sell


async def test_rolled_back_remembers_keys_until_end_of_block():
    shop, calls = Shop(), []
    sell = define_sale(shop, calls)
    async with shop.coordinator:
        for first in (1, 3):
            async with rolled_back(shop.coordinator):
                assert await asyncio.gather(sell("a", 1), sell("a", 1)) == [first, first]
                assert await sell("b", 1) == first + 1
                with pytest.raises(IdempotencyKeyConflict):
                    await sell("a", 2)
                assert await sell("a", 1) == first
            assert shop.stock.committed == {}
        assert await sell("a", 2) == 5
        async with rolled_back(shop.coordinator):
            assert await sell("a", 2) == 5


def test_rolled_back_blocking_remembers_keys_until_end_of_block():
    shop = Shop()

    @shop.coordinator.transactional(idempotency_key=lambda key: key)
    def sell(key: str) -> None:
        shop.stock.blocking.put(key, 1)

    with shop.coordinator.blocking as blocking:
        for _ in range(2):
            with rolled_back_blocking(shop.coordinator):
                sell("a")
                with pytest.raises(AlreadyDecided):
                    sell("a")
                with blocking.transaction(key="b") as transaction:
                    transaction.contents.attach(b"receipt")
                with pytest.raises(AlreadyDecided) as raised, blocking.transaction(key="b"):
                    pass
                assert raised.value.attachment == b"receipt"
                with pytest.raises(TransactionError, match="of its own"), blocking.transaction():
                    sell("c")
    assert shop.stock.committed == {}


async def test_rolled_back_rejects_key_in_nested_transaction():
    shop = Shop()
    sell = define_sale(shop, [])
    async with shop.coordinator, rolled_back(shop.coordinator):
        with pytest.raises(TransactionError, match="needs a transaction of its own"):
            async with shop.coordinator.transaction():
                await sell("a", 1)


async def test_rolled_back_frees_key_of_failed_call():
    shop = Shop()
    async with shop.coordinator, rolled_back(shop.coordinator):
        for _ in range(2):
            with pytest.raises(LookupError):
                async with shop.coordinator.transaction(key="a"):
                    raise LookupError
