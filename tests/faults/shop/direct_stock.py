"""The service `stock` without its outbox, so that a Kafka transaction is a branch of each call."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import stock
from fastapi import FastAPI

from syncpoint import Coordinator
from syncpoint.http import TransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL

# The example's functions use these globals.
stock.stock = PostgreSQL("stock", os.environ["DATABASE_URL"])
stock.events = Kafka("events", os.environ["KAFKA_SERVERS"], mode="prepared")
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[stock.stock, stock.events]
)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:
        yield


app = FastAPI(lifespan=lifespan, exception_handlers={stock.OutOfStock: stock.handle_refusal})
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=os.environ["SHOP_SECRET"])


@app.post("/reservations")
@coordinator.transactional(propagation="mandatory")
async def post_reservation(order: stock.Order) -> stock.Reservation:
    return await stock.insert_reservation(order.id, order.item)
