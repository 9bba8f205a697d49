"""The benchmark's transfer with Syncpoint. Unless a subclass overrides it, it runs in parallel."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack

from msgspec.structs import replace

from syncpoint._bench.usage import LogUsage, LogUsageCounter
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase
from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.participants.postgres import PostgreSQL


class SyncpointCase(BenchCase):
    """Transfers with Syncpoint. Log usage is counted only for a SQLite log.

    Args:
        max_concurrency: The concurrency limit and pool size, to match a bounded baseline. None uses
            the default settings.
        log: The log's URL. Defaults to a new file.
        retention: Seconds for which the log keeps records.
    """

    _attempts = 1

    def __init__(
        self,
        max_concurrency: int | None = None,
        *,
        log: str | None = None,
        retention: float | None = None,
    ) -> None:
        self._max_concurrency = max_concurrency
        self._log = log
        self._retention = retention

    async def open(self, urls: Sequence[str], clients: int) -> None:
        self._stack = ExitStack()
        log = self._log
        if log is None:
            directory = tempfile.TemporaryDirectory(prefix="syncpoint-bench-")
            log = f"sqlite:///{self._stack.enter_context(directory)}/syncpoint.db"
        settings = Settings()
        if self._max_concurrency is not None:
            settings = replace(settings, active_most=self._max_concurrency)
        if self._retention is not None:
            settings = replace(settings, retention=self._retention)
        first = self._create_participant("accounts", urls[0])
        second = self._create_participant("ledger", urls[1])
        self._coordinator = coordinator = Coordinator(
            log, cluster="bench", participants=[first, second], settings=settings
        )

        @coordinator.transactional(attempts=self._attempts)
        async def transfer(source: int, target: int) -> None:
            await self._run_transfer(first, second, source, target)

        self._transfer = transfer
        await coordinator.open()
        opened_log = coordinator.engine().log
        self._counter = LogUsageCounter(opened_log) if isinstance(opened_log, SQLiteLog) else None

    async def transfer(self, source: int, target: int) -> None:
        await self._transfer(source, target)

    def log_usage(self) -> LogUsage | None:
        return None if self._counter is None else self._counter.usage()

    async def close(self) -> None:
        self.deadlocks = self._coordinator.engine().stats.deadlocks
        await self._coordinator.close()
        self._stack.close()

    def _create_participant(self, name: str, url: str) -> PostgreSQL:
        if self._max_concurrency is None:
            return PostgreSQL(name, url)
        return PostgreSQL(name, url, pool_size=self._max_concurrency)

    async def _run_transfer(
        self, first: PostgreSQL, second: PostgreSQL, source: int, target: int
    ) -> None:
        await asyncio.gather(
            self._update_balance(first, -1, source), self._update_balance(second, 1, target)
        )

    async def _update_balance(self, database: PostgreSQL, amount: int, account: int) -> None:
        connection = await database.connection()
        await connection.execute(UPDATE_BALANCE, (amount, account))
