"""The operations of a client process. Release 0.9.0 can run them too."""

from __future__ import annotations

import logging
import random
import time
from collections.abc import Sequence

import psycopg

from syncpoint import (
    AlreadyDecided,
    Coordinator,
    HeuristicOutcome,
    LockLost,
    OutcomeUnknown,
    ProtocolError,
    SagaCompensated,
    Sagas,
    Settings,
    TransactionError,
)
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.faults.timing import pace
from tests.faults.torture.contention.workload import ContentionWorkload
from tests.faults.torture.failover.model import DATABASES, ClientPlan, Kind, Outcome, Response

SETTINGS = Settings(timeout=6, max_timeout=10, retention=120, sweep_interval=0.5, max_backoff=1)
LOCK_TTL = 1.0
MAX_READ_DELAY = 0.1
KEYS_PER_SECOND = 2
MEAN_KEY_AGE = 8.0
"""Seconds. Clients repeat keys from before the latest fault."""
INSERT = (
    "INSERT INTO effect (operation, kind, step, branches, name, token, transaction) "
    "VALUES (%s, %s, %s, %s, %s, %s, %s)"
)
READ_TOTAL = (
    "SELECT count(*), coalesce(sum(hashtext(operation || step)), 0) FROM effect WHERE branches = 2"
)


class Declined(Exception):
    """The pivot of a saga was refused."""


def classify(kind: Kind, error: Exception) -> Outcome:
    """Return the outcome that an exception promises to the caller."""
    if isinstance(error, AlreadyDecided):
        return "repeat"
    if isinstance(error, SagaCompensated):
        return "aborted"
    if isinstance(error, OutcomeUnknown | HeuristicOutcome):
        return "unknown"
    is_documented = isinstance(error, TransactionError | DatabaseUnavailable | psycopg.Error)
    if not is_documented or isinstance(error, ProtocolError):
        return "unexpected"
    return "unknown" if kind == "saga" else "aborted"


class Workload:
    """A coordinator with two databases, and one method for each kind of operation."""

    def __init__(self, plan: ClientPlan) -> None:
        self._plan = plan
        self.databases = {
            name: PostgreSQL(name, url, pool_size=6)
            for name, url in zip(DATABASES, plan.urls, strict=True)
        }
        self.coordinator = Coordinator(
            plan.log, cluster="torture", participants=[*self.databases.values()], settings=SETTINGS
        )
        sagas = Sagas(self.coordinator)
        self._order = self._define_saga(sagas)
        if plan.has_contention:
            ledger = self.databases["ledger"]
            self.contention = ContentionWorkload(self.coordinator, sagas, ledger, plan.name)

    async def run(self, operation: str, kind: Kind, draw: random.Random) -> Response:
        """Run one operation and return its response."""
        name, outcome, message = self._draw_name(kind, draw), "committed", ""
        started, totals = self._elapsed(), ()
        one = [draw.choice(DATABASES)]
        try:
            if kind == "saga":
                await self._order.with_id(operation)(operation, draw.random() < 0.3)
            elif kind == "snapshot":
                totals = await self._read_totals(draw)
            elif kind == "fenced":
                delay = 1.5 * LOCK_TTL if draw.random() < 0.1 else 0
                await self._write_fenced(operation, name, draw.choice((one, DATABASES)), delay)
            else:
                choices = {"single": one, "payment": draw.choice((one, DATABASES))}
                databases = choices.get(kind, DATABASES)
                async with self.coordinator.transaction(key=name or None) as transaction:
                    # Reading the id would rule out a one-phase commit.
                    global_id = transaction.id if kind == "transfer" else ""
                    await self._write(databases, operation, kind, name=name, global_id=global_id)
        except Exception as error:
            outcome, message = classify(kind, error), f"{type(error).__name__}: {error}"
            if outcome == "unexpected":
                logging.exception("%s failed", operation)
        return Response(operation, kind, outcome, name, message, started, self._elapsed(), totals)

    async def _read_totals(self, draw: random.Random) -> tuple[tuple[int, int], ...]:
        """Read both databases in one snapshot, with time for commits and faults in between."""
        totals = []
        async with self.coordinator.snapshot(*self.databases.values()):
            for database in self.databases.values():
                await pace(draw.uniform(0, MAX_READ_DELAY))
                connection = await database.connection()
                cursor = await connection.execute(READ_TOTAL, prepare=False)
                totals.append(await cursor.fetchone())
        return tuple(totals)

    def _elapsed(self) -> float:
        return time.monotonic() - self._plan.epoch

    def _draw_name(self, kind: Kind, draw: random.Random) -> str:
        if kind == "payment":
            age = draw.choice((0, draw.expovariate(1 / MEAN_KEY_AGE)))
            return f"key:{int((self._elapsed() - age) * KEYS_PER_SECOND)}"
        return f"lock:{draw.randrange(2)}" if kind == "fenced" else ""

    async def _write(self, databases, operation, kind, step="", name="", lock=None, global_id=""):
        row = operation, kind, step, len(databases), name, lock.token if lock else 0, global_id
        for database in databases:
            connection = await self.databases[database].connection(lock=lock)
            await connection.execute(INSERT, row, prepare=False)

    async def _write_fenced(self, operation, name, databases: Sequence[str], delay: float) -> None:
        """Write under a lock. A delay beyond the ttl makes this client a former holder."""
        has_committed = False
        try:
            async with self.coordinator.lock(name, ttl=LOCK_TTL, wait=LOCK_TTL) as lock:
                await pace(delay)
                async with self.coordinator.transaction():
                    await self._write(databases, operation, "fenced", name=name, lock=lock)
                has_committed = True
        except LockLost:
            if not has_committed:
                raise

    def _define_saga(self, sagas: Sagas):
        async def write_behind_barrier(saga: str, step: str) -> None:
            connection = await psycopg.AsyncConnection.connect(self._plan.barrier_url)
            async with connection, sagas.barrier(connection):
                await connection.execute(INSERT, (saga, "saga", step, 1, "", 0, ""))

        @sagas.step(barrier=self.databases["ledger"], name="reserve")
        async def reserve(saga: str) -> None:
            await write_behind_barrier(saga, "reserve")

        @reserve.compensation
        async def release(result: None, saga: str) -> None:
            await write_behind_barrier(saga, "release")

        @sagas.step(transactional=True, name="invoice")
        async def invoice(saga: str) -> None:
            await self._write(DATABASES, saga, "saga", "invoice")

        @invoice.compensation
        async def credit(result: None, saga: str) -> None:
            await self._write(DATABASES, saga, "saga", "credit")

        @sagas.step(transactional=True, pivot=True, errors=(Declined,), name="pay")
        async def pay(saga: str, is_declined: bool) -> None:
            if is_declined:
                raise Declined(saga)
            await self._write(DATABASES, saga, "saga", "pay")

        @sagas.saga(name="order")
        async def order(saga: str, is_declined: bool) -> None:
            await reserve(saga)
            await invoice(saga)
            await pay(saga, is_declined)

        return order

    async def open(self) -> None:
        """Open the coordinator and create its tables, retrying while a server is unavailable."""
        while True:
            try:
                if self.coordinator.is_closed:
                    await self.coordinator.open()
                for database in self.databases.values():
                    await database._fences.create()
                await self.databases["ledger"].barriers.create()
            except (TransactionError, DatabaseUnavailable, psycopg.Error) as error:
                logging.warning("cannot open yet: %s", error)
                await pace(0.5)
            else:
                return
