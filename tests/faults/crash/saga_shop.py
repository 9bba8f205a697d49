"""An order saga over two databases, whose process is killed at one of its boundaries.

It has a step of every mode. Each execution inserts a row with its idempotency key. The saga
compensates if the payment is declined. In the torture, some orders also have three child sagas,
each with the steps of an order, and others have a receipt.
"""

from __future__ import annotations

import asyncio
import math
import os
import random
import signal
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import TYPE_CHECKING, Any

import msgspec
import psycopg

from syncpoint import Coordinator, Sagas, Settings, Unknown
from syncpoint.coordinator.errors import SagaCompensated
from syncpoint.coordinator.runtime import failpoint
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.core.model import SagaState
from syncpoint.saga.handles import Handle
from syncpoint.saga.worker import ownership
from tests.faults.crash import bookings
from tests.faults.timing import pace
from tests.faults.torture.commit_races import CommitAborter

if TYPE_CHECKING:
    from tests.faults.crash.fault_injection import ControlChannel
    from tests.faults.crash.process import Plan

EFFECTS = "CREATE TABLE effect (saga text, what text, key text)"
NOTE = "INSERT INTO effect VALUES (%s, %s, %s)"
CONTESTED = "CREATE TABLE contested (transaction text)"
"""Has a row for each committed transaction at whose commit an abort was aimed."""
HANDOFFS = "CREATE TABLE handoff (saga text, what text)"
"""Has a row for each committed step that started a saga or sent an event."""
FIND_ROW = """
SELECT 1 FROM effect WHERE saga = %(saga)s AND what = %(step)s
UNION ALL SELECT 1 FROM handoff WHERE saga = %(saga)s AND what = %(step)s
"""

ONCE = {"pack", "unpack", "invoice", "credit", "pay"}
"""The steps that run at most once. All others may repeat, always with the same key."""
COMPLETED = {"reserve", "pack", "invoice", "pay", "ship"}
COMPENSATED = {"reserve", "release", "pack", "unpack", "invoice", "credit"}

CHILDREN = ("awaited", "attached", "detached")
RECEIPT_PREFIX = "receipt-"

PREDECESSORS = {"pay": "invoice", "ship": "pay", "credit": "invoice", "release": "credit"}
"""The transactional step or compensation that each of these follows."""


class Declined(Exception):
    """The payment was declined."""


class Shop:
    """One process's coordinator, with the steps of an order."""

    retries: Mapping[str, float] = {}
    """Further options of the steps that write to both databases."""

    def __init__(
        self,
        log: str,
        accounts: str,
        ledger: str,
        look_interval: float = 0.1,
        service: str | None = None,
    ) -> None:
        self.accounts = PostgreSQL("accounts", accounts, pool_size=4)
        self.ledger = PostgreSQL("ledger", ledger, pool_size=4)
        self._urls = {"accounts": accounts, "ledger": ledger}
        self.coordinator = Coordinator(
            log,
            cluster="crash",
            service=service,
            participants=[self.accounts, self.ledger],
            settings=Settings(
                timeout=20.0,
                max_timeout=20.0,
                retention=120.0,
                sweep_interval=look_interval,
                heartbeat_interval=0.1,
                max_backoff=1.0,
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

        @sagas.step(transactional=True, **self.retries)
        async def invoice(saga: str) -> int:
            await self._in_both(saga, "invoice")
            return 42

        @invoice.compensation
        async def credit(number: int, saga: str) -> None:
            assert number == 42
            await self._in_both(saga, "credit")

        @sagas.step(transactional=True, pivot=True, errors=(Declined,), **self.retries)
        async def pay(saga: str, declined: bool) -> None:
            await self._in_both(saga, "pay")
            if declined:
                raise Declined

        @sagas.step(retriable=True)
        async def ship(saga: str) -> None:
            await self._plainly(saga, "ship")

        async def prepare(saga: str) -> str:
            seat = await reserve(saga)
            await asyncio.gather(pack(saga), invoice(saga))
            return seat

        async def finish(saga: str, declined: bool) -> None:
            await pay(saga, declined)
            await ship(saga)

        @sagas.saga
        async def order(saga: str, declined: bool) -> str:
            seat = await prepare(saga)
            await finish(saga, declined)
            return seat

        self.order: Any = order
        self._prepare, self._finish = prepare, finish


class ShopWithChildren(Shop):
    """Adds an order that awaits one child, and leaves two others running until it has paid.

    If its payment is declined, the attached child is compensated and the detached one completes.
    """

    async def _insert_handoff(self, saga: str, step: str) -> None:
        for participant in (self.accounts, self.ledger):
            connection = await participant.connection()
            await connection.execute("INSERT INTO handoff VALUES (%s, %s)", (saga, step))

    def _define(self) -> None:
        super()._define()
        sagas = self.sagas

        @sagas.step(retriable=True, harmless=True)
        async def notify(saga: str, event: str) -> None:
            await sagas.send(saga, event, key=sagas.idempotency_key())

        @sagas.saga
        async def part(saga: str, parent: str) -> None:
            await self._prepare(saga)
            await notify(parent, "prepared")
            await sagas.event("continue")
            await self._finish(saga, False)

        @sagas.step(errors=(SagaCompensated,))
        async def await_child(child: str) -> None:
            await self.order.with_id(child)(child, is_declined(child))

        @await_child.compensation
        async def keep_child(result: Unknown | None, child: str) -> None:
            """Accept that a child which has paid and shipped stays completed."""

        @sagas.step(transactional=True)
        async def start_attached(saga: str, child: str) -> None:
            await self._insert_handoff(child, "start_attached")
            await part.with_id(child).start(child, saga)

        @start_attached.compensation
        async def check_attached(started: None, saga: str, child: str) -> None:
            if await sagas.handle(child).status() is not SagaState.COMPENSATED:
                await self._plainly(saga, "a compensation before the child's end")

        @sagas.step
        async def start_detached(saga: str, child: str) -> None:
            await part.detached().with_id(child).start(child, saga)

        @start_detached.compensation
        async def continue_detached(started: Unknown | None, saga: str, child: str) -> None:
            await sagas.send(child, "continue", key=sagas.idempotency_key())

        @sagas.saga
        async def parent_order(saga: str, declined: bool) -> None:
            awaited, attached, detached = list_children(saga)
            await self._prepare(saga)
            await asyncio.gather(start_attached(saga, attached), start_detached(saga, detached))
            with suppress(SagaCompensated):
                await await_child(awaited)
            for _ in (attached, detached):
                await sagas.event("prepared")
            await self._finish(saga, declined)
            await asyncio.gather(notify(attached, "continue"), notify(detached, "continue"))

        self.parent_order: Any = parent_order


class ContestedShop(ShopWithChildren):
    """Aims `abort()` at the commits of some transactional steps, and reports what it returned."""

    def __init__(self, plan: Plan, wire: ControlChannel) -> None:
        if plan.aimed_aborts:  # a step that loses the race is retried, in 0.9.0 only on request
            self.retries = {"backoff": 0.01} | ({"attempts": 20} if plan.release else {})
        super().__init__(plan.log, plan.accounts, plan.ledger, Settings().sweep_interval)
        self._share = plan.aimed_aborts
        self.aborter = CommitAborter(
            Coordinator(plan.log, cluster="crash", settings=self.coordinator.settings),
            lambda _, transaction, status: wire.send_line("abort", transaction, status),
        )

    async def _in_both(self, saga: str, step: str) -> None:
        await super()._in_both(saga, step)
        will_commit = not (step == "pay" and is_declined(saga))
        if will_commit and random.random() < self._share:
            transaction = active_transaction().id
            for participant in (self.accounts, self.ledger):
                connection = await participant.connection()
                await connection.execute("INSERT INTO contested VALUES (%s)", (transaction,))
            await pace(self.aborter.aim(transaction))


class ReadingShop(ContestedShop):
    """Makes each successor of a commit report the databases in which it sees that commit's rows.

    Adds an order that enqueues a receipt in one transaction, and sends it an event in another.
    """

    def __init__(self, plan: Plan, wire: ControlChannel) -> None:
        super().__init__(plan, wire)
        self._wire = wire
        self._readers: dict[str, psycopg.AsyncConnection] = {}

    @asynccontextmanager
    async def open_readers(self) -> AsyncIterator[None]:
        """Connect in advance, because a late commit could finish while a successor connects."""
        async with AsyncExitStack() as stack:
            for name, url in self._urls.items():
                connection = await psycopg.AsyncConnection.connect(url, autocommit=True)
                self._readers[name] = await stack.enter_async_context(connection)
            yield

    async def _read_rows(self, saga: str, step: str, predecessor: str) -> None:
        databases = []
        for name, connection in self._readers.items():
            cursor = await connection.execute(FIND_ROW, {"saga": saga, "step": predecessor})
            if cursor.rowcount:
                databases.append(name)
        self._wire.send_line("read", saga, step, predecessor, *databases)

    async def _read_predecessor(self, saga: str, step: str) -> None:
        if step in PREDECESSORS:
            await self._read_rows(saga, step, PREDECESSORS[step])
        elif step == "reserve" and saga.endswith(".attached"):
            await self._read_rows(saga, step, "start_attached")

    async def _plainly(self, saga: str, step: str) -> None:
        await self._read_predecessor(saga, step)
        await super()._plainly(saga, step)

    async def _in_both(self, saga: str, step: str) -> None:
        await self._read_predecessor(saga, step)
        await super()._in_both(saga, step)

    def _define(self) -> None:
        super()._define()
        sagas = self.sagas

        @sagas.step(harmless=True)
        async def read_rows(order: str, predecessor: str) -> None:
            await self._read_rows(order, "receipt", predecessor)

        @sagas.saga
        async def receipt(order: str) -> None:
            await read_rows(order, "enqueue_receipt")
            await sagas.event("confirmed")
            await read_rows(order, "confirm_receipt")

        @sagas.step(transactional=True, harmless=True)
        async def enqueue_receipt(saga: str) -> None:
            await self._insert_handoff(saga, "enqueue_receipt")
            await receipt.detached().with_id(RECEIPT_PREFIX + saga).enqueue(saga)

        @sagas.step(transactional=True, harmless=True)
        async def confirm_receipt(saga: str) -> None:
            await self._insert_handoff(saga, "confirm_receipt")
            await sagas.send(RECEIPT_PREFIX + saga, "confirmed")

        @sagas.saga
        async def order_with_receipt(saga: str, declined: bool) -> None:
            await enqueue_receipt(saga)
            await self._prepare(saga)
            await confirm_receipt(saga)
            await self._finish(saga, declined)

        self.order_with_receipt: Any = order_with_receipt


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
    # It takes over other sagas only when it starts or a member dies. They do not cause its death,
    # so it must not count that against them.
    ownership.SUSPECT_CRASHES = math.inf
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
    """Place the orders and bookings of `many`, and report each outcome.

    Placing them again after a crash attaches to the existing sagas. Until the test sends a line,
    the process also recovers other sagas, at the default interval.
    """
    shop = ReadingShop(plan, wire)
    hotel = bookings.Bookings(shop.sagas, plan.ledger)
    orders = iter(plan.many)

    async def wait_for_state(handle: Handle[Any]) -> SagaState:
        try:
            await handle.result()
        except SagaCompensated:
            return SagaState.COMPENSATED
        return SagaState.COMPLETED

    async def customer() -> None:
        for name in orders:
            if name.startswith(bookings.PREFIX):
                await hotel.place(name)
                wire.send_line("told", name, await shop.sagas.handle(name).status())
                continue
            saga = shop.parent_order if list_children(name) else shop.order
            if has_receipt(name):
                saga = shop.order_with_receipt
            state = await wait_for_state(await saga.with_id(name).start(name, is_declined(name)))
            for child in list_children(name):
                wire.send_line("told", child, await wait_for_state(shop.sagas.handle(child)))
            if has_receipt(name):
                await shop.sagas.handle(RECEIPT_PREFIX + name).result()
            wire.send_line("told", name, state)  # last, because the order is then not placed again

    async with shop.open_readers(), hotel.follow_repairs(), shop.coordinator:
        wire.send_line("open", shop.coordinator._require_engine().member)
        async with asyncio.TaskGroup() as customers:
            for _ in range(plan.occurrence):
                customers.create_task(customer())
        wire.send_line("idle")
        await asyncio.to_thread(wire.wait)
        await asyncio.to_thread(shop.aborter.close)


def is_declined(name: str) -> bool:
    """Return whether a saga must be compensated.

    Every third order is, with its attached child, and so is every second awaited child.
    """
    number, _, child = name.rpartition("-")[2].partition(".")
    return child != "detached" and int(number) % (2 if child == "awaited" else 3) == 0


def list_children(order: str) -> list[str]:
    """Return the saga ids of an order's children. Every fifth order has some."""
    has_children = int(order.rpartition("-")[2]) % 5 == 0
    return [f"{order}.{child}" for child in CHILDREN if has_children]


def has_receipt(order: str) -> bool:
    """Return whether an order has a receipt. Every fifth does, and none of those has children."""
    return int(order.rpartition("-")[2]) % 5 == 1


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
