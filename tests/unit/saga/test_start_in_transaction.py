"""A saga that is started inside a transaction begins if and only if the transaction commits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from itertools import count

import pytest

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.testing import FAST_SETTINGS, Memory, lose_response, vote_no
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

_numbers = count()


def make_start(saga: str = "order-42") -> SagaStart:
    """Return a start record with a new run id."""
    run = RunId(f"0199f3c2-7a10-7cc2-98a4-{next(_numbers):012x}")
    return SagaStart(saga, run, "place_order", b"arguments")


def get_journal(shop: Coordinator) -> Journal:
    return shop._require_engine().log


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
async def shop(stock: Memory) -> AsyncIterator[Coordinator]:
    other = Memory("ledger")
    async with Coordinator(
        "memory:", cluster="shop", participants=[stock, other], settings=FAST_SETTINGS
    ) as coordinator:
        yield coordinator


@pytest.mark.parametrize("writes", [0, 1])
async def test_saga_starts_on_commit(shop: Coordinator, stock: Memory, writes: int) -> None:
    """Both cases would otherwise commit in one phase or without a log record."""
    record = make_start()
    async with shop.transaction() as transaction:
        for number in range(writes):
            await stock.put("apples", number)
        assert transaction.contents.start_saga(record) is record
        assert await get_journal(shop).find_saga("order-42") is None
    assert await get_journal(shop).find_saga("order-42") == SagaRun(record)


async def test_saga_does_not_start_on_abort(shop: Coordinator, stock: Memory) -> None:
    with pytest.raises(LookupError):
        async with shop.transaction() as transaction:
            transaction.contents.start_saga(make_start())
            raise LookupError
    with pytest.raises(TransactionAborted), vote_no(stock):
        async with shop.transaction() as transaction:
            await stock.put("apples", 1)
            transaction.contents.start_saga(make_start())
    assert await get_journal(shop).find_saga("order-42") is None


async def test_first_start_with_an_id_wins(shop: Coordinator) -> None:
    first, second, other = make_start(), make_start(), make_start("order-43")
    async with shop.transaction() as transaction:
        assert [transaction.contents.start_saga(record) for record in (first, second, other)] == [
            first,
            first,
            other,
        ]
    page = await get_journal(shop).sagas(None, 10)
    assert page.runs == (SagaRun(first), SagaRun(other))


async def test_id_taken_concurrently_aborts_transaction(shop: Coordinator, stock: Memory) -> None:
    with pytest.raises(TransactionAborted, match="saga id 'order-42' is held by") as caught:
        async with shop.transaction() as transaction:
            await stock.put("apples", 1)
            transaction.contents.start_saga(make_start())
            await get_journal(shop).start_saga(make_start())
    assert caught.value.retryable, "it will find the saga, and start none"
    assert stock.committed == {}


async def test_proposal_is_retried_after_lost_response(shop: Coordinator, stock: Memory) -> None:
    record = make_start()
    with lose_response(shop, "propose"):
        async with shop.transaction() as transaction:
            await stock.put("apples", 1)
            transaction.contents.start_saga(record)
    assert stock.committed == {"apples": 1}
    assert await get_journal(shop).find_saga("order-42") == SagaRun(record)


async def test_finished_transaction_cannot_start_saga(shop: Coordinator) -> None:
    async with shop.transaction() as transaction:
        pass
    with pytest.raises(TransactionError, match="is over: it can start no saga"):
        transaction.contents.start_saga(make_start())


async def test_sync_transaction_starts_saga(shop: Coordinator) -> None:
    record = make_start()

    def work() -> None:
        with shop.blocking.transaction() as transaction:
            transaction.contents.start_saga(record)

    await asyncio.to_thread(work)
    assert await get_journal(shop).find_saga("order-42") == SagaRun(record)
