"""Saga barriers in a PostgreSQL database; see `coordinator.barrier`.

A step runs on its own connection. Closing and purging barriers use the participant's connections.

Closing waits a second for an open transaction of the step, and must then be repeated. The server
ends an idle one at the step's deadline.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import psycopg

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.stores.postgresql.ddl import (
    ADMIN_FIX,
    INVALID_SCHEMA_NAME,
    WITHOUT_CREATE_FIX,
)
from syncpoint.coordinator.transaction.decorator import walk_causes

from . import barrier_table
from .barrier_table import TABLE, BarrierStatus, BarrierTable
from .barrier_transaction import BarrierTransaction, purged_run_error
from .connection.factory import ConnectionFactory
from .diagnostics.read_only_session import open_read_only
from .driver_reports import is_transient_driver_error
from .resource_manager import PostgresResourceManager
from .sql.replication import UNCONFIRMED
from .sql.responses import (
    DatabaseUnavailable,
    PostgresReply,
    abort_if_unavailable,
    is_configuration_error,
)

CLOSE_TIMEOUT = 1.0
"""Seconds for which `close` waits for a running operation before it raises."""

CHECK_TIMEOUT = 20.0

UNDEFINED_TABLE = "42P01"


class PostgreSQLBarriers:
    """Implementation of the `BarrierStore` interface for one PostgreSQL participant."""

    def __init__(
        self,
        name: str,
        factory: ConnectionFactory,
        get_manager: Callable[[], PostgresResourceManager],
    ) -> None:
        self._name = name
        self._factory = factory
        self._get_manager = get_manager
        self._cached_table: tuple[PostgresResourceManager, BarrierTable] | None = None

    async def barrier(
        self, row: BarrierRow, *, timeout: float
    ) -> Callable[[Any], BarrierTransaction]:
        """Return a factory of barrier transactions on the step's own connection or session."""
        with abort_if_unavailable():
            table = await self._get_table()
        return partial(BarrierTransaction, self._name, table, row, time.monotonic() + timeout)

    async def close(self, row: BarrierRow) -> bytes | None:
        """Prevent an operation from starting; return its result if it has already run."""
        table = await self._get_table()
        reply = await self._execute(table.close_sql(row, int(CLOSE_TIMEOUT * 1000)))
        if reply.replication_unconfirmed:
            raise DatabaseUnavailable(f"the barrier of {self._name} is {UNCONFIRMED}")
        ((status, result),) = reply.rows
        match status:
            case BarrierStatus.INSERTED | BarrierStatus.CLOSED:
                return None
            case BarrierStatus.COMPLETED:
                return bytes.fromhex(result or "")
            case BarrierStatus.PURGED:
                raise purged_run_error(self._name, row)
        raise ProtocolError(f"{self._name} is a different database than when it was opened")

    def is_outage(self, error: BaseException) -> bool:
        """Return True if the error or one of its causes is a transient driver error."""
        return any(map(is_transient_driver_error, walk_causes(error)))

    async def forget(self, before: RunId, limit: int) -> int:
        """Raise the horizon and delete up to `limit` older rows; return the number deleted."""
        if await self._find_table_name() is None:
            return 0
        table = await self._get_table()
        await self._execute(table.raise_horizon_sql(before))
        reply = await self._execute(table.delete_sql(before, limit))
        return int(reply.tag.removeprefix("DELETE "))

    async def check(self) -> Finding | None:
        """Report whether the barrier table exists; return None if the server cannot be queried."""
        try:
            async with asyncio.timeout(CHECK_TIMEOUT), open_read_only(self._factory) as reader:
                rows = await reader.fetch(barrier_table.FIND, dict[str, str])
        except (psycopg.Error, DatabaseUnavailable, ConfigurationError, TimeoutError):
            return None
        if rows:
            return Finding("barriers", Level.OK, f"table {TABLE} exists, for saga steps")
        problem, _, fix = self._missing_table_message().partition(". Fix: ")
        return Finding("barriers", Level.MUST_CHANGE, f"{problem}, and saga steps need it", fix)

    async def create(self) -> bool:
        """Create the table; return False if it already exists."""
        if await self._find_table_name():
            return False
        try:
            await self._execute(barrier_table.CREATE)
        except DatabaseUnavailable:
            if (
                await self._find_table_name()
            ):  # IF NOT EXISTS fails when it races with another CREATE
                return False
            raise
        return True

    async def _find_table_name(self) -> str | None:
        """Return the table's schema-qualified name, or None if it does not exist."""
        reply = await self._execute(barrier_table.FIND)
        return reply.rows[0][0] if reply.rows else None

    async def _get_table(self) -> BarrierTable:
        """Return the barrier table, cached while the participant is open.

        If the server has a clone it is not cached, because only the current incarnation
        distinguishes the two.
        """
        manager = self._get_manager()
        if (
            self._cached_table is not None
            and self._cached_table[0] is manager
            and not manager.clones
        ):
            return self._cached_table[1]
        name = await self._find_table_name()
        if name is None:
            raise ConfigurationError(self._missing_table_message())
        incarnation = await manager.fetch_incarnation() if manager.clones else 0
        table = BarrierTable(
            name, manager.server_info.database, manager.server_info.system_identifier, incarnation
        )
        self._cached_table = manager, table
        return table

    def _missing_table_message(self) -> str:
        return (
            f"{self._name} has no table {TABLE}. Fix: create it with `syncpoint barrier create "
            f"{self._name}`{WITHOUT_CREATE_FIX}"
        )

    async def _execute(self, statement: str) -> PostgresReply:
        reply = await self._get_manager().completer.execute(statement.encode())
        if reply.succeeded:
            return reply
        if reply.sqlstate == UNDEFINED_TABLE:
            self._cached_table = None
            raise ConfigurationError(self._missing_table_message())
        if is_configuration_error(reply.sqlstate) or reply.sqlstate == INVALID_SCHEMA_NAME:
            raise ConfigurationError(f"{self._name}: {reply}. Fix: {ADMIN_FIX}")
        raise DatabaseUnavailable(f"barrier query on {self._name} failed: {reply}")
