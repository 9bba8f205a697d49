"""The cause reported for a missed deadline when no server can explain it."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from syncpoint import Coordinator, Outcome, TransactionAborted, TransactionId
from syncpoint.coordinator.runtime import loop_thread
from syncpoint.coordinator.runtime.scheduling import get_deadline_timer
from syncpoint.coordinator.transaction import transaction as transactions
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.memory import Memory
from tests.support.deadlines import expire
from tests.support.virtual_time import advance_clock, hold_clock_until, virtual_clock
from tests.support.waiting import PATIENCE, until_blocking

pytestmark = virtual_clock

HERE = re.escape(str(Path(__file__)))


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
def shop(stock: Memory) -> Coordinator:
    return Coordinator("memory:", cluster="shop", participants=[stock])


async def test_blocked_loop_reports_source_line(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_thread, "POLL_INTERVAL", 0.01)

    def fetch_exchange_rate() -> None:
        advance_clock(1)
        while not loop_thread.get_blocking_location(
            loop, 0.0
        ):  # `until` would be the reported line
            time.sleep(0.001)

    @shop.transactional(timeout=0.05)
    async def write() -> None:
        await stock.put("a", 1)
        fetch_exchange_rate()

    loop = asyncio.get_running_loop()
    async with shop:
        with pytest.raises(TransactionAborted) as raised:
            await write()
    assert re.fullmatch(
        r"the deadline of 0\.05 s passed: the event loop was blocked in fetch_exchange_rate\(\) at "
        rf"{HERE}:\d+, for at least \d\.\d s\. Call what blocks it with `await asyncio\.to_thr.*",
        str(raised.value),
    )
    assert stock.committed == {}


async def test_blocked_loop_reports_source_line_to_sync_caller(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop_thread, "POLL_INTERVAL", 0.01)
    monkeypatch.setattr(transactions, "GRACE_SECONDS", PATIENCE)
    began = threading.Event()

    def fetch_exchange_rate() -> None:
        advance_clock(1)
        while not loop_thread.get_blocking_location(loop, 0.0):
            time.sleep(0.001)

    @shop.transactional(timeout=0.5)
    def write() -> None:
        began.set()
        stock.blocking.put("a", 1)

    loop = asyncio.get_running_loop()
    async with shop:
        writing = asyncio.create_task(asyncio.to_thread(write))
        await hold_clock_until(began.is_set)
        fetch_exchange_rate()
        with pytest.raises(TransactionAborted, match=r"was blocked in fetch_exchange_rate\(\) at "):
            await writing


async def test_body_awaiting_other_work_reports_source_line(
    shop: Coordinator, stock: Memory
) -> None:
    @shop.transactional(timeout=0.05)
    async def write() -> None:
        await stock.put("a", 1)
        await asyncio.Event().wait()

    async with shop:
        with pytest.raises(TransactionAborted) as raised:
            await write()
    expected = rf"the deadline of 0\.05 s passed: .*its time ran out in write\(\) at {HERE}:\d+"
    assert re.fullmatch(expected, str(raised.value))


def test_busy_thread_reports_source_line(shop: Coordinator) -> None:
    """Also if it returns without an error long after the deadline."""
    running = []

    @shop.transactional
    def write() -> None:
        running.append(current())
        while not running[0].has_ended:  # `until_blocking` would be the reported line
            time.sleep(0.001)  # timing: polls for the condition

    with ThreadPoolExecutor(1) as threads, shop.blocking:
        threads.submit(lambda: expire(until_blocking(lambda: running)[0]))
        with pytest.raises(TransactionAborted) as raised:
            write()
    assert re.search(rf"its time ran out in write\(\) at {HERE}:\d+", str(raised.value))


class NeverVotes(Memory):
    """Participant that never votes."""

    async def prepare(self, xid: object) -> object:
        return await asyncio.Event().wait()

    def prepare_at_once(self, xid: object) -> None:
        """Decline the fast path, so that `prepare` is used."""


class ReportsWaits(NeverVotes):
    async def waits_of(self, transaction: TransactionId, seconds: float) -> Sequence[str]:
        return ["stock waited for a delivery"]


@pytest.mark.parametrize(
    ("kind", "said"),
    [(NeverVotes, "stock had not answered"), (ReportsWaits, "stock waited for a delivery")],
)
async def test_participant_that_has_not_voted_is_reported(
    kind: type[Memory], said: str, stock: Memory
) -> None:
    slow, other = kind("stock"), Memory("orders")
    async with Coordinator("memory:", cluster="shop", participants=[slow, other]) as shop:
        with pytest.raises(TransactionAborted) as raised:
            async with shop.transaction(timeout=0.1):
                await slow.put("a", 1)
                await other.put("a", 1)
    assert said in str(raised.value)


async def test_last_moment_vote_counts(stock: Memory) -> None:
    """The transaction may still commit while participants are queried about their waits."""
    voted = asyncio.Event()

    class LateVoter(ReportsWaits):
        async def prepare(self, xid: object) -> object:
            await voted.wait()
            return await Memory.prepare(self, xid)  # type: ignore[arg-type]

        async def waits_of(self, transaction: TransactionId, seconds: float) -> Sequence[str]:
            voted.set()
            while driver.outcome is not Outcome.COMMITTED:
                await asyncio.sleep(0)
            return ["stock waited"]

    slow, other = LateVoter("stock"), Memory("orders")
    shop = Coordinator("memory:", cluster="shop", participants=[slow, other])
    async with shop, shop.transaction(timeout=0.1) as transaction:
        driver = transaction
        await slow.put("a", 1)
        await other.put("a", 1)
    assert slow.committed == other.committed == {"a": 1}


@pytest.mark.parametrize("has_later_deadline", [False, True])
async def test_sleeping_watchdog_wakes_for_a_new_deadline(monkeypatch, has_later_deadline) -> None:
    monkeypatch.setattr(loop_thread, "POLL_INTERVAL", 0.01)
    loop = asyncio.get_running_loop()
    timer = get_deadline_timer(loop)
    if has_later_deadline:
        timer.set("later", loop.time() + 3600, list)
    watchdog = loop_thread.LoopWatchdog()
    try:
        until_blocking(lambda: watchdog._wakes_at == timer.overdue_at)
        timer.set("soon", loop.time(), list)
        advance_clock(1)
        until_blocking(lambda: loop_thread.get_blocking_location(loop, 0.0))
    finally:
        watchdog.stop()
