"""The sagas of the worker and schedule tortures. Only `syncpoint worker` imports this module."""

from __future__ import annotations

import asyncio
import os
import secrets
from datetime import datetime

import msgspec
from msgspec.structs import replace

from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal import outbox_rows
from tests.faults.torture.fleet import PLAN_VARIABLE, SERVICE, WorkerPlan, is_declined

plan = msgspec.json.decode(os.environ[PLAN_VARIABLE], type=WorkerPlan)
database = f"{plan.database}?application_name={os.getpid()}"
participants = [PostgreSQL("shop", database)] if plan.database else []
coordinator = Coordinator(plan.log, cluster=SERVICE, participants=participants)
sagas = Sagas(coordinator, service=SERVICE)
payments = sagas.limit("payments", concurrency=plan.concurrency + int(plan.planted))
idle_connections: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []


def forget_event_keys() -> None:
    """Plant a bug by which an event gets a new key whenever its row is read."""
    decode = outbox_rows.decode_event

    def decode_with_new_key(*arguments):
        event = decode(*arguments)
        return replace(event, sent=replace(event.sent, key=secrets.token_hex(8)))

    outbox_rows.decode_event = decode_with_new_key


if plan.repeats_events:
    forget_event_keys()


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


@sagas.step(harmless=True, limit=payments)
async def report_opening(number: int, token: str) -> None:
    await call("open", number, token)


@sagas.saga
async def inbox(number: int) -> list[str]:
    await report_opening(number, await draw_token())
    notes = []
    while (note := await sagas.event("note", str)) != "end":
        notes.append(note)
    return notes


@sagas.step(harmless=True)
async def report(second: int, token: str) -> None:
    await call("tick", second, token)


async def tick(due: datetime) -> None:
    # The token is in the journal, so a resumed saga repeats it and a second start does not.
    await report(int(due.timestamp()), await draw_token())


if plan.has_schedule:
    for name in ("tick", "tock") if plan.planted else ("tick",):
        sagas.saga(name=name, cron="* * * * * *", catch_up=100)(tick)
