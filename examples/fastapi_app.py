"""A FastAPI service: `uvicorn --workers 2 fastapi_app:app`."""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated

from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from sqlalchemy import make_url, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import (
    AlreadyDecided,
    Coordinator,
    IdempotencyKeyConflict,
    LogUnavailable,
    OutcomeUnknown,
    Overloaded,
    TransactionAborted,
    TransactionError,
)
from syncpoint.postgres import PostgreSQL

url = make_url(os.environ["ACCOUNTS_URL"]).set(drivername="postgresql+psycopg")
engine = create_async_engine(url)
accounts = PostgreSQL("accounts", engine, auto_enlist="strict")
ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[accounts, ledger],
)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:  # each worker opens its own, on its event loop
        yield
    await engine.dispose()


async def get_session() -> AsyncIterator[AsyncSession]:
    async with AsyncSession(engine, expire_on_commit=False) as session:
        yield session


@dataclass
class Order:
    source: str
    target: str
    amount: int


app = FastAPI(lifespan=lifespan)
Session = Annotated[AsyncSession, Depends(get_session)]
Key = Annotated[str, Header(alias="Idempotency-Key", min_length=1)]


@app.post("/transfers")
@coordinator.transactional(
    timeout=5, attempts=3, idempotency_key=lambda key, **_: f"bank:{key}", record_result=True
)
async def transfer(order: Order, session: Session, key: Key) -> dict[str, int]:
    update = text("UPDATE account SET balance = balance - :amount WHERE id = :id RETURNING balance")
    result = await session.execute(update, {"amount": order.amount, "id": order.source})
    balance = result.scalar_one_or_none()
    if balance is None:
        raise HTTPException(404, "no such account")  # any exception rolls both back
    await session.commit()  # takes effect together with the ledger's entry
    conn = await ledger.connection()
    await conn.execute("INSERT INTO entry VALUES (%s, %s, %s)", (key, order.target, order.amount))
    return {"balance": balance}


@app.post("/deposits")
@coordinator.transactional(timeout=5, attempts=3, idempotency_key=lambda key, **_: f"bank:{key}")
def deposit(order: Order, key: Key) -> None:  # synchronous: FastAPI calls it in a thread
    conn = accounts.blocking.connection()
    conn.execute(
        "UPDATE account SET balance = balance + %s WHERE id = %s", (order.amount, order.target)
    )
    conn = ledger.blocking.connection()
    conn.execute("INSERT INTO entry VALUES (%s, %s, %s)", (key, order.source, -order.amount))


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: Mapped[str] = mapped_column(primary_key=True)
    balance: Mapped[int]


async def current_user(session: Session, x_user: Annotated[str, Header()]) -> Account:
    user = await session.get(Account, x_user)  # your authentication, on the request's session
    if user is None:
        raise HTTPException(401)
    return user


async def withdraw(session: AsyncSession, account: Account, amount: int) -> None:
    account.balance = Account.balance - amount  # repository code, unchanged
    await session.commit()
    await session.refresh(account)


User = Annotated[Account, Depends(current_user)]


@app.post("/payments")
@coordinator.transactional(timeout=5, attempts=3)
async def pay(target: str, amount: int, session: Session, user: User) -> dict[str, int]:
    await withdraw(session, user, amount)
    conn = await ledger.connection()
    await conn.execute("INSERT INTO entry VALUES (%s, %s, %s)", (user.id, target, amount))
    return {"balance": user.balance}


@app.exception_handler(TransactionError)
async def handle_error(request: Request, error: TransactionError) -> JSONResponse:
    match error:
        case AlreadyDecided():  # only where no result was recorded
            return JSONResponse({"transaction": error.transaction_id, "outcome": error.outcome})
        case IdempotencyKeyConflict():  # the message describes the first request
            return JSONResponse({"error": "this key was used for another request"}, 422)
        case OutcomeUnknown():
            headers = {"Location": f"/transactions/{error.transaction_id}"}
            return JSONResponse({"transaction": error.transaction_id}, 202, headers)
        case Overloaded():
            headers = {"Retry-After": str(math.ceil(error.retry_after))}
            return JSONResponse({"error": "try again"}, 503, headers)
        case TransactionAborted(retryable=True) | LogUnavailable():  # may quote other users' SQL
            return JSONResponse({"error": "try again"}, 503, {"Retry-After": "1"})
        case TransactionAborted():
            return JSONResponse({"error": "rolled back"}, 409)
    raise error


@app.get("/transactions/{transaction_id}")
async def status(transaction_id: str) -> dict[str, str]:
    try:
        return {"status": await coordinator.status(transaction_id)}
    except ValueError as error:
        raise HTTPException(404, "no such transaction") from error
