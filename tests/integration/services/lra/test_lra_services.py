"""Python services in LRAs: FastAPI and Flask on real servers, with a database."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest
from fastapi import FastAPI, HTTPException
from flask import Flask, request

from syncpoint import ConfigurationError, Coordinator, SagaCompensated, Sagas, Unknown, lra
from syncpoint.lra import Action, LRAMiddleware, Participant, WSGILRAMiddleware
from tests.support.operations.lra.harness import LRATestClient, lra_coordinator
from tests.support.participants.http.services import serving, serving_wsgi
from tests.support.servers.postgres import query
from tests.support.waiting import until


class DeferredApp:
    """An application that is created once its address is known."""

    app: Any = None

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        await self.app(scope, receive, send)


class OrderAndStockServices:
    """The FastAPI service `orders` calls the Flask service `stock`, which writes to a database."""

    def __init__(self, coordinator: str, orders: str, stock: str, database: str) -> None:
        self.callbacks: list[str] = []
        self.database = database
        self.stock_url = stock
        self.orders = Participant("orders", coordinator=coordinator, url=orders)
        self.stock = Participant("stock", coordinator=coordinator, url=stock)
        self.orders.complete(self.confirm)
        self.orders.compensate(self.undo)
        self.orders.after(self.ended)
        self.stock.compensate(self.put_back)
        self.http = httpx.AsyncClient(transport=lra.Transport())
        self.fast = FastAPI()
        self.fast.add_middleware(LRAMiddleware, participants=[self.orders])
        self.fast.post("/orders")(self.orders.action(timeout=60)(self.order))
        self.fast.post("/inner")(self.orders.action(propagation="mandatory")(self.inner))
        self.flask = Flask("stock")
        self.flask.wsgi_app = WSGILRAMiddleware(  # type: ignore[method-assign]
            self.flask.wsgi_app, participants=[self.stock]
        )
        take = self.stock.action(propagation="mandatory")(self.take)
        self.flask.add_url_rule("/take", "take", take, methods=["POST"])

    async def order(self, count: int, status: int = 200) -> dict[str, str]:
        action = lra.current()
        assert action is not None
        taken = await self.http.post(f"{self.stock_url}/take", params={"count": count})
        taken.raise_for_status()
        if status != 200:
            raise HTTPException(status)
        return {"action": action.id}

    async def inner(self) -> str:
        raise AssertionError("it needs an action")

    async def confirm(self, action: Action) -> None:
        self.callbacks.append(f"complete {action.id}")

    async def undo(self, action: Action) -> None:
        self.callbacks.append(f"compensate {action.id}")

    async def ended(self, action: Action) -> None:
        self.callbacks.append(f"{action.status} {action.id}")

    def take(self) -> str:
        count = int(request.args["count"])
        with psycopg.connect(self.database) as conn, lra.barrier(conn):
            conn.execute("UPDATE stock SET count = count - %s", (count,))
            action = lra.current()
            conn.execute("INSERT INTO taken VALUES (%s, %s)", (action and action.id, count))
        return "taken"

    def put_back(self, action: Action) -> None:
        with psycopg.connect(self.database) as conn, lra.barrier(conn):
            taken = "SELECT sum(count) FROM taken WHERE action = %s"
            conn.execute(f"UPDATE stock SET count = count + ({taken})", (action.id,))

    @property
    def remaining(self) -> object:
        return query(self.database, "SELECT count FROM stock")[0][0]


@pytest.fixture
async def coordinator(tmp_path: Path) -> AsyncIterator[LRATestClient]:
    async with lra_coordinator(tmp_path) as client:
        yield client


@pytest.fixture
async def shop(coordinator: LRATestClient, database: str) -> AsyncIterator[OrderAndStockServices]:
    query(database, "DROP TABLE IF EXISTS stock, taken, syncpoint_lra")
    query(database, "CREATE TABLE stock AS SELECT 10 AS count")
    query(database, "CREATE TABLE taken (action text, count int)")
    for statement in lra.TABLE.split(";"):
        query(database, statement)
    fast, flask = DeferredApp(), Flask("not yet")
    async with AsyncExitStack() as stack:
        url = await stack.enter_async_context(serving(coordinator.app))
        orders = await stack.enter_async_context(serving(fast))
        stock = stack.enter_context(serving_wsgi(lambda *arguments: flask(*arguments)))
        shop = OrderAndStockServices(f"{url}/lra-coordinator", orders, stock, database)
        fast.app, flask = shop.fast, shop.flask
        async with shop.http:
            yield shop


async def post_order(shop: OrderAndStockServices, **query: object) -> httpx.Response:
    url = shop.orders._links.complete.partition("/.lra")[0]
    async with httpx.AsyncClient(timeout=60) as client:
        return await client.post(f"{url}/orders", params={key: str(v) for key, v in query.items()})


async def test_lra_services_complete_or_compensate_together(shop: OrderAndStockServices) -> None:
    done = await post_order(shop, count=3)
    action = done.json()["action"]
    assert shop.callbacks == [f"complete {action}", f"Closed {action}"] and shop.remaining == 7
    shop.callbacks.clear()
    assert (await post_order(shop, count=3, status=409)).status_code == 409
    assert [item.split()[0] for item in shop.callbacks] == ["compensate", "Cancelled"]
    assert shop.remaining == 7


async def test_compensation_runs_once_and_rejects_later_work(shop: OrderAndStockServices) -> None:
    def postpone(action: Action) -> None:
        raise OSError("the action stays cancelling")

    shop.orders.compensate(postpone)
    started = await shop.orders.begin(timeout=60)
    base = {"Long-Running-Action": started.id}
    async with httpx.AsyncClient(headers=base, timeout=60) as client:
        for count in (1, 3, 3):
            taken = await client.post(f"{shop.stock_url}/take", params={"count": count})
            assert taken.text == "taken"
        assert shop.remaining == 6
        assert await shop.orders.cancel(started.id) == "Cancelling"
        undone = [client.put(shop.stock._links.compensate) for _ in range(3)]
        statuses = {item.status_code for item in await asyncio.gather(*undone)}
        assert statuses <= {200, 202} and shop.remaining == 10
        assert (await client.put(shop.stock._links.compensate)).text == "Compensated"
    async with shop.stock.within(started):  # work that joined in time, and was then delayed
        with (
            pytest.raises(lra.ActionRefused, match="was compensated before") as late,
            psycopg.connect(shop.database) as conn,
            lra.barrier(conn),
        ):
            conn.execute("UPDATE stock SET count = 0")
    assert (late.value.status, shop.remaining) == (410, 10)


async def test_mandatory_endpoint_rejects_missing_or_ended_action(
    shop: OrderAndStockServices,
) -> None:
    url = shop.orders._links.complete.partition("/.lra")[0]
    started = await shop.orders.begin()
    assert await shop.orders.close(started.id) == await shop.orders.close(started.id) == "Closed"
    async with httpx.AsyncClient(timeout=60) as client:
        for endpoint in (f"{url}/inner", f"{shop.stock_url}/take?count=1"):
            alone = await client.post(endpoint)
            assert (alone.status_code, "the request has none" in alone.text) == (412, True)
            ended = await client.post(endpoint, headers={"Long-Running-Action": started.id})
            assert (ended.status_code, "not active any more" in ended.text) == (412, True)
    assert shop.remaining == 10


async def test_callback_is_retried_until_permanent_failure(
    shop: OrderAndStockServices, coordinator: LRATestClient
) -> None:
    errors: list[Exception] = [OSError("later"), lra.PermanentFailure("sold")]

    def undo(action: Action) -> None:
        raise errors.pop(0)

    shop.orders.compensate(undo)
    started = await shop.orders.begin()
    assert await shop.orders.cancel(started.id) == "Cancelling"
    await until(lambda: not errors)
    await until(lambda: not coordinator.keeper.drivers)
    assert await shop.orders.status(started.id) == "FailedToCancel"


async def test_saga_step_runs_lra(shop: OrderAndStockServices) -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.step
    async def take(count: int) -> str:
        action = await shop.orders.begin(timeout=60)
        async with shop.orders.within(action):
            (await shop.http.post(f"{shop.stock_url}/take?count={count}")).raise_for_status()
        return action.id

    @take.compensation
    async def put_back(action: str | Unknown, count: int) -> None:
        if isinstance(action, str):
            await shop.orders.cancel(action)

    @sagas.step(pivot=True, errors=(ValueError,))
    async def pay(count: int) -> None:
        if count > 3:
            raise ValueError(count)

    @sagas.step(retriable=True)
    async def confirm(action: str) -> None:
        await shop.orders.close(action)

    @sagas.saga
    async def order(count: int) -> None:
        action = await take(count)
        await pay(count)
        await confirm(action)

    async with coordinator:
        await order(3)
        assert [item.split()[0] for item in shop.callbacks] == ["complete", "Closed"]
        with pytest.raises(SagaCompensated):
            await order(4)
    assert [item.split()[0] for item in shop.callbacks[2:]] == ["compensate", "Cancelled"]
    assert shop.remaining == 7


async def test_cancelled_endpoint_cancels_action(shop: OrderAndStockServices) -> None:
    action_ids: list[str] = []

    @shop.orders.action
    async def wait() -> None:
        action = lra.current()
        assert action is not None
        action_ids.append(action.id)
        await asyncio.sleep(60)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(None) as limit:
            waiting = asyncio.ensure_future(wait())
            await until(lambda: action_ids)
            limit.reschedule(asyncio.get_running_loop().time())
            await waiting
    await until(lambda: shop.callbacks)
    assert shop.callbacks[0] == f"compensate {action_ids[0]}"


@pytest.mark.parametrize(
    ("options", "told"),
    [
        ({"name": "my orders"}, "use letters, digits"),
        ({"url": "orders:8000"}, "give the address of this service"),
        ({"coordinator": "localhost"}, "give its URL"),
    ],
)
def test_participant_rejects_invalid_options(options: dict[str, str], told: str) -> None:
    usual = {"name": "orders", "coordinator": "http://c/lra-coordinator", "url": "http://o"}
    with pytest.raises(ConfigurationError, match=told):
        Participant(**usual | options)
