"""The synchronous API: transaction rules in threads, and mistakes specific to threads."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from syncpoint import (
    AlreadyDecided,
    ConfigurationError,
    Coordinator,
    Status,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.memory import Memory
from tests.support.deadlines import expire
from tests.support.uvloop_reruns import on_uvloop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until_blocking

pytestmark = virtual_clock


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
def shop(stock: Memory) -> Iterator[Coordinator]:
    coordinator = Coordinator("memory:", cluster="shop", participants=[stock])
    yield coordinator
    coordinator.blocking.close()


def test_first_use_opens_coordinator_and_sync_function_commits(
    shop: Coordinator, stock: Memory
) -> None:
    @shop.transactional(timeout=5)
    def transfer(amount: int) -> int:
        stock.blocking.put("a", -amount)
        stock.blocking.put("b", amount)
        assert stock.committed == {}
        return amount

    assert transfer(3) == 3
    assert stock.committed == {"a": -3, "b": 3}
    assert shop.blocking.status(ended_id(shop)) is Status.COMMITTED


def ended_id(shop: Coordinator) -> str:
    with shop.blocking.transaction() as transaction:
        return transaction.id


def test_exception_aborts_and_propagates_unchanged(shop: Coordinator, stock: Memory) -> None:
    error = LookupError("mine")
    with pytest.raises(LookupError) as raised, shop.blocking.transaction():
        stock.blocking.put("a", 1)
        raise error
    assert raised.value is error
    assert stock.committed == {}


def test_nested_call_joins_and_marks_rollback_only(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional
    def inner() -> None:
        stock.blocking.put("inner", 1)
        raise LookupError("inner failed")

    with (
        pytest.raises(TransactionAborted, match="inner failed"),
        shop.blocking.transaction() as outer,
    ):
        assert current() is outer
        with pytest.raises(LookupError):
            inner()
    assert stock.committed == {}
    with shop.blocking.transaction():
        stock.blocking.put("outer", 1)
        with shop.blocking.transaction(propagation="requires_new"):
            stock.blocking.put("new", 1)
        assert stock.committed == {"new": 1}
    assert stock.committed == {"new": 1, "outer": 1}


def test_threads_run_separate_transactions(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional
    def write(number: int) -> None:
        stock.blocking.put(f"key {number}", number)

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(write, range(40)))
    assert len(stock.committed) == 40


def test_thread_with_callers_context_joins(shop: Coordinator, stock: Memory) -> None:
    with shop.blocking.transaction():
        context = contextvars.copy_context()
        thread = threading.Thread(target=context.run, args=(stock.blocking.put, "a", 1))
        thread.start()
        thread.join()
        assert stock.committed == {}
    assert stock.committed == {"a": 1}


def test_deadline_aborts_blocked_body(shop: Coordinator, stock: Memory) -> None:
    late = shop.blocking.transaction(timeout=60)
    with pytest.raises(TransactionAborted, match=r"deadline of 60 s") as raised, late as running:
        stock.blocking.put("a", 1)
        expire(running)
        until_blocking(lambda: running.is_expired)
    assert raised.value.retryable
    assert stock.committed == {}


@pytest.mark.parametrize("way_out", [KeyboardInterrupt, SystemExit])
def test_keyboard_interrupt_after_deadline_is_not_retried(
    shop: Coordinator, way_out: type[BaseException]
) -> None:
    runs = []

    @shop.transactional(attempts=3)
    def hang() -> None:
        runs.append(running := current())
        expire(running)
        until_blocking(lambda: running.is_expired)
        raise way_out

    with pytest.raises(way_out):
        hang()
    assert len(runs) == 1


def test_block_exited_in_another_context_commits(shop: Coordinator, stock: Memory) -> None:
    block = shop.blocking.transaction()

    def begin() -> None:
        block.__enter__()
        stock.blocking.put("a", 1)

    # FastAPI runs each half of a generator dependency in a separate thread context.
    contextvars.copy_context().run(begin)
    contextvars.copy_context().run(block.__exit__, None, None, None)
    assert stock.committed == {"a": 1}


def test_idempotency_key_commits_once(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional(idempotency_key=lambda order: order, record_result=True)
    def place(order: str) -> int:
        stock.blocking.put(order, 1)
        return len(stock.committed)

    assert place("a") == place("a") == 0
    with pytest.raises(AlreadyDecided), shop.blocking.transaction(key="a"):
        pass


def test_hooks_run_in_body_thread(shop: Coordinator) -> None:
    ran: list[object] = []
    with shop.blocking.transaction() as transaction:
        transaction.before_commit(lambda: ran.append(threading.get_ident()))
        transaction.after_end(lambda outcome: ran.append(str(outcome)))
    assert ran == [threading.get_ident(), "committed"]


# Mixing the synchronous and asynchronous APIs.


@on_uvloop
async def test_open_coordinator_loop_serves_threads(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional
    def write() -> None:
        stock.blocking.put("a", 1)

    async with shop:
        await asyncio.to_thread(write)
        assert shop.loop is asyncio.get_running_loop()
    assert stock.committed == {"a": 1}


@on_uvloop
async def test_sync_api_on_running_loop_raises_immediately(
    shop: Coordinator, stock: Memory
) -> None:
    async with shop:
        for call in (
            lambda: shop.blocking.transaction().__enter__(),
            lambda: shop.blocking.status("0199c82c-be12-7003-8000-000000000003"),
            shop.blocking.open,
            shop.blocking.close,
            lambda: stock.blocking.put("a", 1),
        ):
            with pytest.raises(ConfigurationError, match="event loop"):
                call()


@on_uvloop
async def test_sync_api_inside_async_transaction_raises(shop: Coordinator, stock: Memory) -> None:
    def begin() -> None:
        with shop.blocking.transaction():
            pytest.fail("it began")

    async with shop, shop.transaction():
        for call in (begin, lambda: stock.blocking.put("a", 1)):
            with pytest.raises(TransactionError, match="asynchronous"):
                await asyncio.to_thread(call)
        assert await asyncio.to_thread(shop.transactional(propagation="not_supported")(lambda: 7))


def test_async_api_inside_sync_transaction_raises(shop: Coordinator, stock: Memory) -> None:
    async def begin() -> None:
        async with shop.transaction():
            pytest.fail("it began")

    with shop.blocking.transaction():
        for call in (begin, lambda: stock.put("a", 1)):
            with pytest.raises(TransactionError, match="synchronous"):
                asyncio.run(call())


def test_sync_decorator_rejects_coroutine_function(shop: Coordinator) -> None:
    async def write() -> None: ...

    with pytest.raises(ConfigurationError, match="coroutine function"):
        shop.blocking.transactional(write)
    with pytest.raises(ConfigurationError, match="coroutine function"):
        shop.blocking.transactional(timeout=10)(write)
    with pytest.raises(ConfigurationError, match=r"write is a coroutine function"):
        shop.blocking.transactional(functools.partial(write))


# Opening and closing.


def test_async_open_after_sync_open_explains_how_to_close(
    shop: Coordinator,
) -> None:
    async def use() -> None:
        async with shop.transaction():
            pass

    async def open_and_use() -> None:
        async with shop:
            await use()

    shop.blocking.open()
    for call in (open_and_use, use):
        with pytest.raises(TransactionError, match=r"call coordinator\.blocking\.close\(\)"):
            asyncio.run(call())
    shop.blocking.close()
    asyncio.run(open_and_use())


def test_closed_coordinator_raises_and_can_be_reopened(shop: Coordinator, stock: Memory) -> None:
    with shop.blocking:
        pass
    shop.blocking.close()
    with pytest.raises(TransactionError, match="closed"), shop.blocking.transaction():
        pass
    with shop.blocking, shop.blocking.transaction():
        stock.blocking.put("a", 1)
    assert stock.committed == {"a": 1}


def test_failed_open_reaches_every_caller_and_leaks_no_thread(stock: Memory) -> None:
    before = threading.active_count()
    shop = Coordinator("sqlite:////nowhere/at/all.db", cluster="shop", participants=[stock])
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="nowhere"), shop.blocking.transaction():
            pass
    until_blocking(lambda: threading.active_count() <= before)  # executor threads are not joined


def test_concurrent_threads_open_coordinator_once(shop: Coordinator, stock: Memory) -> None:
    barrier = threading.Barrier(6)

    def write(number: int) -> None:
        barrier.wait()
        with shop.blocking.transaction():
            stock.blocking.put(str(number), 1)

    with ThreadPoolExecutor(6) as threads:
        list(threads.map(write, range(6)))
    assert len(stock.committed) == 6
