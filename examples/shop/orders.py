"""Order service: FastAPI and SQLAlchemy. `uvicorn orders:app`

An order is recorded here, charged by `payments` and reserved by `stock` in one transaction.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass

import httpx
from fastapi import FastAPI, Request
from fastapi.responses import JSONResponse
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import Coordinator, LogUnavailable, OutcomeUnknown, TransactionError
from syncpoint.http import Services
from syncpoint.postgres import PostgreSQL

PAYMENTS, STOCK = os.environ["PAYMENTS"], os.environ["STOCK"]

orders = PostgreSQL("orders", os.environ["ORDERS_URL"])
services = Services("services", [PAYMENTS, STOCK], secret=os.environ["SHOP_SECRET"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"], cluster="shop", participants=[orders, services]
)
http = httpx.AsyncClient(transport=services.transport(), timeout=10)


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
    price: int


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with http, coordinator:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders")
@coordinator.transactional(timeout=5)
async def place(order: Order) -> dict[str, str]:
    session = await orders.session()
    session.add(Entry(**asdict(order)))
    for service in (f"{PAYMENTS}/payments", f"{STOCK}/reservations"):
        response = await http.post(service, json=asdict(order))
        response.raise_for_status()  # any exception rolls all three back
    return {"order": order.id}


@app.exception_handler(httpx.HTTPError)
@app.exception_handler(TransactionError)
async def handle_error(request: Request, error: Exception) -> JSONResponse:
    if isinstance(error, OutcomeUnknown):
        return JSONResponse({"transaction": error.transaction_id}, 202)
    busy = isinstance(error, LogUnavailable) or getattr(error, "retryable", True)
    return JSONResponse({"error": str(error)}, 503 if busy else 409)
