"""Asynchronous methods that synchronous code calls without `.blocking`."""

from __future__ import annotations

import asyncio
import inspect
from functools import partial

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, TransactionError

coordinator = Coordinator("memory:", cluster="shop")
sagas = Sagas(coordinator, service="shop")


@sagas.saga
async def approve() -> str:
    return await sagas.event("approved", str)


@pytest.mark.parametrize(
    ("call", "fix"),
    [
        (partial(sagas.send, "order-1", "approved", "ada"), "sagas.blocking.send("),
        (lambda: sagas.enqueue("approve"), "sagas.blocking.enqueue("),
        (lambda: sagas.handle("order-1").cancel("late"), "sagas.blocking.handle(id).cancel("),
        (lambda: sagas.handle("order-1").send("approved"), "sagas.blocking.handle(id).send("),
        (approve, "sagas.blocking.enqueue('approve'"),
        (approve.enqueue, "sagas.blocking.enqueue('approve'"),
        (approve.with_id("order-1").start, "sagas.blocking.enqueue('approve'"),
        (partial(coordinator.abort, "id"), "coordinator.blocking.abort("),
        (coordinator.recover, "coordinator.blocking.recover("),
    ],
)
def test_discarded_call_raises_with_blocking_form(call, fix: str) -> None:
    with pytest.raises(ConfigurationError, match="would never run") as raised:
        call()
    assert fix in str(raised.value)


def test_lock_in_plain_with_names_blocking_form() -> None:
    fix = r"with coordinator\.blocking\.lock\("
    with pytest.raises(TransactionError, match=fix), coordinator.lock("stock"):
        pass


def test_call_can_be_handed_to_a_loop() -> None:
    with asyncio.Runner() as runner:
        runner.run(coordinator.open())
        try:
            saga = runner.run(approve.with_id("order-1").start())
            sending = sagas.handle("order-1").send("approved", "ada")
            runner.run(sending)
            assert runner.run(saga.result()) == "ada"
        finally:
            runner.run(coordinator.close())


def test_calls_can_be_collected_with_map() -> None:
    in_list = []
    in_set = set()
    in_list.extend(map(sagas.enqueue, ["approve"]))
    in_set.update(map(coordinator.abort, ["id"]))
    for coroutine in (*in_list, *in_set):
        assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CREATED
        coroutine.close()
    with pytest.raises(ConfigurationError, match="would never run"):
        sagas.enqueue("approve", {}.update())


def test_checked_methods_are_coroutine_functions() -> None:
    assert inspect.iscoroutinefunction(coordinator.recover)
    assert inspect.iscoroutinefunction(sagas.handle("order-1").cancel)
