"""The test kit's faults and crashes, for each way in which a transaction can commit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress

import msgspec
import pytest

from syncpoint import Coordinator, GlobalTransaction, Outcome, OutcomeUnknown, TransactionAborted
from syncpoint.postgres import PostgreSQL
from syncpoint.testing import (
    FAST_SETTINGS,
    Fault,
    Memory,
    assert_atomic,
    crash_at,
    lose_response,
    rolled_back,
    unreachable,
    vote_no,
)
from tests.support.deadlines import expire
from tests.support.marks import long
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until

HOLDS_LOG, STOCK, ONE_PHASE = "holds the log", "holds the log and cannot prepare", "one phase"
SETTINGS = msgspec.structs.replace(
    FAST_SETTINGS,
    timeout=PATIENCE,
    max_timeout=PATIENCE,
    retention=100 * PATIENCE,
    heartbeat_interval=5 * PATIENCE,  # a heartbeat would publish the id, which rules out one phase
)


class SaleRunner:
    """A sale in `orders` and, unless it commits in one phase, in `stock`."""

    def __init__(self, log: str, url: str, *, is_alone: bool) -> None:
        self.url, self.is_alone = url, is_alone
        self.orders, self.stock = PostgreSQL("orders", url), Memory("stock")
        self.coordinator = Coordinator(
            log, cluster="shop", participants=[self.orders, self.stock], settings=SETTINGS
        )

    async def write(self, note: str = "a") -> None:
        connection = await self.orders.connection()
        await connection.execute("INSERT INTO entry (note) VALUES (%s)", (note,))
        if not self.is_alone:
            await self.stock.put(note, 1)

    async def sell(self, note: str = "a") -> None:
        async with self.coordinator.transaction():
            await self.write(note)

    async def sell_until_struck(self, fault: Fault) -> None:
        """Let the sale's deadline pass when the fault has made a call fail."""
        begun = []

        async def sell() -> None:
            async with self.coordinator.transaction() as transaction:
                await self.write()
                begun.append(transaction)

        task = asyncio.create_task(sell())
        await until(lambda: task.done() or (begun and fault.struck and has_failed(begun[0])))
        if not task.done():
            expire(begun[0])
        await task

    async def assert_sold(self, *notes: str) -> None:
        await assert_atomic(self.coordinator, within=PATIENCE)
        assert query(self.url, "SELECT note FROM entry ORDER BY note") == [(n,) for n in notes]
        assert sorted(self.stock.committed) == ([] if self.is_alone else list(notes))
        assert gids(self.url) == []


def has_failed(transaction: GlobalTransaction) -> bool:
    """Return True if the commit has met the fault, which the sweep may have met earlier."""
    driver = transaction.driver
    return bool(driver.log_error) or driver.outcome is Outcome.ABORTED


@pytest.fixture
async def shop(request: pytest.FixtureRequest, layout: str) -> AsyncIterator[SaleRunner]:
    url = request.getfixturevalue("stock_database" if layout == STOCK else "database")
    shop = SaleRunner(f"{url}?schema=layouts", url, is_alone=layout == ONE_PHASE)
    async with shop.coordinator:
        await shop.sell("0")  # so that the next commit can take the fast path
        yield shop
    query(url, "DROP SCHEMA layouts CASCADE")


@pytest.mark.parametrize("layout", [HOLDS_LOG, long(STOCK), long(ONE_PHASE)])
async def test_vote_no_aborts_the_given_number_of_times(shop: SaleRunner) -> None:
    with vote_no(shop.orders, "disk full", retryable=True, times=2) as fault:
        for _ in range(2):
            with pytest.raises(TransactionAborted, match="disk full") as raised:
                await shop.sell()
            assert raised.value.retryable
        await shop.sell("b")
    assert fault.struck == 2
    await shop.assert_sold("0", "b")


@pytest.mark.parametrize("layout", [HOLDS_LOG, long(STOCK), ONE_PHASE])
async def test_unreachable_database_commits_nothing_and_keeps_no_lock(shop: SaleRunner) -> None:
    error = OutcomeUnknown if shop.is_alone else TransactionAborted
    with unreachable(shop.orders) as fault, pytest.raises(error, match="cut by the test"):
        await shop.sell_until_struck(fault)
    await shop.assert_sold("0")
    await shop.sell()  # the same unique value
    await shop.assert_sold("0", "a")


@pytest.mark.parametrize("layout", [HOLDS_LOG, long(STOCK)])
async def test_unreachable_log_records_no_decision_through_its_database(shop: SaleRunner) -> None:
    with unreachable(shop.coordinator) as fault, pytest.raises(OutcomeUnknown):
        await shop.sell_until_struck(fault)
    await shop.assert_sold("0")


@pytest.mark.parametrize("layout", [HOLDS_LOG, long(STOCK)])
@pytest.mark.parametrize("verb", [long("prepare"), "commit", long("propose")])
async def test_lose_response_strikes_database_that_holds_log(shop: SaleRunner, verb: str) -> None:
    with (
        lose_response(shop.coordinator if verb == "propose" else shop.orders, verb),
        suppress(TransactionAborted),
    ):
        await shop.sell()
    await shop.assert_sold(*(["0"] if verb == "prepare" else ["0", "a"]))


@pytest.mark.parametrize("layout", [ONE_PHASE])
async def test_lose_response_of_one_phase_commit_is_not_logged_as_bug(
    shop: SaleRunner, caplog: pytest.LogCaptureFixture
) -> None:
    with lose_response(shop.orders, "commit_one_phase"), pytest.raises(OutcomeUnknown):
        await shop.sell()
    assert [record for record in caplog.records if record.levelname == "CRITICAL"] == []
    await shop.assert_sold("0", "a")


@pytest.mark.parametrize(
    ("layout", "point", "is_sold"),
    [
        long(ONE_PHASE, "one-phase:before", False),
        long(ONE_PHASE, "one-phase:after", True),
        long(STOCK, "prepare:after", False),
        long(STOCK, "decide:before", False),
        long(STOCK, "decide:after", True),
        long(STOCK, "commit:after", True),
    ],
)
async def test_crash_at_stops_commit_without_prepare(
    shop: SaleRunner, point: str, is_sold: bool
) -> None:
    async with crash_at(shop.coordinator, point):
        await shop.sell()
    await shop.assert_sold(*(["0", "a"] if is_sold else ["0"]))


@pytest.mark.parametrize("layout", [HOLDS_LOG, long(STOCK), long(ONE_PHASE)])
async def test_rolled_back_discards_work(shop: SaleRunner) -> None:
    async with rolled_back(shop.coordinator):
        await shop.sell()
    await shop.assert_sold("0")
