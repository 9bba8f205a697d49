"""The stock service. It shares no code with the others, and also runs on 0.9.0."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from fastapi import FastAPI

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.http import TransactionMiddleware
from syncpoint.postgres import PostgreSQL

config = json.loads(os.environ["SERVICE_CONFIG"])
database = PostgreSQL("stock", config["database"], pool_size=config["pool_size"])
coordinator = Coordinator(
    config["log"], cluster="shop", participants=[database], settings=Settings(**config["settings"])
)
sagas = Sagas(coordinator, service="stock")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:
        yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=config["secret"])


@dataclass
class Item:
    order: str
    sku: str
    if config["has_new_fields"]:
        pieces: int = 1


@dataclass
class Reservation:
    order: str
    if config["has_new_fields"]:
        warehouse: str = "north"


@dataclass
class Delivery:
    id: str


class OutOfStock(Exception):
    def __init__(self, sku: str) -> None:
        super().__init__(sku)
        self.sku = sku


async def write_effect(work: str, name: str) -> None:
    connection = await database.connection()
    await connection.execute("INSERT INTO effect VALUES (%s, %s)", (work, name))


@app.post("/reservations")
@coordinator.transactional(propagation="mandatory")
async def create_reservation(item: Item) -> Reservation:
    await write_effect(item.order, "reserved")
    return Reservation(item.order)


@sagas.step(transactional=True, pivot=True, errors=(OutOfStock,))
async def take(item: Item) -> Reservation:
    reservation = await create_reservation(item)
    if item.sku == "piano":
        raise OutOfStock(item.sku)
    return reservation


@sagas.step(transactional=True, pivot=True)
async def put(work: str, effect: str) -> None:
    await write_effect(work, effect)


@sagas.saga
async def reserve(item: Item) -> Reservation:
    return await take(item)


@sagas.saga
async def release(reservation: Reservation) -> None:
    await put(reservation.order, "released")


@sagas.saga
async def shelve(delivery: Delivery) -> None:
    await put(delivery.id, "shelved")


@app.post("/deliveries")
async def accept_delivery(delivery: Delivery) -> None:
    await shelve.with_id(delivery.id).enqueue(delivery)
