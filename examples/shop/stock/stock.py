"""Stock service: FastAPI, plain psycopg and, optionally, Kafka. `uvicorn stock:app`"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse

from syncpoint import Coordinator, Sagas
from syncpoint.http import TransactionMiddleware
from syncpoint.kafka import Kafka, Relay
from syncpoint.postgres import PostgreSQL

stock = PostgreSQL("stock", os.environ["DATABASE_URL"])
servers = os.environ.get("KAFKA_SERVERS")
events = Kafka("events", servers, outbox=stock) if servers else None
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[stock] if events is None else [stock, events],
)
sagas = Sagas(coordinator, service="stock")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator, asyncio.TaskGroup() as tasks:
        relay = None if events is None else tasks.create_task(Relay(coordinator, events).run())
        yield
        if relay is not None:
            relay.cancel()


app = FastAPI(lifespan=lifespan)
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=os.environ["SHOP_SECRET"])


@dataclass
class Order:
    id: str
    item: str


@dataclass
class Reservation:
    id: str
    pieces_left: int


class OutOfStock(Exception):
    """No piece of the item is left."""


async def insert_reservation(order_id: str, item: str) -> Reservation:
    conn = await stock.connection()
    cursor = await conn.execute(
        "UPDATE item SET pieces = pieces - 1 WHERE id = %s AND pieces > 0 RETURNING pieces", (item,)
    )
    row = await cursor.fetchone()
    if row is None:
        raise OutOfStock(f"no {item} is left")
    await conn.execute("INSERT INTO reservation VALUES (%s, %s)", (order_id, item))
    if events is not None:
        await events.send("reservations", key=order_id.encode(), value=item.encode())
    return Reservation(order_id, pieces_left=row[0])


# For a caller's transaction.


@app.post("/reservations")
@coordinator.transactional(propagation="mandatory")  # nothing is reserved without an order
async def post_reservation(order: Order) -> Reservation:
    return await insert_reservation(order.id, order.item)


@app.exception_handler(OutOfStock)
async def handle_refusal(request: Request, error: OutOfStock) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 422)


# For a caller's saga.


@sagas.step(transactional=True, pivot=True, errors=(OutOfStock,))
async def take(order_id: str, item: str) -> Reservation:
    return await insert_reservation(order_id, item)


@sagas.saga
async def reserve(order_id: str, item: str) -> Reservation:
    return await take(order_id, item)


@sagas.step(transactional=True, pivot=True)
async def put_back(reservation_id: str) -> None:
    conn = await stock.connection()
    await conn.execute(
        "WITH released AS (DELETE FROM reservation WHERE id = %s RETURNING item) "
        "UPDATE item SET pieces = pieces + 1 FROM released WHERE id = released.item",
        (reservation_id,),
    )
    if events is not None:
        await events.send("reservations", key=reservation_id.encode(), value=None)  # a tombstone


@sagas.saga
async def release(reservation_id: str) -> None:
    await put_back(reservation_id)
