"""Read and settle the rows of a database's saga outbox; see `coordinator.saga_outbox`.

Each request is one transaction without session state, so it works behind a pooler, and a paused
worker holds no lock. Texts travel in hexadecimal, because a session may have any client encoding.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from contextlib import closing, suppress
from typing import Any, cast

import psycopg

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.saga_outbox import Hold, RowFilter, SagaOutboxRow, SagaOutboxSender
from syncpoint.coordinator.stores.postgresql import notifications
from syncpoint.coordinator.stores.postgresql.ddl import ADMIN_FIX
from syncpoint.coordinator.stores.postgresql.session import ScriptRunner

from .connection.server_connection import RESPONSE_TIMEOUT
from .resource_manager import PostgresResourceManager
from .sql import saga_outbox_table as table
from .sql.responses import DatabaseUnavailable, is_configuration_error

UNDEFINED_TABLE = "42P01"


class PostgresSagaOutbox:
    """Implementation of the `SagaOutbox` interface for one PostgreSQL participant."""

    def __init__(self, name: str, get_manager: Callable[[], PostgresResourceManager]) -> None:
        self.name = name
        self.has_table = False
        self._get_manager = get_manager

    @property
    def identity(self) -> str:
        """See `SagaOutbox.identity`."""
        return self._get_manager().server_info.identity

    def create_sender(self, participants: Sequence[object]) -> SagaOutboxSender:
        """See `SagaOutbox.create_sender`."""
        from .sending.sagas import PostgresSagaSender  # most programs never need it

        return PostgresSagaSender(participants)

    async def find_table(self) -> bool:
        """See `SagaOutbox.find_table`."""
        self.has_table = bool(await self.execute(table.FIND))
        return self.has_table

    async def read_due(self, rows: RowFilter, limit: int, retries: int) -> list[SagaOutboxRow]:
        """See `SagaOutbox.read_due`."""
        found = await self.execute(table.read_due_sql(rows, limit, retries))
        return [table.parse_row(rows.cluster, columns) for columns in found]

    async def read_sagas(
        self, rows: RowFilter, sagas: Collection[str], limit: int, *, held_only: bool = False
    ) -> list[SagaOutboxRow]:
        """See `SagaOutbox.read_sagas`."""
        found = await self.execute(table.read_sagas_sql(rows, sagas, limit, held_only=held_only))
        return [table.parse_row(rows.cluster, columns) for columns in found]

    async def settle(self, moved: Sequence[SagaOutboxRow], holds: Sequence[Hold]) -> None:
        """See `SagaOutbox.settle`."""
        if moved or holds:
            await self.execute(table.settle_sql(moved, holds))

    async def listen(self, wake: Callable[[], None]) -> None:
        """See `SagaOutbox.listen`. A pooler and a nearly full server are unsuitable."""
        with suppress(psycopg.Error, TransactionError, TimeoutError):  # the polls find the rows
            manager = self._get_manager()
            if manager.pool.is_behind_pooler:
                return
            ((_, unused),) = await self.execute(notifications.INSPECT_SERVER)
            if int(unused or 0) <= notifications.SPARE_CONNECTIONS:
                return
            async with asyncio.timeout(RESPONSE_TIMEOUT):
                connection = await manager.connect()
            with closing(connection):
                connection.channel.detach()
                connection.pgconn.notify_handler = None
                await notifications.receive_notifications(
                    _ListeningSession(cast("psycopg.AsyncConnection[Any]", connection.raw)),
                    {table.CHANNEL: table.CHANNEL},
                    lambda _channel, _text: wake(),
                    lambda _, unused: int(unused) >= notifications.SPARE_CONNECTIONS,
                    RESPONSE_TIMEOUT,
                )

    async def execute(self, statement: str) -> Sequence[Sequence[str | None]]:
        """Run a statement on a connection of the participant. A missing table has no rows."""
        reply = await self._get_manager().completer.execute(statement.encode())
        if reply.succeeded:
            return reply.rows
        if reply.sqlstate == UNDEFINED_TABLE:
            self.has_table = False
            return ()
        if is_configuration_error(reply.sqlstate):
            raise ConfigurationError(f"{reply}. Fix: {ADMIN_FIX}")
        raise DatabaseUnavailable(str(reply))


class _ListeningSession(ScriptRunner):
    query = ScriptRunner.run
