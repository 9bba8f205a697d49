"""An order over two databases, whose process is killed at one of its boundaries.

Its steps are of every manner, and each leaves a row for every time that it takes effect, with the
key that it was called with. Whether the last one but one is declined decides if the saga goes back.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import TYPE_CHECKING, Any

import msgspec
import psycopg

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.coordinator.errors import SagaCompensated
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.core.model import SagaState

if TYPE_CHECKING:
    from tests.crash.fates import Wire
    from tests.crash.process import Plan

EFFECTS = "CREATE TABLE effect (saga text, what text, key text)"
NOTE = "INSERT INTO effect VALUES (%s, %s, %s)"

ONCE = {"pack", "unpack", "invoice", "credit", "pay"}
"""What takes effect exactly once, if at all; everything else at least once, under one key."""
COMPLETED = {"reserve", "pack", "invoice", "pay", "ship"}
COMPENSATED = {"reserve", "release", "pack", "unpack", "invoice", "credit"}


class Declined(Exception):
    """The customer's bank says no."""


class Shop:
    """One process's coordinator, with the steps of an order."""

    def __init__(self, log: str, accounts: str, ledger: str, look_interval: float = 0.1) -> None:
        self.accounts = PostgreSQL("accounts", accounts, pool_size=4)
        self.ledger = PostgreSQL("ledger", ledger, pool_size=4)
        self._urls = {"accounts": accounts, "ledger": ledger}
        self.coordinator = Coordinator(
            log,
            cluster="crash",
            participants=[self.accounts, self.ledger],
            settings=Settings(
                timeout=20.0,
                timeout_max=20.0,
                retention=120.0,
                sweep_interval=look_interval,
                beat_interval=0.1,
                retry_most=1.0,
            ),
        )
        self.sagas = Sagas(self.coordinator)
        self._define()

    @asynccontextmanager
    async def connected(self, name: str) -> AsyncIterator[psycopg.AsyncConnection]:
        """A connection of the step's own, with a transaction that ends with the block."""
        async with await psycopg.AsyncConnection.connect(self._urls[name]) as connection:
            yield connection

    async def _plainly(self, saga: str, what: str) -> None:
        """As a service of somebody else does it."""
        async with self.connected("ledger") as connection:
            await connection.execute(NOTE, (saga, what, self.sagas.idempotency_key()))
        failpoint.reach(f"{what}:done", self)

    async def _behind_barrier(self, saga: str, what: str) -> None:
        async with self.connected("accounts") as connection, self.sagas.barrier(connection):
            await connection.execute(NOTE, (saga, what, self.sagas.idempotency_key()))
            failpoint.reach(f"{what}:uncommitted", self)
        failpoint.reach(f"{what}:done", self)

    async def _in_both(self, saga: str, what: str) -> None:
        for participant in (self.accounts, self.ledger):
            connection = await participant.connection()
            await connection.execute(NOTE, (saga, what, self.sagas.idempotency_key()))

    def _define(self) -> None:
        sagas = self.sagas

        @sagas.step
        async def reserve(saga: str) -> str:
            await self._plainly(saga, "reserve")
            return "seat 7"

        @reserve.compensation
        async def release(seat: str | Unknown, saga: str) -> None:
            await self._plainly(saga, "release")

        @sagas.step(barrier=self.accounts)
        async def pack(saga: str) -> None:
            await self._behind_barrier(saga, "pack")

        @pack.compensation
        async def unpack(packed: None, saga: str) -> None:
            await self._behind_barrier(saga, "unpack")

        @sagas.step(transactional=True)
        async def invoice(saga: str) -> int:
            await self._in_both(saga, "invoice")
            return 42

        @invoice.compensation
        async def credit(number: int, saga: str) -> None:
            assert number == 42
            await self._in_both(saga, "credit")

        @sagas.step(transactional=True, pivot=True, errors=(Declined,))
        async def pay(saga: str, declined: bool) -> None:
            await self._in_both(saga, "pay")
            if declined:
                raise Declined

        @sagas.step(retriable=True)
        async def ship(saga: str) -> None:
            await self._plainly(saga, "ship")

        @sagas.saga
        async def order(saga: str, declined: bool) -> str:
            seat = await reserve(saga)
            await asyncio.gather(pack(saga), invoice(saga))
            await pay(saga, declined)
            await ship(saga)
            return seat

        self.order: Any = order


class Points:
    """Counts the boundaries, and is killed at the one that the plan gives by number or by name."""

    def __init__(self, plan: Plan, wire: Wire) -> None:
        self.seen = 0
        self._plan = plan
        self._wire = wire

    def reach(self, point: str) -> None:
        self.seen += 1
        if self.seen == self._plan.occurrence or point == self._plan.point:
            self._wire.say("reached", point)
            os.kill(os.getpid(), signal.SIGKILL)


async def buy(plan: Plan, wire: Wire) -> None:
    """Place the order of the plan, and say what its caller was told."""
    # It looks after nobody else's sagas, so that its boundaries are those of its own.
    shop = Shop(plan.log, plan.accounts, plan.ledger, look_interval=3600.0)
    async with shop.coordinator:
        points = Points(plan, wire)
        failpoint.install(points.reach)
        declined = plan.way != "commit"
        try:
            told = await shop.order.with_id(plan.account)(plan.account, declined)
        except SagaCompensated:
            told = "compensated"
        wire.say("told", told)
        wire.say("points", points.seen)


class BusyShop(Shop):
    """Keeps its connections, as services do, until its process ends."""

    def __init__(self, log: str, accounts: str, ledger: str) -> None:
        super().__init__(log, accounts, ledger, look_interval=Settings().sweep_interval)
        self._idle: dict[str, list[psycopg.AsyncConnection]] = {"accounts": [], "ledger": []}

    @asynccontextmanager
    async def connected(self, name: str) -> AsyncIterator[psycopg.AsyncConnection]:
        idle = self._idle[name]
        connection = idle.pop() if idle else await psycopg.AsyncConnection.connect(self._urls[name])
        async with connection.transaction() if name == "ledger" else nullcontext():
            yield connection
        idle.append(connection)  # who failed is not seen again


async def place_many(plan: Plan, wire: Wire) -> None:
    """Place the orders of `many`, and say of each what its caller was told.

    Who places them once more after a crash finds those that are there. Until it is told to go on
    the process also looks after what others have left, with the pauses that a user gets.
    """
    shop = Shop(plan.log, plan.accounts, plan.ledger, look_interval=Settings().sweep_interval)
    orders = iter(plan.many)

    async def customer() -> None:
        for name in orders:
            try:
                await shop.order.with_id(name)(name, is_declined(name))
                wire.say("told", name, SagaState.COMPLETED)
            except SagaCompensated:
                wire.say("told", name, SagaState.COMPENSATED)

    async with shop.coordinator:
        wire.say("open", shop.coordinator.engine().member)
        async with asyncio.TaskGroup() as customers:
            for _ in range(plan.occurrence):
                customers.create_task(customer())
        wire.say("idle")
        await asyncio.to_thread(wire.wait)


def is_declined(name: str) -> bool:
    """Every third order that `place_many` places."""
    return int(name.rpartition("-")[2]) % 3 == 0


class Effects(msgspec.Struct, frozen=True):
    """What took effect for one saga: how often in each database, and under how many keys."""

    times: Counter[tuple[str, str]]
    keys: dict[str, set[str]]

    @classmethod
    def none(cls) -> Effects:
        return cls(Counter(), {})

    def wrong(self, *, completed: bool) -> list[str]:
        """What is not as it must be."""
        wanted = COMPLETED if completed else COMPENSATED
        found = {what for _, what in self.times}
        wrong = [f"{what} is missing" for what in sorted(wanted - found)]
        wrong += [f"{what} took effect" for what in sorted(found - wanted)]
        for (database, what), count in sorted(self.times.items()):
            if what in ONCE and count != 1:
                wrong.append(f"{what} took effect {count} times in {database}")
        for what in ("invoice", "credit", "pay"):
            if what in found and {("accounts", what), ("ledger", what)} - self.times.keys():
                wrong.append(f"{what} took effect in one database only")
        wrong += [f"{what} had {len(k)} keys" for what, k in self.keys.items() if len(k) != 1]
        return wrong


def read_effects(urls: dict[str, str]) -> dict[str, Effects]:
    """All effects, by saga."""
    found: dict[str, Effects] = {}
    for name, url in urls.items():
        with psycopg.connect(url) as connection:
            for saga, what, key in connection.execute("SELECT saga, what, key FROM effect"):
                effects = found.setdefault(saga, Effects.none())
                effects.times[name, what] += 1
                effects.keys.setdefault(what, set()).add(key)
    return found
