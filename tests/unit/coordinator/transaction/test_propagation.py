"""How transactional functions relate to the transaction that they are called in."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing

import pytest

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.memory import Memory
from tests.support.coordinator.log_records import recording
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


def inner(
    shop: Coordinator, stock: Memory, propagation: str, *, fails: bool = False
) -> Callable[[], Awaitable[object]]:
    @shop.transactional(propagation=propagation)
    async def write() -> object:
        transaction = current()
        if transaction is not None:
            await stock.put("inner", 1)
        if fails:
            raise LookupError("inner failed")
        return transaction

    return write


@pytest.mark.parametrize(
    ("propagation", "inside", "outside"),
    [
        ("required", "joins", "begins"),
        ("requires_new", "begins", "begins"),
        ("mandatory", "joins", "raises"),
        ("supports", "joins", "without"),
        ("not_supported", "without", "without"),
        ("never", "raises", "without"),
    ],
)
async def test_each_propagation_inside_and_outside_transaction(
    shop: Coordinator, stock: Memory, propagation: str, inside: str, outside: str
) -> None:
    write = inner(shop, stock, propagation)

    async def seen() -> str:
        outer = current()
        try:
            result = await write()
        except TransactionError as error:
            return "raises" if f"write() has the propagation '{propagation}'" in str(error) else ""
        assert current() is outer
        if result is None:
            return "without"
        return "joins" if result is outer else "begins"

    assert await seen() == outside
    async with shop.transaction():
        assert await seen() == inside


async def test_new_transaction_commits_although_outer_aborts(
    shop: Coordinator, stock: Memory
) -> None:
    write = inner(shop, stock, "requires_new")
    with pytest.raises(ZeroDivisionError):
        async with shop.transaction():
            await stock.put("outer", 1)
            await write()
            assert stock.committed == {"inner": 1}
            raise ZeroDivisionError
    assert stock.committed == {"inner": 1}


async def test_failed_new_transaction_does_not_affect_outer(
    shop: Coordinator, stock: Memory
) -> None:
    write = inner(shop, stock, "requires_new", fails=True)
    async with shop.transaction():
        await stock.put("outer", 1)
        with pytest.raises(LookupError):
            await write()
    assert stock.committed == {"outer": 1}


@pytest.mark.parametrize("propagation", ["required", "mandatory", "supports"])
async def test_swallowed_failure_of_joined_call_marks_outer_rollback_only(
    shop: Coordinator, stock: Memory, propagation: str
) -> None:
    write = inner(shop, stock, propagation, fails=True)
    with pytest.raises(TransactionAborted, match="inner failed") as raised:
        async with shop.transaction():
            with pytest.raises(LookupError):
                await write()
    assert isinstance(raised.value.__cause__, LookupError)
    assert stock.committed == {}


async def test_tasks_and_threads_inherit_transaction(shop: Coordinator, stock: Memory) -> None:
    async def put(key: str) -> None:
        await stock.put(key, current() is not None)

    async with shop.transaction() as transaction:
        await asyncio.gather(put("a"), put("b"))
        async with asyncio.TaskGroup() as group:
            group.create_task(put("c"))
        assert await asyncio.to_thread(current) is transaction
    assert stock.committed == {"a": True, "b": True, "c": True}


async def test_transaction_scope_allows_one_block_at_a_time(
    shop: Coordinator, stock: Memory
) -> None:
    block = shop.transaction()
    async with block:
        await stock.put("a", 1)
        with pytest.raises(TransactionError, match="call transaction"):
            await asyncio.create_task(block.__aenter__())
    assert stock.committed == {"a": 1}
    async with shop.transaction() as outer:
        async with block as joined:
            assert joined is outer
        await stock.put("b", 2)
    assert stock.committed == {"a": 1, "b": 2}


async def test_block_exited_in_another_task_commits(shop: Coordinator, stock: Memory) -> None:
    async def fixture() -> AsyncIterator[None]:
        async with shop.transaction():
            await stock.put("a", 1)
            yield

    halves = fixture()
    await asyncio.create_task(anext(halves))
    await asyncio.create_task(anext(halves, None))
    assert stock.committed == {"a": 1}


async def test_stray_task_cannot_join_or_replace_finishing_transaction(
    shop: Coordinator, stock: Memory
) -> None:
    write = inner(shop, stock, "required")
    go, left = asyncio.Event(), []

    async def stray() -> None:
        await go.wait()
        left.append(await write())

    async with shop.transaction() as transaction:
        task = asyncio.create_task(stray())
        await asyncio.sleep(0)
    go.set()
    await task
    assert left != [transaction], "it had ended, so that the task began one of its own"


async def test_unknown_propagation_and_block_without_transaction_are_rejected(
    shop: Coordinator,
) -> None:
    with pytest.raises(ConfigurationError, match=r"'maybe'.*requires_new"):
        shop.transactional(propagation="maybe")
    for kind in ("supports", "not_supported", "never"):
        with pytest.raises(ConfigurationError, match=kind):
            shop.transaction(propagation=kind)


async def test_two_coordinators_cannot_share_a_transaction(shop: Coordinator) -> None:
    other = Coordinator("memory:", cluster="other")
    async with other, shop.transaction():
        with pytest.raises(ConfigurationError, match="another coordinator"):
            async with other.transaction():
                pass
        async with other.transaction(propagation="requires_new") as transaction:
            assert current() is transaction


@pytest.mark.parametrize("works", [True, False])
async def test_generator_closed_inside_transaction_logs_rollback(
    shop: Coordinator, stock: Memory, works: bool
) -> None:
    async def orders() -> AsyncIterator[int]:
        async with shop.transaction():
            await stock.put("a", 1)
            yield 1

    with recording() as records:
        async with aclosing(orders()) as taken:
            async for _ in taken:
                if works:
                    await inner(shop, stock, "required")()
                break
    errors = [record for record in records.all if record.levelno >= logging.ERROR]
    assert [vars(record)["what"] for record in errors] == ["generator-closed"] * works
    assert stock.committed == {}
