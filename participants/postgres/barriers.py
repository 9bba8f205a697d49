"""Saga barriers in a PostgreSQL database; see `coordinator.barrier`.

A step runs on its own connection. Closing and purging barriers use the participant's connections.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

import psycopg

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.errors import ConfigurationError, ProtocolError
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.transaction.decorator import causes
from syncpoint.participants.postgres import barrier_table
from syncpoint.participants.postgres.barrier_block import Block, forgotten
from syncpoint.participants.postgres.barrier_table import TABLE, Place, Standing
from syncpoint.participants.postgres.leased import may_pass
from syncpoint.participants.postgres.onlooker import onlooker
from syncpoint.participants.postgres.replication import UNCONFIRMED
from syncpoint.participants.postgres.replies import DatabaseUnavailable, Reply, is_configuration
from syncpoint.participants.postgres.sources import Source

if TYPE_CHECKING:
    from syncpoint.participants.postgres.opened import OpenedPostgreSQL

CLOSE_SECONDS_MAX = 1.0
"""Seconds for which `close` waits for a running operation before it raises."""

CHECK_SECONDS_MAX = 20.0

UNDEFINED_TABLE = "42P01"


class PostgreSQLBarriers:
    """Implementation of the `Barriers` interface for one PostgreSQL participant."""

    def __init__(
        self, name: str, factory: Source, get_manager: Callable[[], OpenedPostgreSQL]
    ) -> None:
        self._name = name
        self._source = factory
        self._opened = get_manager
        self._place: tuple[OpenedPostgreSQL, Place] | None = None

    async def barrier(self, row: BarrierRow, *, timeout: float) -> Callable[[Any], Block]:
        """Return a factory of barrier transactions on psycopg or SQLAlchemy connections."""
        table = await self._found()
        return partial(Block, self._name, table, row, time.monotonic() + timeout)

    async def close(self, row: BarrierRow) -> bytes | None:
        """Prevent an operation from starting; return its result if it has already run."""
        table = await self._found()
        reply = await self._ask(table.close(row, int(CLOSE_SECONDS_MAX * 1000)))
        if reply.replication_unconfirmed:
            raise DatabaseUnavailable(f"the barrier of {self._name} is {UNCONFIRMED}")
        ((status, result),) = reply.rows
        match status:
            case Standing.OURS | Standing.CLOSED:
                return None
            case Standing.HAPPENED:
                return bytes.fromhex(result or "")
            case Standing.FORGOTTEN:
                raise forgotten(self._name, row)
        raise ProtocolError(f"{self._name} is a different database than when it was opened")

    def is_outage(self, error: BaseException) -> bool:
        """Return True if the error or one of its causes is a transient psycopg error."""
        return any(isinstance(cause, psycopg.Error) and may_pass(cause) for cause in causes(error))

    async def forget(self, before: RunId, limit: int) -> int:
        """Raise the horizon and delete up to `limit` older rows; return the number deleted."""
        if await self._find() is None:
            return 0
        table = await self._found()
        await self._ask(table.raise_horizon(before))
        reply = await self._ask(table.delete(before, limit))
        return int(reply.tag.removeprefix("DELETE "))

    async def check(self) -> Finding | None:
        """Report whether the barrier table exists; return None if the server cannot be queried."""
        try:
            async with asyncio.timeout(CHECK_SECONDS_MAX), onlooker(self._source) as reader:
                rows = await reader.ask(barrier_table.FIND, dict[str, str])
        except (psycopg.Error, DatabaseUnavailable, ConfigurationError, TimeoutError):
            return None
        if rows:
            return Finding("barriers", Level.OK, f"table {TABLE} exists, for saga steps")
        problem, _, fix = self._missing().partition(". Fix: ")
        return Finding("barriers", Level.MUST_CHANGE, f"{problem}, and saga steps need it", fix)

    async def create(self) -> bool:
        """Create the table; return False if it already exists."""
        if await self._find():
            return False
        try:
            await self._ask(barrier_table.CREATE)
        except DatabaseUnavailable:
            if await self._find():  # IF NOT EXISTS fails when it races with another CREATE
                return False
            raise
        return True

    async def _find(self) -> str | None:
        """Return the table's schema-qualified name, or None if it does not exist."""
        reply = await self._ask(barrier_table.FIND)
        return reply.rows[0][0] if reply.rows else None

    async def _found(self) -> Place:
        """Return the barrier table, cached while the participant is open.

        If the server has a clone it is not cached, because only the current incarnation
        distinguishes the two.
        """
        manager = self._opened()
        if self._place is not None and self._place[0] is manager and not manager.copies:
            return self._place[1]
        name = await self._find()
        if name is None:
            raise ConfigurationError(self._missing())
        incarnation = await manager.life() if manager.copies else 0
        table = Place(
            name, manager.greeting.database, manager.greeting.system_identifier, incarnation
        )
        self._place = manager, table
        return table

    def _missing(self) -> str:
        return (
            f"{self._name} has no table {TABLE}. Fix: create it with `syncpoint barrier create "
            f"{self._name}`"
        )

    async def _ask(self, statement: str) -> Reply:
        reply = await self._opened().finisher.ask(statement.encode())
        if reply.succeeded:
            return reply
        if reply.sqlstate == UNDEFINED_TABLE:
            self._place = None
            raise ConfigurationError(self._missing())
        if is_configuration(reply.sqlstate):
            raise ConfigurationError(
                f"{self._name}: {reply}. Fix: have an administrator run what `syncpoint barrier "
                f"create {self._name} --print` prints"
            )
        raise DatabaseUnavailable(f"barrier query on {self._name} failed: {reply}")
