"""Deadlocks between a thread and the event loop, and interrupted threads."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from syncpoint import ConfigurationError, Coordinator, OutcomeUnknown, Status
from syncpoint.coordinator.runtime import loop_thread
from syncpoint.coordinator.runtime.loop_thread import EventLoopBlocked, LoopThread, run_on_loop
from syncpoint.coordinator.transaction import scope
from syncpoint.coordinator.transaction import transaction as transactions
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import advance_clock, hold_clock_until, virtual_clock
from tests.support.waiting import PATIENCE, until

pytestmark = virtual_clock


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
def shop(stock: Memory) -> Coordinator:
    return Coordinator("memory:", cluster="shop", participants=[stock])


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop_thread, "_INITIAL_WAIT", 0.01)
    monkeypatch.setattr(scope, "GRACE_SECONDS", 0.05)
    monkeypatch.setattr(transactions, "GRACE_SECONDS", 0.05)


@pytest.mark.usefixtures("impatient")
async def test_call_from_thread_that_blocks_loop_raises_with_fix(
    shop: Coordinator, stock: Memory
) -> None:
    @shop.transactional(timeout=0.05)
    def write() -> None:
        stock.blocking.put("a", 1)

    async with shop:
        with ThreadPoolExecutor(1) as threads:
            error = threads.submit(write).exception(PATIENCE)
        assert isinstance(error, ConfigurationError)
        assert "await asyncio.to_thread(...)" in str(error)
        await asyncio.to_thread(shop.transactional(write))
    assert stock.committed == {"a": 1}


@pytest.mark.usefixtures("impatient")
async def test_commit_on_blocked_loop_has_unknown_outcome(shop: Coordinator, stock: Memory) -> None:
    written, go_on = threading.Event(), threading.Event()

    @shop.transactional(timeout=10)
    def write() -> None:
        stock.blocking.put("a", 1)
        written.set()
        go_on.wait()

    async with shop:
        with ThreadPoolExecutor(1) as threads:
            task = threads.submit(write)
            await hold_clock_until(written.is_set)
            advance_clock(10)
            go_on.set()
            error = task.exception(PATIENCE)
        assert isinstance(error, OutcomeUnknown) and "has been blocked" in str(error)
        await until(lambda: not shop._require_engine().drivers)
        assert await shop.abort(error.transaction_id) is Status.ABORTED
    assert stock.committed == {}


@pytest.mark.usefixtures("no_slow_transactions")
async def test_one_phase_commit_before_loop_blocks_is_not_recorded(shop, stock, monkeypatch):
    def run_and_lose_commit_result(*arguments):
        result = run_on_loop(*arguments)
        if stock.committed:
            raise EventLoopBlocked("the event loop has been blocked")
        return result

    @shop.transactional
    def write() -> None:
        stock.blocking.put("a", 1)

    monkeypatch.setattr(transactions, "run_on_loop", run_and_lose_commit_result)
    async with shop:
        with pytest.raises(OutcomeUnknown) as unknown:
            await asyncio.to_thread(write)
    assert not unknown.value.recorded
    assert "status" not in str(unknown.value)


@pytest.mark.usefixtures("impatient")
def test_abandoned_coroutine_cleans_up() -> None:
    there, go_on, cleaned = LoopThread("there"), threading.Event(), threading.Event()

    async def work() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            cleaned.set()

    there.loop.call_soon_threadsafe(go_on.wait)
    with pytest.raises(EventLoopBlocked):
        run_on_loop(there.loop, work(), 0.01)
    go_on.set()
    assert cleaned.wait(PATIENCE)
    there.stop()


@pytest.mark.usefixtures("impatient")
def test_slow_call_on_running_loop_is_awaited(monkeypatch: pytest.MonkeyPatch) -> None:
    there, calls = LoopThread("there"), []
    schedule = there.loop.call_soon_threadsafe

    def respond_in_time(callback: Callable[[], object]) -> None:
        responded = threading.Event()
        schedule(callback)
        schedule(responded.set)
        assert responded.wait(PATIENCE)
        calls.append(callback)

    async def work() -> str:
        await until(lambda: len(calls) > 3)
        return "done"

    with monkeypatch.context() as patch:
        patch.setattr(there.loop, "call_soon_threadsafe", respond_in_time)
        assert run_on_loop(there.loop, work(), 0.01) == "done"
    there.stop()


def test_id_in_keyboard_interrupt_leads_to_outcome(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with shop.blocking:
        with pytest.raises(KeyboardInterrupt) as raised, shop.blocking.transaction() as transaction:
            stock.blocking.put("a", 1)
            run = transaction.run

            def interrupted(coroutine: Coroutine[Any, Any, object]) -> None:
                run(coroutine)
                raise KeyboardInterrupt

            monkeypatch.setattr(transaction, "run", interrupted)
        (note,) = raised.value.__notes__
        assert note == f"transaction {transaction.id_in_logs}: committed"
        assert shop.blocking.status(transaction.id_in_logs) is Status.COMMITTED
