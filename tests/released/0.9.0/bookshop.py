"""A web service with an outbox, a consumer and sagas, in each revision that an upgrade deploys.

It uses LOG_URL, SHOP_URL and KAFKA_SERVERS. The names of its topics and group start with PREFIX.
REVISION selects the application's code:

- `original` is written for 0.9.0, and has its default settings and an unordered outbox.
- `parking` adds the saga options that the upgrade guide asks for before the upgrade.
- `using` also enqueues sagas on its own connection, which 0.9.0 cannot do.
- `rollback` also has the settings that the upgrade guide asks for before a return to 0.9.0.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import psycopg
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from syncpoint import Coordinator, Sagas, Settings, TransactionAborted, __version__
from syncpoint.kafka import ConsumedRecord, Kafka
from syncpoint.postgres import PostgreSQL

URL = os.environ["SHOP_URL"]
GROUP = os.environ["PREFIX"]
ORDERS = f"{GROUP}-orders"
RECEIPTS = f"{GROUP}-receipts"
REVISION = os.environ["REVISION"]

saga_options = {} if REVISION == "original" else {"undeclared_errors": "park", "exhausted": "park"}
kafka_options = {"ordered": True} if REVISION == "rollback" else {}
settings = {"own_tasks": True, "unenlisted_work": "refuse"} if REVISION == "rollback" else {}

shop = PostgreSQL("shop", URL)
events = Kafka("events", os.environ["KAFKA_SERVERS"], outbox=shop, **kafka_options)
coordinator = Coordinator(
    os.environ["LOG_URL"],
    cluster="bookshop",
    participants=[shop, events],
    settings=Settings(**settings),
)
sagas = Sagas(coordinator, service="bookshop", **saga_options)


class Declined(Exception):
    """The card was declined."""


class Withdrawn(Exception):
    """The customer withdrew the order, which aborts its transaction."""


async def store_effect(order: str, name: str) -> None:
    connection = await shop.connection()
    await connection.execute("INSERT INTO effect VALUES (%s, %s, %s)", (order, name, __version__))


@events.consumer(ORDERS, group=GROUP)
async def deliver(record: ConsumedRecord[bytes]) -> None:
    await store_effect(record.value.decode(), "delivered")
    await events.send(RECEIPTS, record.value, key=record.key)


@sagas.step(transactional=True)
async def reserve(order: str) -> None:
    await store_effect(order, "reserved")


@reserve.compensation
async def release(result: None, order: str) -> None:
    await store_effect(order, "released")


@sagas.step(transactional=True, pivot=True, errors=(Declined,))
async def charge(order: str, plan: str) -> None:
    await store_effect(order, "charged")
    if "declined" in plan:
        raise Declined(order)


@sagas.saga
async def fulfil(order: str, plan: str) -> None:
    await reserve(order)
    if "held" in plan:
        await sagas.event("approved", str)
    else:
        await asyncio.sleep(1)
    await charge(order, plan)


async def store_order(connection: psycopg.AsyncConnection, order: str, plan: str) -> None:
    await connection.execute("INSERT INTO orders VALUES (%s, %s, %s)", (order, plan, __version__))


async def place_in_global_transaction(order: str, plan: str) -> None:
    async with coordinator.transaction():
        await store_order(await shop.connection(), order, plan)
        await events.send(ORDERS, order, key=order)
        await fulfil.with_id(order).enqueue(order, plan)
        if "withdrawn" in plan:
            raise Withdrawn


async def place_in_local_transaction(order: str, plan: str) -> None:
    async with await psycopg.AsyncConnection.connect(URL) as connection:
        if REVISION == "using":
            plan = f"{plan} using"
            await fulfil.with_id(order).using(connection).enqueue(order, plan)
        await store_order(connection, order, plan)
        await events.send(ORDERS, order, key=order, connection=connection)
        if "withdrawn" in plan:
            raise Withdrawn


async def place_order(request: Request) -> Response:
    plan = request.query_params["plan"]
    place = place_in_local_transaction if "local" in plan else place_in_global_transaction
    try:
        await place(request.path_params["order"], plan)
    except Withdrawn:
        return Response(status_code=409)
    except TransactionAborted as error:
        if not error.retryable:
            raise
        return Response(status_code=503)
    return Response(status_code=201)


async def approve_order(request: Request) -> Response:
    await sagas.send(request.path_params["order"], "approved", "ada", key="approval")
    return Response(status_code=204)


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    async with coordinator:
        yield


routes = [
    Route("/orders/{order}", place_order, methods=["PUT"]),
    Route("/orders/{order}/approval", approve_order, methods=["PUT"]),
]
app = Starlette(routes=routes, lifespan=lifespan)
