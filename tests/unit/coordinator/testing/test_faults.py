"""Fault injection and `rolled_back` in `syncpoint.testing`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, suppress
from typing import cast

import pytest

from syncpoint import ConfigurationError, OutcomeUnknown, Status, TransactionAborted
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome
from syncpoint.coordinator.participant import Participant
from syncpoint.testing import (
    Fault,
    Memory,
    MemoryStore,
    assert_atomic,
    assert_atomic_blocking,
    lose_response,
    rolled_back,
    rolled_back_blocking,
    unreachable,
    vote_no,
)
from syncpoint.testing import coordinator as make_coordinator
from tests.support.coordinator.memory_shop import Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    yield shop
    shop.coordinator.blocking.close()


# Fault injection.


@pytest.mark.parametrize(
    ("verb", "sold"), [("prepare", False), ("commit", True), ("propose", True), ("finish", True)]
)
async def test_lose_response_preserves_atomicity(shop: Shop, verb: str, sold: bool) -> None:
    async with shop.coordinator:
        target = shop.coordinator if verb in ("propose", "finish") else shop.ledger
        with lose_response(target, verb) as fault:
            with suppress(TransactionAborted):
                await shop.sell()
            await assert_atomic(shop.coordinator)
        assert (fault.struck, shop.sold) == (1, sold)
        await shop.sell()
    assert shop.sold


async def test_lose_response_on_rollback_is_retried(shop: Shop) -> None:
    async with shop.coordinator:
        with (
            vote_no(shop.stock),
            lose_response(shop.ledger, "rollback", times=3) as fault,
            pytest.raises(TransactionAborted, match="refused by the test"),
        ):
            await shop.sell()
        assert fault.struck == 3
        await assert_atomic(shop.coordinator)
    assert not shop.sold


async def test_lose_response_on_one_phase_commit_gives_unknown_outcome(shop: Shop) -> None:
    async with shop.coordinator:
        with lose_response(shop.stock, "commit_one_phase"), pytest.raises(OutcomeUnknown):
            async with shop.coordinator.transaction():
                await shop.stock.put("sold", 1)
    assert shop.stock.committed == {"sold": 1}


async def test_vote_no_aborts_transaction_with_reason(shop: Shop) -> None:
    async with shop.coordinator:
        with vote_no(shop.ledger, "the disk is full", retryable=True):
            with pytest.raises(TransactionAborted, match="the disk is full") as raised:
                await shop.sell()
            await shop.sell()  # only the first time
        assert raised.value.retryable
        with vote_no(shop.stock, "no more"), pytest.raises(TransactionAborted, match="no more"):
            async with shop.coordinator.transaction():
                await shop.stock.put("one phase", 1)
        await assert_atomic(shop.coordinator)
    assert shop.sold


async def test_unreachable_participant_aborts_and_is_recovered(shop: Shop) -> None:
    async with shop.coordinator:
        with unreachable(shop.ledger) as fault, pytest.raises(TransactionAborted):
            await shop.sell(timeout=0.1)
        assert fault.struck > 1
        await assert_atomic(shop.coordinator)
    assert not shop.sold


async def test_unreachable_log_gives_unknown_outcome_until_recovery(
    shop: Shop,
) -> None:
    async with shop.coordinator as coordinator:
        with unreachable(coordinator), pytest.raises(OutcomeUnknown) as raised:
            await shop.sell(timeout=0.1)
        await assert_atomic(coordinator)
        status = await coordinator.status(raised.value.transaction_id)
    assert shop.sold is (status is Status.COMMITTED)


def test_faults_work_with_sync_api(shop: Shop) -> None:
    with lose_response(shop.ledger, "commit") as fault:
        shop.sell_blocking()
    assert (fault.struck, shop.sold) == (1, True)
    with lose_response(shop.coordinator, "propose") as fault:
        shop.sell_blocking()
    assert fault.struck == 1
    assert_atomic_blocking(shop.coordinator)


async def test_fault_restores_participant(shop: Shop) -> None:
    before = dict(vars(shop.ledger))
    async with shop.coordinator:
        with (
            lose_response(shop.ledger, "commit"),
            lose_response(shop.ledger, "commit", times=2) as two,
        ):
            await shop.sell()
        assert two.struck == 2
    assert vars(shop.ledger).keys() == before.keys()


@pytest.mark.parametrize(
    "switch",
    [lambda shop: lose_response(shop.ledger, "commit"), lambda shop: vote_no(shop.ledger)],
)
async def test_fault_that_never_triggers_fails_test(
    shop: Shop, switch: Callable[[Shop], AbstractContextManager[Fault]]
) -> None:
    async with shop.coordinator:
        with pytest.raises(AssertionError, match="nothing was tested"), switch(shop):
            pass
        with pytest.raises(LookupError), switch(shop):
            raise LookupError("the test's own reason to fail is not hidden")


async def test_fault_on_unknown_method_is_rejected(shop: Shop) -> None:
    for method in ("ask", "put", "comit"):
        with pytest.raises(ConfigurationError, match=method), lose_response(shop.ledger, method):
            pass
    async with shop.coordinator as coordinator:
        with (
            pytest.raises(ConfigurationError, match="name_attempt"),
            lose_response(coordinator, "prepare"),
        ):
            pass
        with pytest.raises(ConfigurationError, match="takes a participant"):
            vote_no(coordinator).__enter__()  # type: ignore[arg-type]


class Slotted:
    """A participant whose methods cannot be patched."""

    __slots__ = ()
    name = "slotted"

    async def commit(self, branch: Branch) -> BranchOutcome:
        return FINISHED


def test_fault_on_slotted_participant_is_rejected() -> None:
    slotted = cast(Participant, Slotted())
    with pytest.raises(ConfigurationError, match="__slots__"), lose_response(slotted, "commit"):
        pass


# Rollback.


async def test_rolled_back_discards_joined_work(shop: Shop) -> None:
    async with shop.coordinator:
        async with rolled_back(shop.coordinator) as transaction:
            await shop.sell()
            assert await shop.stock.get("sold") == 1
            async with shop.coordinator.transaction(propagation="requires_new"):
                await shop.ledger.put("kept", 1)
        assert str(transaction.outcome) == "aborted"
        await assert_atomic(shop.coordinator)
    assert shop.stock.committed == {}
    assert shop.ledger.committed == {"kept": 1}


async def test_rolled_back_propagates_exceptions(shop: Shop) -> None:
    error = AssertionError("mine")
    async with shop.coordinator:
        with pytest.raises(AssertionError) as raised:
            async with rolled_back(shop.coordinator):
                await shop.sell()
                raise error
        assert raised.value is error
        async with rolled_back(shop.coordinator):
            with pytest.raises(LookupError):
                async with shop.coordinator.transaction():
                    raise LookupError("a joined function may fail in a test")
        with pytest.raises(TransactionAborted, match="deadline"):
            async with rolled_back(shop.coordinator, timeout=0.05):
                await asyncio.sleep(60)
    assert not shop.sold


def test_rolled_back_blocking_is_thread_local(shop: Shop) -> None:
    with rolled_back_blocking(shop.coordinator):
        shop.sell_blocking()
        with ThreadPoolExecutor(1) as threads:  # another thread, another transaction
            assert threads.submit(lambda: dict(shop.stock.committed)).result() == {}
    assert not shop.sold
    shop.sell_blocking()
    assert shop.sold
    assert_atomic_blocking(shop.coordinator)


async def test_memory_store_is_shared_between_participants() -> None:
    store = MemoryStore()
    first, second = Memory("stock", store), Memory("stock", store)
    async with make_coordinator(first) as coordinator, coordinator.transaction():
        await first.put("a", 1)
    assert second.committed == {"a": 1}
