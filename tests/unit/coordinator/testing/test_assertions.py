"""`assert_atomic` finds what participants with planted bugs leave behind, and names it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, suppress

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    HeuristicOutcome,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.model import FINISHED, Branch, BranchOutcome, Vote, Xid
from syncpoint.testing import FAST_SETTINGS, Memory, assert_atomic, unreachable, vote_no
from tests.support.coordinator.memory_shop import Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
def shop() -> Iterator[Shop]:
    shop = Shop()
    yield shop
    shop.coordinator.blocking.close()


class CommitsByItself(Memory):
    """A planted bug: it commits before the rollback arrives, as an operator might."""

    async def rollback(self, branch: Branch) -> BranchOutcome:
        if branch.id in self.store.prepared:
            await super().commit(branch)
        return await super().rollback(branch)


class LosesCommits(Memory):
    """A planted bug: it acknowledges a commit and drops it."""

    async def commit(self, branch: Branch) -> BranchOutcome:
        if self.store.prepared.pop(branch.id, None) is not None:
            return FINISHED
        return await super().commit(branch)


class ForgetsPrepared(Memory):
    """A planted bug: a prepared branch does not survive."""

    async def prepare(self, xid: Xid) -> Vote:
        vote = await super().prepare(xid)
        self.store.prepared.pop(xid.branch, None)
        return vote


class NeverEnds(Memory):
    """A planted bug: it says that a branch is rolled back, and leaves it prepared."""

    async def rollback(self, branch: Branch) -> BranchOutcome:
        return FINISHED


async def assert_violation_reported(broken: Memory, message: str, *, refused: bool = False) -> None:
    shop = Shop(broken)
    async with shop.coordinator as coordinator:
        with suppress(TransactionAborted, HeuristicOutcome), ExitStack() as faults:
            if refused:
                faults.enter_context(vote_no(shop.stock))
            await shop.sell()
        with pytest.raises(AssertionError) as raised:
            await assert_atomic(coordinator, within=0.2)
    assert message in str(raised.value)


async def test_assert_atomic_detects_heuristic_commit() -> None:
    await assert_violation_reported(
        CommitsByItself("ledger"), "of ledger: heuristic commit", refused=True
    )


async def test_assert_atomic_detects_lost_commit() -> None:
    await assert_violation_reported(
        LosesCommits("ledger"), "is committed, but ledger: heuristic rollback"
    )


async def test_assert_atomic_detects_lost_prepared_branch() -> None:
    await assert_violation_reported(ForgetsPrepared("ledger"), "of ledger: heuristic rollback")


async def test_assert_atomic_detects_branch_left_prepared() -> None:
    await assert_violation_reported(
        NeverEnds("ledger"), "is in doubt; prepared in: ledger", refused=True
    )


async def test_assert_atomic_reports_running_transaction(shop: Shop) -> None:
    proceed = asyncio.Event()

    async def sell_slowly() -> None:
        async with shop.coordinator.transaction():
            await shop.stock.put("sold", 1)
            await proceed.wait()

    async with shop.coordinator as coordinator, asyncio.TaskGroup() as tasks:
        tasks.create_task(sell_slowly())
        await until(lambda: coordinator._require_engine().drivers)
        with pytest.raises(AssertionError, match="still runs"):
            await assert_atomic(coordinator, within=0.05)
        proceed.set()


async def test_assert_atomic_reports_unreachable_participant(shop: Shop) -> None:
    async with shop.coordinator as coordinator:
        for target, message in (
            (shop.ledger, "ledger cannot be"),
            (coordinator, "does not answer"),
        ):
            with unreachable(target), pytest.raises(AssertionError, match=message):
                await assert_atomic(coordinator, within=0.05)


async def test_assert_atomic_reports_missing_participant(shop: Shop) -> None:
    async with shop.coordinator:
        await shop.sell()
    half = Coordinator(
        shop.coordinator.log_url,
        cluster="testing",
        participants=[shop.stock],
        settings=FAST_SETTINGS,
    )
    with pytest.raises(AssertionError, match="ledger: there is no such participant"):
        await assert_atomic(half)


async def test_assert_atomic_rejects_open_transaction_and_discarded_log() -> None:
    shop = Shop()
    async with shop.coordinator as coordinator, coordinator.transaction():
        with pytest.raises(TransactionError, match="inside a transaction"):
            await assert_atomic(coordinator)
    with pytest.raises(ConfigurationError, match="memory:NAME"):
        await assert_atomic(Coordinator("memory:", cluster="shop"))
