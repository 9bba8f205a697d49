"""The order service. It shares no code with the others, and calls them by HTTP and by sagas."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

import httpx
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import PlainTextResponse

from syncpoint import Coordinator, Sagas, Settings, TransactionError, Unknown
from syncpoint.http import Services
from syncpoint.postgres import PostgreSQL

config = json.loads(os.environ["SERVICE_CONFIG"])
database = PostgreSQL("db", config["database"], pool_size=config["pool_size"])
urls = config["urls"]
services = Services("services", [urls["stock"], urls["payments"]], secret=config["secret"])
coordinator = Coordinator(
    config["log"],
    cluster="shop",
    participants=[database, services],
    settings=Settings(**config["settings"]),
)
sagas = Sagas(coordinator, service="orders")
http = httpx.AsyncClient(transport=services.transport(), timeout=10, trust_env=False)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator, http:
        yield


app = FastAPI(lifespan=lifespan)


@dataclass
class Order:
    """An order. A voucher needs no stock, and a sample no card."""

    id: str
    sku: str = ""
    card: str = ""


@dataclass
class Line:
    order: str
    sku: str
    if config["has_new_fields"]:
        wrapping: str = "paper"


@dataclass
class Hold:
    order: str
    if config["has_new_fields"]:
        days: int = 7


class OutOfStock(Exception):
    sku: str


class Declined(Exception):
    reason: str


async def write_effect(work: str, name: str) -> None:
    connection = await database.connection()
    await connection.execute("INSERT INTO effect VALUES (%s, %s)", (work, name))


@app.exception_handler(TransactionError)
@app.exception_handler(httpx.HTTPError)
async def report_failure(request: Request, error: Exception) -> PlainTextResponse:
    return PlainTextResponse(repr(error), 503)


@app.post("/orders")
@coordinator.transactional(attempts=3, idempotency_key=lambda order: order.id, record_result=True)
async def place_order(order: Order) -> None:
    await write_effect(order.id, "confirmed")
    if order.sku:
        line = Line(order.id, order.sku)
        response = await http.post(f"{urls['stock']}/reservations", json=vars(line))
        response.raise_for_status()
    if order.card:
        payment = {"order": order.id, "card": order.card}
        response = await http.post(f"{urls['payments']}/payments", json=payment)
        if response.status_code == httpx.codes.PAYMENT_REQUIRED:
            raise HTTPException(response.status_code)
        response.raise_for_status()


@sagas.remote("stock", errors=(OutOfStock,))
async def reserve(item: Line) -> Hold: ...


@sagas.remote("stock")
async def release(reservation: Hold) -> None: ...


@reserve.compensation
async def undo_reservation(hold: Hold, item: Line) -> None:
    await release(hold)


@sagas.remote("payments", errors=(Declined,), pivot=True)
async def charge(order: str, card: str) -> None: ...


@sagas.step(transactional=True)
async def open_order(order: str) -> None:
    await write_effect(order, "opened")


@open_order.compensation
async def cancel_order(result: None, order: str) -> None:
    await write_effect(order, "cancelled")


@sagas.step(transactional=True, harmless=True)
async def note_refusal(order: str, reason: str) -> None:
    await write_effect(order, reason)


@sagas.step(transactional=True, retriable=True)
async def confirm_order(order: str) -> None:
    await write_effect(order, "confirmed")


@sagas.saga
async def fulfil(order: Order) -> None:
    await open_order(order.id)
    try:
        if order.sku:
            await reserve(Line(order.id, order.sku))
        await charge(order.id, order.card)
    except OutOfStock as refusal:
        await note_refusal(order.id, f"no {refusal.sku}")
        raise
    except Declined as refusal:
        await note_refusal(order.id, refusal.reason)
        raise
    await confirm_order(order.id)


@app.post("/sagas")
async def accept_order(order: Order) -> None:
    await fulfil.with_id(order.id).enqueue(order)


class Withdrawn(Exception):
    pass


def by_order(order: str, *_: object, **__: object) -> str:
    return order


if config["has_refund_reason"]:

    @sagas.remote("payments", idempotency_key=by_order)
    async def refund(order: str, at: datetime, reason: str) -> None: ...

    @sagas.remote("payments", idempotency_key=by_order)
    async def waive_fee(order: str, at: datetime, reason: str) -> None: ...

else:

    @sagas.remote("payments", idempotency_key=by_order)
    async def refund(order: str, at: datetime) -> None: ...

    @sagas.remote("payments")
    async def waive_fee(order: str, at: datetime) -> None: ...


@sagas.step(timeout=3, attempts=8, backoff=0.05)
async def take_deposit(order: str) -> datetime:
    return datetime.now(UTC)


@take_deposit.compensation
async def return_deposit(paid_at: datetime | Unknown, order: str) -> None:
    assert isinstance(paid_at, datetime)
    now = datetime.now(UTC)
    if config["has_refund_reason"]:
        calls = [await each.start(order, now, "withdrawn") for each in (refund, waive_fee)]
    else:  # without a key, only equal arguments find the first call
        calls = [await refund.start(order, now), await waive_fee.start(order, paid_at)]
    await note_attempt(order)
    for call in calls:
        await call.result()


@coordinator.transactional
async def note_attempt(order: str) -> None:
    """Show the run that an attempt has made its calls."""
    connection = await database.connection()
    await connection.execute("INSERT INTO receipt VALUES (%s)", (order,))


@sagas.saga(errors=(Withdrawn,))
async def withdraw(order: str) -> None:
    await open_order(order)
    await take_deposit(order)
    raise Withdrawn


@app.post("/withdrawals")
async def accept_withdrawal(order: Order) -> None:
    await withdraw.with_id(order.id).enqueue(order.id)
