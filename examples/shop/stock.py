"""Stock service: FastAPI, plain psycopg and, optionally, a Kafka topic. `uvicorn stock:app`"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI

from syncpoint import Coordinator
from syncpoint.http import TransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

stock = PostgreSQL("stock", os.environ["STOCK_URL"])
events = Kafka("events", os.environ["KAFKA_SERVERS"]) if "KAFKA_SERVERS" in os.environ else None
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[stock] if events is None else [stock, events],
)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:
        yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=os.environ["SHOP_SECRET"])


@dataclass
class Order:
    id: str
    item: str


@app.post("/reservations")
@coordinator.transactional(propagation="mandatory")  # nothing is reserved without an order
async def reserve(order: Order) -> dict[str, str]:
    conn = await stock.connection()
    await conn.execute("UPDATE item SET pieces = pieces - 1 WHERE id = %s", (order.item,))
    await conn.execute("INSERT INTO reservation VALUES (%s, %s)", (order.id, order.item))
    if events is not None:
        await events.send("reservations", value=order.id.encode(), key=order.item.encode())
    return {"reserved": order.item}
