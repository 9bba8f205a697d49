"""Implementations of one saga with three steps, each an UPDATE in a separate database.

All three databases are on one server. A saga debits one unit in each, so the totals show whether
every step ran once. In every case, steps that are not Syncpoint transactions use the same small
connection pool.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager

from psycopg import AsyncConnection

from syncpoint._bench.baseline_journal import GroupCommitJournal
from syncpoint._bench.sagas.prefill import prefill_sagas
from syncpoint._bench.transfers.baselines import Connection
from syncpoint._bench.transfers.syncpoint_case import temporary_log
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase
from syncpoint.coordinator import Coordinator
from syncpoint.participants.postgres import PostgreSQL
from syncpoint.saga import Sagas
from syncpoint.saga.definition.step import ExactlyOnceStepDecorator, PlainStepDecorator

STEPS = 3
POOL_SIZE = 8
"""Connections per database, equal to Syncpoint's default concurrency limit."""


class SagaCase(BenchCase):
    """Base class of saga cases. `does_nothing` omits the UPDATE, to measure the overhead alone."""

    def __init__(self, *, does_nothing: bool = False) -> None:
        super().__init__()
        self.changes = (0,) * STEPS if does_nothing else (-1,) * STEPS
        self._skips_update = does_nothing

    async def open(self, urls: Sequence[str], clients: int) -> None:
        self._idle: list[asyncio.LifoQueue[Connection]] = []
        for url in urls:
            queue: asyncio.LifoQueue[Connection] = asyncio.LifoQueue()
            self._idle.append(queue)
            for _ in range(min(clients, POOL_SIZE)):
                connecting = AsyncConnection.connect(url, autocommit=True)
                queue.put_nowait(await self._stack.enter_async_context(await connecting))

    @asynccontextmanager
    async def connection(self, step: int) -> AsyncIterator[Connection]:
        """Borrow a connection to this step's database, waiting if all are in use."""
        connection = await self._idle[step].get()
        try:
            yield connection
        finally:
            self._idle[step].put_nowait(connection)

    async def debit(self, step: int, account: int) -> None:
        """Debit one unit from `account` in this step's database."""
        if not self._skips_update:
            async with self.connection(step) as connection:
                await connection.execute(UPDATE_BALANCE, (-1, account))


class NoJournalBaseline(SagaCase):
    """Hand-written loop without a journal. A crash leaves unknown sagas half done."""

    async def transfer(self, source: int, target: int) -> None:
        for step in range(STEPS):
            await self.debit(step, source)


class JournalBaseline(SagaCase):
    """Hand-written loop that journals the start of a saga and each finished step.

    The journal would allow resuming after a crash, but recovery is not implemented.
    """

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls, clients)
        self._journal = self._stack.enter_context(GroupCommitJournal(self._temporary_file()))

    async def transfer(self, source: int, target: int) -> None:
        saga = await self._journal.begin(b"%d" % source)
        for step in range(STEPS):
            await self.debit(step, source)
            await self._journal.record_step(saga, step)


class PlainStepsCase(SagaCase):
    """Syncpoint saga with plain steps, default settings and a log in a new file.

    The log is prefilled with `ended` finished sagas. With `database_log` it is in the first
    database instead, and its usage is not counted.
    """

    def __init__(
        self, *, does_nothing: bool = False, ended: int = 0, database_log: bool = False
    ) -> None:
        super().__init__(does_nothing=does_nothing)
        self._finished = ended
        self._database_log = database_log

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls, clients)
        path = self._temporary_file()
        if self._finished:
            await prefill_sagas(path, self._finished)
        self.participants = [PostgreSQL(f"part{n}", url) for n, url in enumerate(urls)]
        url = f"sqlite:///{path}"
        if self._database_log:
            url = await self._stack.enter_async_context(temporary_log(urls[0]))
        coordinator = Coordinator(url, cluster="bench", participants=self.participants)
        self.sagas = Sagas(coordinator)
        self._buy = self._define()
        await self._open_coordinator(coordinator)

    async def transfer(self, source: int, target: int) -> None:
        await self._buy(source)

    def step_decorator(self, step: int) -> PlainStepDecorator | ExactlyOnceStepDecorator:
        """Return the `@sagas.step` decorator for this step."""
        return self.sagas.step(harmless=True, name=f"take{step}")

    async def run_step(self, step: int, account: int) -> None:
        """Run the body of this step."""
        await self.debit(step, account)

    def _define(self) -> Callable[[int], Awaitable[None]]:
        """Register the steps and the saga, and return the saga function."""
        steps = []
        for number in range(STEPS):

            async def take(account: int, number: int = number) -> None:
                await self.run_step(number, account)

            steps.append(self.step_decorator(number)(take))

        @self.sagas.saga
        async def buy(account: int) -> None:
            for step in steps:
                await step(account)

        return buy


class BarrierStepsCase(PlainStepsCase):
    """Saga whose steps take effect exactly once, through a barrier row in a local transaction."""

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls, clients)
        for participant in self.participants:
            await participant.barriers.create()

    def step_decorator(self, step: int) -> ExactlyOnceStepDecorator:
        participant = self.participants[step]
        return self.sagas.step(barrier=participant, harmless=True, name=f"take{step}")

    async def run_step(self, step: int, account: int) -> None:
        async with self.connection(step) as connection, self.sagas.barrier(connection):
            await connection.execute(UPDATE_BALANCE, (-1, account))


class TransactionalStepsCase(PlainStepsCase):
    """Saga whose steps are global transactions: exactly once, even across several databases."""

    def step_decorator(self, step: int) -> ExactlyOnceStepDecorator:
        return self.sagas.step(transactional=True, harmless=True, name=f"take{step}")

    async def run_step(self, step: int, account: int) -> None:
        connection = await self.participants[step].connection()
        await connection.execute(UPDATE_BALANCE, (-1, account))
