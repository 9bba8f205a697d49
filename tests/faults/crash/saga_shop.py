"""An order saga over two databases, whose process is killed at one of its boundaries.

It has a step of every mode. Each execution inserts a row with its idempotency key. The saga
compensates if the payment is declined.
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
    from tests.faults.crash.fault_injection import ControlChannel
    from tests.faults.crash.process import Plan

EFFECTS = "CREATE TABLE effect (saga text, what text, key text)"
NOTE = "INSERT INTO effect VALUES (%s, %s, %s)"

ONCE = {"pack", "unpack", "invoice", "credit", "pay"}
"""The steps that run at most once. All others may repeat, always with the same key."""
COMPLETED = {"reserve", "pack", "invoice", "pay", "ship"}
COMPENSATED = {"reserve", "release", "pack", "unpack", "invoice", "credit"}


class Declined(Exception):
    """The payment was declined."""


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
        """Yield a separate connection, whose transaction commits when the block exits."""
        async with await psycopg.AsyncConnection.connect(self._urls[name]) as connection:
            yield connection

    async def _plainly(self, saga: str, step: str) -> None:
        """Apply an effect without deduplication, as an external service would."""
        async with self.connected("ledger") as connection:
            await connection.execute(NOTE, (saga, step, self.sagas.idempotency_key()))
        failpoint.reach(f"{step}:done", self)

    async def _behind_barrier(self, saga: str, step: str) -> None:
        async with self.connected("accounts") as connection, self.sagas.barrier(connection):
            await connection.execute(NOTE, (saga, step, self.sagas.idempotency_key()))
            failpoint.reach(f"{step}:uncommitted", self)
        failpoint.reach(f"{step}:done", self)

    async def _in_both(self, saga: str, step: str) -> None:
        for participant in (self.accounts, self.ledger):
            connection = await participant.connection()
            await connection.execute(NOTE, (saga, step, self.sagas.idempotency_key()))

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


class BoundaryCounter:
    """Counts boundaries, and kills the process at the plan's occurrence or point."""

    def __init__(self, plan: Plan, wire: ControlChannel) -> None:
        self.seen = 0
        self._plan = plan
        self._wire = wire

    def reach(self, point: str) -> None:
        self.seen += 1
        if self.seen == self._plan.occurrence or point == self._plan.point:
            self._wire.send_line("reached", point)
            os.kill(os.getpid(), signal.SIGKILL)


async def buy(plan: Plan, wire: ControlChannel) -> None:
    """Place the plan's order, and report the outcome."""
    # It recovers no other sagas, so that it counts only its own boundaries.
    shop = Shop(plan.log, plan.accounts, plan.ledger, look_interval=3600.0)
    async with shop.coordinator:
        points = BoundaryCounter(plan, wire)
        failpoint.install(points.reach)
        declined = plan.way != "commit"
        try:
            outcome = await shop.order.with_id(plan.account)(plan.account, declined)
        except SagaCompensated:
            outcome = "compensated"
        wire.send_line("told", outcome)
        wire.send_line("points", points.seen)


class BusyShop(Shop):
    """A shop that reuses its connections, as real services do."""

    def __init__(self, log: str, accounts: str, ledger: str) -> None:
        super().__init__(log, accounts, ledger, look_interval=Settings().sweep_interval)
        self._idle: dict[str, list[psycopg.AsyncConnection]] = {"accounts": [], "ledger": []}

    @asynccontextmanager
    async def connected(self, name: str) -> AsyncIterator[psycopg.AsyncConnection]:
        idle = self._idle[name]
        connection = idle.pop() if idle else await psycopg.AsyncConnection.connect(self._urls[name])
        async with connection.transaction() if name == "ledger" else nullcontext():
            yield connection
        idle.append(connection)  # a connection that failed is dropped


async def place_many(plan: Plan, wire: ControlChannel) -> None:
    """Place the orders of `many`, and report each outcome.

    Placing them again after a crash attaches to the existing sagas. Until the test sends a line,
    the process also recovers other sagas, at the default interval.
    """
    shop = Shop(plan.log, plan.accounts, plan.ledger, look_interval=Settings().sweep_interval)
    orders = iter(plan.many)

    async def customer() -> None:
        for name in orders:
            try:
                await shop.order.with_id(name)(name, is_declined(name))
                wire.send_line("told", name, SagaState.COMPLETED)
            except SagaCompensated:
                wire.send_line("told", name, SagaState.COMPENSATED)

    async with shop.coordinator:
        wire.send_line("open", shop.coordinator.engine().member)
        async with asyncio.TaskGroup() as customers:
            for _ in range(plan.occurrence):
                customers.create_task(customer())
        wire.send_line("idle")
        await asyncio.to_thread(wire.wait)


def is_declined(name: str) -> bool:
    """Return whether an order is declined, which every third one is."""
    return int(name.rpartition("-")[2]) % 3 == 0


class Effects(msgspec.Struct, frozen=True):
    """One saga's effects: their count in each database, and their idempotency keys."""

    times: Counter[tuple[str, str]]
    keys: dict[str, set[str]]

    @classmethod
    def none(cls) -> Effects:
        return cls(Counter(), {})

    def wrong(self, *, completed: bool) -> list[str]:
        """Return the deviations from the expected effects."""
        expected = COMPLETED if completed else COMPENSATED
        actual = {step for _, step in self.times}
        wrong = [f"{step} is missing" for step in sorted(expected - actual)]
        wrong += [f"{step} took effect" for step in sorted(actual - expected)]
        for (database, step), count in sorted(self.times.items()):
            if step in ONCE and count != 1:
                wrong.append(f"{step} took effect {count} times in {database}")
        for step in ("invoice", "credit", "pay"):
            if step in actual and {("accounts", step), ("ledger", step)} - self.times.keys():
                wrong.append(f"{step} took effect in one database only")
        wrong += [f"{step} had {len(k)} keys" for step, k in self.keys.items() if len(k) != 1]
        return wrong


def read_effects(urls: dict[str, str]) -> dict[str, Effects]:
    """All effects, by saga."""
    by_saga: dict[str, Effects] = {}
    for name, url in urls.items():
        with psycopg.connect(url) as connection:
            for saga, step, key in connection.execute("SELECT saga, what, key FROM effect"):
                effects = by_saga.setdefault(saga, Effects.none())
                effects.times[name, step] += 1
                effects.keys.setdefault(step, set()).add(key)
    return by_saga
