"""Framework decorators and ours: either order works, or the error gives the right one."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from textwrap import indent
from typing import Any

import click
import pytest
from celery import Celery
from click.testing import CliRunner
from fastapi import APIRouter, FastAPI
from flask import Blueprint, Flask, request

from syncpoint import ConfigurationError, Coordinator, TransactionError
from syncpoint.coordinator import coordinator
from syncpoint.coordinator.log import open_log
from syncpoint.participants.memory import Memory
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
def stock() -> Memory:
    return Memory("stock")


@pytest.fixture
def shop(stock: Memory) -> Coordinator:
    return Coordinator("memory:", cluster="shop", participants=[stock])


class Task:
    """Task object such as task queue libraries create from a function."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self.fn = function

    def __call__(self, *values: Any) -> Any:
        return self.fn(*values)

    def send(self, *values: Any) -> None:
        """Send the task to a worker, which calls the function."""
        self(*values)


@pytest.mark.parametrize("register", [Flask("shop").post("/a"), FastAPI().post("/a"), Task])
def test_function_registered_without_transaction_reports_decorator_order(
    shop: Coordinator, stock: Memory, register: Callable[[Any], Any]
) -> None:
    def transfer() -> None:
        stock.blocking.put("a", 1)

    kept = register(transfer)  # which a request will call
    shop.transactional(kept)
    with shop.blocking, pytest.raises(TransactionError) as raised:
        kept()
    assert str(raised.value).endswith(
        "transfer() was called without its @coordinator.transactional. A decorator below that one, "
        "such as @app.post, has registered the function as it was: write "
        "@coordinator.transactional last, directly above `def transfer`"
    )


APPLICATIONS = {
    "FastAPI": FastAPI,
    "APIRouter": APIRouter,
    "Flask": partial(Flask, "shop"),
    "Blueprint": partial(Blueprint, "orders", "shop"),
}
MISORDERED = """
@{decorator}
@app.post("/a")
def transfer(): ...
"""


@pytest.mark.parametrize("create_app", APPLICATIONS.values(), ids=APPLICATIONS)
@pytest.mark.parametrize("decorator", ["shop.transactional", "shop.blocking.transactional()"])
@pytest.mark.parametrize("is_in_factory", [False, True])
def test_decorator_above_route_raises_at_definition(
    shop: Coordinator, create_app: Callable[[], Any], decorator: str, is_in_factory: bool
) -> None:
    program = "app = create_app()" + MISORDERED.format(decorator=decorator)
    if is_in_factory:
        program = f"def factory():\n{indent(program, '    ')}\nfactory()"
    with pytest.raises(ConfigurationError, match="directly above `def transfer`"):
        exec(program, {"shop": shop, "create_app": create_app, "request": request})


@pytest.mark.parametrize("create_app", APPLICATIONS.values(), ids=APPLICATIONS)
def test_decorator_accepts_routes_that_lose_no_transaction(
    shop: Coordinator, stock: Memory, create_app: Callable[[], Any]
) -> None:
    app = create_app()

    @app.post("/a")
    @shop.transactional
    def reserve() -> None:
        stock.blocking.put("a", 1)

    @shop.transactional(propagation="supports")
    @app.post("/b")
    def report() -> None: ...

    @app.post("/c")
    def restock() -> None:
        stock.blocking.put("c", 3)

    shop.transactional(wraps(restock)(lambda: None))
    with shop.blocking:
        reserve()
        shop.transactional(restock)()
    assert stock.committed == {"a": 1, "c": 3}


async def test_work_meant_to_run_outside_is_not_an_order_error(
    shop: Coordinator, stock: Memory
) -> None:
    @shop.transactional(propagation="not_supported")
    async def note() -> None:
        await stock.put("a", 1)

    async with shop:
        for call in (note, shop.transactional(note)):
            with pytest.raises(TransactionError, match="call it in a function decorated with"):
                await call()


def test_celery_task_and_click_command_keep_their_types(shop: Coordinator, stock: Memory) -> None:
    @shop.transactional(timeout=5)
    @Celery("shop", set_as_current=False).task(bind=True)
    def reserve(self: Any, amount: int) -> str:
        stock.blocking.put("reserved", amount)
        return str(self.name)

    @shop.transactional
    @click.command()
    @click.argument("amount", type=int)
    def sell(amount: int) -> None:
        stock.blocking.put("sold", amount)

    with shop.blocking:
        assert reserve.apply([3]).get().endswith("reserve") and callable(reserve.delay)
        reserve(4)
        assert CliRunner().invoke(sell, ["5"]).exit_code == 0
    assert stock.committed == {"reserved": 4, "sold": 5}


def test_dramatiq_actor_keeps_its_type(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Task, "__module__", "dramatiq.actor")

    @shop.transactional
    @Task
    def reserve(amount: int) -> None:
        stock.blocking.put("reserved", amount)

    with shop.blocking:
        reserve.send(3)
    assert stock.committed == {"reserved": 3}


async def test_mismatched_sync_and_async_blocks_and_arguments(shop: Coordinator) -> None:
    for block, message in (
        (shop, "write `async with coordinator:`, or `with coordinator.blocking:`"),
        (shop.transaction, "write `async with coordinator.transaction():`, or `with coord"),
    ):
        wrong: Any = block() if callable(block) else block
        async with shop:
            with pytest.raises(TransactionError, match=re.escape(message)), wrong:
                pass
    for block in (shop.blocking, shop.blocking.transaction()):
        wrong = block
        with pytest.raises(TransactionError, match=r"or `async with coordinator.* event loop"):
            async with wrong:
                pass
    with pytest.raises(ConfigurationError, match="write timeout=10"):
        shop.transactional(10)  # type: ignore[call-overload]


async def test_opening_per_call_raises_with_hint(shop: Coordinator) -> None:
    async def handle() -> None:
        async with shop:
            raise AssertionError

    async with shop:
        with pytest.raises(TransactionError, match=r"open already.* open it once, around"):
            await handle()
        with ThreadPoolExecutor(1) as threads:
            error = threads.submit(asyncio.run, handle()).exception()
    assert "write synchronous functions (`def`), which work in any thread" in str(error)


async def test_concurrent_open_succeeds_in_one_thread(
    shop: Coordinator, stock: Memory, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: list[BaseException | None] = []

    async def handle() -> None:
        async with shop:
            raise AssertionError

    def open_log_meanwhile(url: str) -> Any:
        if not errors:
            errors.append(None)
            with ThreadPoolExecutor(1) as threads:
                errors[0] = threads.submit(asyncio.run, handle()).exception()
        return open_log(url)

    monkeypatch.setattr(coordinator, "open_log", open_log_meanwhile)
    async with shop, shop.transaction():
        await stock.put("a", 1)
    assert "open already" in str(errors[0]) and stock.committed == {"a": 1}
