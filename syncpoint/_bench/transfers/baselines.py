"""Hand-written transfers on bare psycopg that use both databases in parallel.

`TwoPhaseBaseline` is their baseline: BEGIN, UPDATE and PREPARE TRANSACTION run in both databases
in parallel, then both COMMIT PREPARED do. It has no log, so a crash loses money. `LoggedBaseline`
logs each decision between the phases. `BestEffortBaseline` omits the prepare, and
`SingleDatabaseBaseline` the second database.

Connections are opened in advance and held for a whole transfer. `max_concurrency` limits concurrent
transfers, because a low limit gives higher throughput; None means no limit.
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import Sequence
from typing import Any

from psycopg import AsyncConnection

from syncpoint._bench.baseline_journal import GroupCommitJournal
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase

Connection = AsyncConnection[Any]


class HandwrittenCase(BenchCase):
    """Base class with connections and a concurrency limit. Subclasses implement `_run_transfer`."""

    _autocommit = True

    def __init__(self, max_concurrency: int | None) -> None:
        super().__init__()
        self._max_concurrency = max_concurrency

    async def open(self, urls: Sequence[str], clients: int) -> None:
        size = min(clients, self._max_concurrency or clients)
        self._semaphore = asyncio.Semaphore(size)
        self._idle = [[await self._connect(url) for url in urls] for _ in range(size)]

    async def transfer(self, source: int, target: int) -> None:
        async with self._semaphore:
            connections = self._idle.pop()
            await self._run_transfer(connections, source, target)
            self._idle.append(connections)

    async def _run_transfer(self, connections: list[Connection], source: int, target: int) -> None:
        raise NotImplementedError

    async def _connect(self, url: str) -> Connection:
        return await self._stack.enter_async_context(
            await AsyncConnection.connect(url, autocommit=self._autocommit)
        )


class TwoPhaseBaseline(HandwrittenCase):
    """Prepares in parallel, then commits in parallel."""

    def __init__(self, max_concurrency: int | None) -> None:
        super().__init__(max_concurrency)
        self._numbers = itertools.count()
        self._prefix = secrets.token_hex(8)

    async def _run_transfer(self, connections: list[Connection], source: int, target: int) -> None:
        first, second = connections
        number = next(self._numbers)
        name = f"hand:{self._prefix}:{number}"
        prepare = f"PREPARE TRANSACTION '{name}'".encode()
        commit = f"COMMIT PREPARED '{name}'".encode()
        await asyncio.gather(
            _begin_and_update(first, -1, source, prepare),
            _begin_and_update(second, 1, target, prepare),
        )
        await self._record_decision(number)
        await asyncio.gather(first.execute(commit), second.execute(commit))

    async def _record_decision(self, number: int) -> None:
        """Hook that runs after both databases have prepared."""


class LoggedBaseline(TwoPhaseBaseline):
    """Two-phase commit with the simplest possible decision log, which any coordinator needs.

    The log is never read: there is no recovery.
    """

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls, clients)
        self._log = self._stack.enter_context(GroupCommitJournal(self._temporary_file()))

    async def _record_decision(self, number: int) -> None:
        await self._log.record_step(number, 0)


class BestEffortBaseline(HandwrittenCase):
    """Plain COMMIT in both databases in parallel. A failure between them leaves half a transfer."""

    async def _run_transfer(self, connections: list[Connection], source: int, target: int) -> None:
        first, second = connections
        await asyncio.gather(
            _begin_and_update(first, -1, source), _begin_and_update(second, 1, target)
        )
        await asyncio.gather(first.execute(b"COMMIT"), second.execute(b"COMMIT"))


class SingleDatabaseBaseline(HandwrittenCase):
    """A plain transaction in the first database, which holds both accounts."""

    changes = (0, 0)

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls[:1], clients)

    async def _run_transfer(self, connections: list[Connection], source: int, target: int) -> None:
        (connection,) = connections
        await _begin_and_update(connection, -1, source)
        await connection.execute(UPDATE_BALANCE, (1, target))
        await connection.execute(b"COMMIT")


async def _begin_and_update(
    connection: Connection, amount: int, account: int, final_statement: bytes | None = None
) -> None:
    await connection.execute(b"BEGIN")
    await connection.execute(UPDATE_BALANCE, (amount, account))
    if final_statement is not None:
        await connection.execute(final_statement)
