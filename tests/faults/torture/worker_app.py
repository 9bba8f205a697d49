"""The sagas of the worker and schedule tortures. Only `syncpoint worker` imports this module."""

from __future__ import annotations

import asyncio
import os
import secrets
from datetime import datetime

import msgspec

from syncpoint import Coordinator, Sagas
from tests.faults.torture.fleet import PLAN_VARIABLE, SERVICE, WorkerPlan, is_declined

plan = msgspec.json.decode(os.environ[PLAN_VARIABLE], type=WorkerPlan)
coordinator = Coordinator(plan.log, cluster=SERVICE)
sagas = Sagas(coordinator, service=SERVICE)
payments = sagas.limit("payments", concurrency=plan.concurrency + int(plan.planted))
idle_connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []


class Declined(Exception):
    """The order cannot be shipped."""


async def call(operation: str, number: int, token: str) -> None:
    if idle_connections:
        reader, writer = idle_connections.pop()
    else:
        reader, writer = await asyncio.open_connection("127.0.0.1", plan.port)
    writer.write(f"{os.getpid()} {operation} {number} {token}\n".encode())
    response = await reader.readline()
    idle_connections.append((reader, writer))
    if response != b"ok\n":
        raise ConnectionError(f"the service responded {response!r}")


@sagas.step(limit=payments)
async def charge(number: int) -> None:
    await call("charge", number, sagas.idempotency_key())


@charge.compensation
async def refund(result: object, number: int) -> None:
    await call("refund", number, sagas.idempotency_key())


@sagas.step(harmless=True, errors=(Declined,))
async def ship(number: int) -> None:
    if is_declined(number):
        raise Declined


@sagas.saga
async def place_order(number: int) -> None:
    await charge(number)
    await ship(number)


@sagas.step(harmless=True)
async def draw_token() -> str:
    return secrets.token_hex(8)


@sagas.step(harmless=True)
async def report(second: int, token: str) -> None:
    await call("tick", second, token)


async def tick(due: datetime) -> None:
    # The token is in the journal, so a resumed saga repeats it and a second start does not.
    await report(int(due.timestamp()), await draw_token())


if plan.has_schedule:
    for name in ("tick", "tock") if plan.planted else ("tick",):
        sagas.saga(name=name, cron="* * * * * *", catch_up=100)(tick)
