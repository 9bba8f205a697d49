"""A service written for 0.3.0 that stores data in each format of that release.

It runs in its data directory. ROOMS_URL is a MySQL database. If HOTEL_ENCODED is set, the service
has a payload codec. Every payload contains the word "private".
"""

from __future__ import annotations

import asyncio
import base64
import os
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID
from zoneinfo import ZoneInfo

from helpers import Declined
from pydantic import BaseModel, Field, SecretStr
from spool import Spool

from syncpoint import Coordinator, SagaCompensated, Sagas, Settings, Unknown
from syncpoint.mysql import MySQL

YEARS = 20 * 365 * 24 * 3600.0
ROOMS_URL = os.environ["ROOMS_URL"]


class Codec:
    def encode(self, data: bytes) -> bytes:
        return b"k1:" + base64.b85encode(data)

    def decode(self, data: bytes) -> bytes:
        return base64.b85decode(data.removeprefix(b"k1:"))


rooms, mail = MySQL("rooms", ROOMS_URL, pool_size=4), Spool("mail", "mail.db")
coordinator = Coordinator(
    "sqlite:///log.db",
    cluster="hotel",
    service="reception",
    participants=[rooms, mail],
    payload_codec=Codec() if os.environ.get("HOTEL_ENCODED") else None,
    settings=Settings(
        retention=YEARS,
        key_retention=YEARS,
        saga_retention=YEARS,
        saga_id_retention=YEARS,
        sweep_interval=0.1,
    ),
)
sagas = Sagas(coordinator, service="reception")
tenant = sagas.context_variable(ContextVar("tenant", default="public"), str)


class Board(Enum):
    HALF = "half"


class Guest(BaseModel):
    name: str
    email: str | None = None
    pin: SecretStr | None = None
    wishes: list[str] = Field(default_factory=list)


class Member(Guest):
    level: int = Field(1, alias="memberLevel")


@dataclass
class Stay:
    arrival: datetime
    length: timedelta
    price: Decimal
    board: Board
    reference: UUID
    floors: frozenset[int]
    rates: dict[date, tuple[int, float]]
    signature: bytes
    note: str


GUEST = Member(name="private Ada", email=None, pin=SecretStr("4711"), memberLevel=3)
STAY = Stay(
    datetime(2027, 10, 31, 1, 30, fold=1, tzinfo=ZoneInfo("Europe/Lisbon")),
    timedelta(days=2, microseconds=1),
    Decimal("120.50"),
    Board.HALF,
    UUID(int=17),
    frozenset({3}),
    {date(2027, 10, 31): (2, 60.25)},
    b"\x00\xff",
    "private note",
)
PAYMENT = {"password": "hunter2", "card_number": "4111111111111111", "jwt": "a.b.c"}


def assert_exact(guest: Guest, stay: Stay) -> None:
    """Compare with the originals, including what `==` ignores."""
    assert (guest, repr(stay)) == (GUEST, repr(STAY)), (guest, stay)
    assert guest.model_fields_set == GUEST.model_fields_set


async def write(name: str) -> None:
    """Write to both participants. Nothing is unique, so a repeated write is visible."""
    async with (await rooms.connection()).cursor() as cursor:
        await cursor.execute("INSERT INTO booking (name) VALUES (%s)", (name,))
    await mail.send(name)


# Transactions.


@coordinator.transactional(name="book a room", labels=lambda name: {"guest": f"private {name}"})
async def book(name: str) -> None:
    await write(name)
    if name == "declined":
        raise Declined("private reason")


@coordinator.transactional(idempotency_key=lambda key, *_, **__: key, record_result=True)
async def pay(key: str, guest: Guest, *, password: str, card_number: str, jwt: str) -> Stay:
    await write(key)
    return STAY


# Sagas.


@sagas.step(transactional=True)
async def reserve(name: str, guest: Guest) -> Stay:
    await write(f"reserve {name}")
    return STAY


@reserve.compensation
async def release(result: Stay, name: str, guest: Guest) -> None:
    assert_exact(guest, result)
    await write(f"release {name} of {tenant.get()}")


@sagas.saga
async def visit(name: str, guest: Guest, stay: Stay) -> tuple[Guest, Stay, str]:
    assert_exact(guest, stay)
    assert_exact(guest, await reserve(name, guest))
    assert await sagas.version("welcome") == 1
    sagas.progress("private progress")
    registered = await sagas.event("registered", Guest)
    await sagas.event("arrived", str)
    return registered, stay, tenant.get()


@sagas.step(errors=(SagaCompensated,))
async def invite(name: str) -> str:
    await visit.detached().with_id(f"{name} detached").start(f"{name} detached", GUEST, STAY)
    *_, child_tenant = await visit.with_id(f"{name} child")(f"{name} child", GUEST, STAY)
    return child_tenant


@invite.compensation
async def uninvite(result: str | Unknown, name: str) -> None:
    assert await sagas.handle(f"{name} child").status() == "COMPENSATED"


@sagas.saga
async def party(name: str) -> str:
    return await invite(name)


@sagas.saga
async def wake_up(name: str, seconds: float) -> str:
    try:
        async with asyncio.timeout(0.01):
            await asyncio.sleep(YEARS)
    except TimeoutError:
        await asyncio.sleep(0.01)
    await reserve(name, GUEST)
    sagas.progress("private sleep")
    await asyncio.sleep(seconds)
    return "awake"


@sagas.step(pivot=True, backoff=3600)
async def charge(name: str) -> str:
    raise ConnectionError("private failure")


@sagas.saga
async def check_out(name: str) -> str:
    receipt = await charge(name)
    return f"{receipt}, {await sagas.event('left', str)}"
