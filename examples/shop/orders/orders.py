"""Order service: FastAPI and SQLAlchemy. `uvicorn orders:app`

An order is recorded here, charged by `payments` and reserved by `stock`. `POST /orders` does that
in one transaction, and `POST /checkouts` in a saga. See docs/guides/separate-services.md.
"""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict

import httpx
from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import PositiveInt
from pydantic.dataclasses import dataclass
from sqlalchemy import make_url
from sqlalchemy.exc import IntegrityError, OperationalError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import (
    Coordinator,
    LogUnavailable,
    NoSuchSaga,
    OutcomeUnknown,
    Overloaded,
    SagaCompensated,
    Sagas,
    TransactionError,
)
from syncpoint.http import Services
from syncpoint.postgres import PostgreSQL

PAYMENTS = os.environ["PAYMENTS"]
STOCK = os.environ["STOCK"]

url = make_url(os.environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")
engine = create_async_engine(url)

orders = PostgreSQL("orders", engine, auto_enlist="strict")
services = Services("services", [PAYMENTS, STOCK], secret=os.environ["SHOP_SECRET"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[orders, services]
)
http = httpx.AsyncClient(transport=services.transport(), timeout=10)
sagas = Sagas(coordinator, service="orders")


class Base(DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "placed"
    id: Mapped[str] = mapped_column(primary_key=True)
    customer: Mapped[str]
    item: Mapped[str]
    price: Mapped[int]


@dataclass
class Order:
    id: str
    customer: str
    item: str
    price: PositiveInt


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with http, coordinator:
        yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


async def insert_order(order: Order) -> None:
    async with AsyncSession(engine) as session, session.begin():
        session.add(Entry(**asdict(order)))


# An order as one transaction.


@app.post("/orders")
@coordinator.transactional(
    timeout=5, idempotency_key=lambda order: f"orders:place:{order.id}", record_result=True
)
async def post_order(order: Order) -> dict[str, str]:
    await place(order)
    return {"order": order.id}


async def place(order: Order) -> None:
    await insert_order(order)
    for service in (f"{PAYMENTS}/payments", f"{STOCK}/reservations"):
        response = await http.post(service, json=asdict(order))
        if response.status_code == 422:  # declined, or out of stock
            raise HTTPException(409, response.json()["detail"])
        response.raise_for_status()  # any exception rolls all three back


# An order as a saga.


@dataclass
class Reservation:
    id: str


class OutOfStock(Exception):
    """Stock has reserved nothing."""


class Declined(Exception):
    """Payments has charged nothing."""


@sagas.remote("stock", errors=(OutOfStock,))
async def reserve(order_id: str, item: str) -> Reservation: ...


@sagas.remote("stock", idempotency_key=lambda reservation_id, *_, **__: reservation_id)
async def release(reservation_id: str) -> None: ...


@sagas.remote("payments", errors=(Declined,), pivot=True)
async def charge(order_id: str, customer: str, price: int) -> None: ...


@reserve.compensation
async def undo_reserve(reservation: Reservation, order_id: str, item: str) -> None:
    await release(reservation.id)


@sagas.step(transactional=True, retriable=True)
async def confirm(order: Order) -> None:
    await insert_order(order)


@sagas.saga(timeout=3600)
async def checkout(order: Order) -> None:
    sagas.progress("waiting for stock")
    await reserve(order.id, order.item)
    sagas.progress("waiting for payment")
    await charge(order.id, order.customer, order.price)
    await confirm(order)
    sagas.progress("placed")


@app.post("/checkouts", status_code=202)
async def post_checkout(order: Order) -> dict[str, str]:
    await checkout.with_id(order.id).enqueue(order)
    return {"order": order.id}


@app.get("/checkouts/{order_id}")
async def get_checkout(order_id: str) -> dict[str, str | None]:
    saga = sagas.handle(f"{order_id}@orders")  # a client must not choose the service
    state = await saga.status()
    if state == "COMPENSATED":
        try:
            await saga.result()
        except SagaCompensated as error:
            is_refusal = isinstance(error.__cause__, OutOfStock | Declined)
            return {"state": state, "detail": str(error.__cause__) if is_refusal else "cancelled"}
    if state == "COMPLETED":  # its progress is kept only for saga_retention
        return {"state": state, "detail": "placed"}
    detail = await saga.progress() if state == "RUNNING" else "cancelling"
    return {"state": state, "detail": detail}


@app.exception_handler(IntegrityError)
async def handle_duplicate(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "an order with this id exists"}, 409)


@app.exception_handler(OperationalError)
async def handle_database_error(request: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": "the database is unavailable"}, 503)


@app.exception_handler(httpx.HTTPError)
@app.exception_handler(TransactionError)
async def handle_error(request: Request, error: Exception) -> JSONResponse:
    if isinstance(error, OutcomeUnknown):
        return JSONResponse({"transaction": error.transaction_id}, 202)
    if isinstance(error, NoSuchSaga):
        return JSONResponse({"detail": "no such order"}, 404)
    if isinstance(error, Overloaded):
        headers = {"Retry-After": str(math.ceil(error.retry_after))}
        return JSONResponse({"detail": "try again"}, 503, headers)
    busy = isinstance(error, LogUnavailable | httpx.HTTPError) or getattr(error, "retryable", False)
    # The error's message may quote other customers' SQL, so it is not for the client.
    return JSONResponse({"detail": "try again" if busy else "failed"}, 503 if busy else 409)
