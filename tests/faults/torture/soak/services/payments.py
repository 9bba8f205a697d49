"""The payment service. It shares no code with the others, and also runs on 0.9.0."""

from __future__ import annotations

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import datetime

from fastapi import FastAPI, Request
from fastapi.responses import PlainTextResponse
from pydantic import BaseModel

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.http import TransactionMiddleware
from syncpoint.postgres import PostgreSQL

config = json.loads(os.environ["SERVICE_CONFIG"])
database = PostgreSQL("db", config["database"], pool_size=config["pool_size"])
coordinator = Coordinator(
    config["log"], cluster="shop", participants=[database], settings=Settings(**config["settings"])
)
# This service also runs on 0.9.0, whose default is "compensate".
sagas = Sagas(coordinator, service="payments", attempts=config["attempts"], exhausted="park")


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with coordinator:
        yield


app = FastAPI(lifespan=lifespan)
app.add_middleware(TransactionMiddleware, coordinator=coordinator, secret=config["secret"])


class Payment(BaseModel):
    order: str
    card: str


class Payout(BaseModel):
    id: str


class Declined(Exception):
    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


async def write_effect(work: str, name: str) -> None:
    connection = await database.connection()
    await connection.execute("INSERT INTO effect VALUES (%s, %s)", (work, name))


@app.exception_handler(Declined)
async def report_refusal(request: Request, error: Declined) -> PlainTextResponse:
    return PlainTextResponse(error.reason, 402)


@app.post("/payments")
@coordinator.transactional(propagation="mandatory")
async def create_payment(payment: Payment) -> None:
    await write_effect(payment.order, "charged")
    if payment.card == "expired":
        raise Declined("card expired")


@sagas.step(transactional=True, pivot=True, errors=(Declined,))
async def debit(payment: Payment) -> None:
    await create_payment(payment)
    if config["writes_receipts"]:
        connection = await database.connection()
        await connection.execute("INSERT INTO receipt VALUES (%s)", (payment.order,))


@sagas.saga
async def charge(order: str, card: str) -> None:
    await debit(Payment(order=order, card=card))


@sagas.step(transactional=True, pivot=True)
async def credit(order: str, effect: str) -> None:
    await write_effect(order, effect)


@sagas.saga
async def refund(order: str, at: datetime, reason: str = "") -> None:
    await credit(order, "refunded")


@sagas.saga
async def waive_fee(order: str, at: datetime, reason: str = "") -> None:
    await credit(order, "waived")


@app.post("/payouts")
@coordinator.transactional(idempotency_key=lambda payout: payout.id, record_result=True)
async def pay_out(payout: Payout) -> None:
    await write_effect(payout.id, "paid out")
