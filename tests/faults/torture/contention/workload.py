"""The work that a victim holds when a lasting fault begins. It uses only the public API."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from datetime import timedelta

import psycopg

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace

TIMEOUT = 5.0
"""The timeout of the transactions and the transactional step, and the plain step's duration."""
TRANSACTIONS = "transactions"
TRANSACTIONAL_STEP = "transactional-step"
PLAIN_STEP = "plain-step"
WAITERS = {TRANSACTIONS: 2, TRANSACTIONAL_STEP: 0}
"""The rows that the victim locks, and the number of its other sessions that wait for each."""
ENQUEUED = tuple(f"enqueued-{number}" for number in range(6))
"""The sagas that become due during the fault, so that an unfit worker may claim them."""
SAGAS = (TRANSACTIONAL_STEP, PLAIN_STEP, *ENQUEUED)
CONTENTION_TABLES = """
CREATE TABLE contended (name text PRIMARY KEY, updates int NOT NULL DEFAULT 0);
CREATE TABLE finished_saga (name text NOT NULL, process text NOT NULL);
"""


def format_update(row: str) -> str:
    """Return a statement without parameters, so that `pg_stat_activity` shows its row."""
    return f"UPDATE contended SET updates = updates + 1 WHERE name = '{row}'"


class ContentionWorkload:
    """Sagas that any process finishes at once, except the one in which `hold` starts them."""

    def __init__(
        self, coordinator: Coordinator, sagas: Sagas, database: PostgreSQL, process: str
    ) -> None:
        self._coordinator = coordinator
        self._database = database
        self._slow_steps: dict[str, asyncio.Event] = {}

        @sagas.step(harmless=True, name="quote")
        async def quote(name: str) -> None:
            await self._delay_first_call(name, TIMEOUT)

        # Without `attempts`, the victim's timeout would park the saga.
        @sagas.step(transactional=True, pivot=True, timeout=TIMEOUT, attempts=8, name="take")
        async def take(name: str) -> None:
            await self._update(name)
            await self._delay_first_call(name, 2 * TIMEOUT)

        @sagas.step(transactional=True, retriable=True, timeout=TIMEOUT, name="finish")
        async def finish(name: str) -> None:
            connection = await database.connection()
            await connection.execute("INSERT INTO finished_saga VALUES (%s, %s)", (name, process))

        @sagas.saga(name="sale")
        async def sale(name: str) -> None:
            if name.endswith(PLAIN_STEP):
                await quote(name)
            await take(name)
            await finish(name)

        self._sale = sale

    async def hold(self, prefix: str) -> None:
        """Start the work, and return when its transactions have timed out.

        They begin last, so their sessions prove to an observer that both steps are running.
        """
        for name in (f"{prefix}/{saga}" for saga in ENQUEUED):
            await self._sale.with_id(name).at(timedelta(seconds=TIMEOUT)).enqueue(name)
        for name in (f"{prefix}/{PLAIN_STEP}", f"{prefix}/{TRANSACTIONAL_STEP}"):
            running = asyncio.Event()
            self._slow_steps[name] = running
            await self._sale.with_id(name).start(name)
            await running.wait()
        async with asyncio.TaskGroup() as group:
            for number in range(1 + WAITERS[TRANSACTIONS]):
                # Each is its own workload, so that they can also take a small pool's reserved slot.
                name = f"contender-{number}"
                group.create_task(self._lock_until_timeout(f"{prefix}/{TRANSACTIONS}", name))

    async def _lock_until_timeout(self, row: str, name: str) -> None:
        with suppress(TransactionError, psycopg.Error):
            async with self._coordinator.transaction(timeout=TIMEOUT, name=name):
                await self._update(row)
                await pace(2 * TIMEOUT)

    async def _update(self, row: str) -> None:
        connection = await self._database.connection()
        await connection.execute(format_update(row))

    async def _delay_first_call(self, name: str, seconds: float) -> None:
        if running := self._slow_steps.pop(name, None):
            running.set()
            await pace(seconds)
