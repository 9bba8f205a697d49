"""The HTTP API: `uvicorn orders.main:app`."""

from __future__ import annotations

import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from sqlalchemy.ext.asyncio import AsyncSession

from syncpoint import (
    IdempotencyKeyConflict,
    LogUnavailable,
    OutcomeUnknown,
    Overloaded,
    Sagas,
    TransactionAborted,
    TransactionError,
)

from . import repository
from .database import coordinator, create_session, engine
from .models import Customer, Order, Product
from .schemas import OrderRequest, OrderView

sagas = Sagas(coordinator, run=False)  # this process only enqueues, and imports no saga


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:
        yield
    await engine.dispose()


async def get_session() -> AsyncIterator[AsyncSession]:
    async with create_session() as session:
        yield session


Session = Annotated[AsyncSession, Depends(get_session)]
Bearer = Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]


async def current_customer(session: Session, bearer: Bearer) -> Customer:
    customer = await repository.find_customer(session, bearer.credentials)
    if customer is None:
        raise HTTPException(401, "unknown token")
    return customer


CurrentCustomer = Annotated[Customer, Depends(current_customer)]
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1, max_length=200)]
app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
@coordinator.transactional(
    timeout=10,
    attempts=3,
    idempotency_key=lambda customer, key, **_: f"orders:place:{customer.id}:{key}",
    record_result=True,
)
async def place_order(
    body: OrderRequest, session: Session, customer: CurrentCustomer, key: Key
) -> OrderView:
    product = await session.get(Product, body.sku)
    if product is None:
        raise HTTPException(404, "no such product")
    row = await repository.create_order(session, customer, product, body.quantity)
    order = OrderView.model_validate(row)
    arguments = {"order": order.model_dump(mode="json"), "payment_method": body.payment_method}
    # A worker runs the saga if and only if the order commits.
    await sagas.enqueue("checkout", arguments, id=f"order-{order.id}")
    return order


@app.get("/orders/{order_id}")
async def get_order(order_id: int, session: Session, customer: CurrentCustomer) -> OrderView:
    order = await session.get(Order, order_id)
    if order is None or order.customer_id != customer.id:
        raise HTTPException(404, "no such order")
    return OrderView.model_validate(order)


@app.exception_handler(TransactionError)
async def handle_transaction_error(request: Request, error: TransactionError) -> JSONResponse:
    match error:
        case IdempotencyKeyConflict():
            return JSONResponse({"detail": "this key was used for another request"}, 422)
        case Overloaded():
            headers = {"Retry-After": str(math.ceil(error.retry_after))}
            return JSONResponse({"detail": "repeat with the same key"}, 503, headers)
        case OutcomeUnknown() | LogUnavailable() | TransactionAborted(retryable=True):
            return JSONResponse({"detail": "repeat with the same key"}, 503, {"Retry-After": "1"})
    raise error
