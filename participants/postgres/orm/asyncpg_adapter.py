"""The adapter for an asyncpg connection that SQLAlchemy owns.

Both libraries track transactions, and have no public way to do that without messages of their own.
This module sets their private state instead. If a name is missing, it lets them send the messages.
"""

from __future__ import annotations

from typing import Any

import asyncpg
from sqlalchemy.util import greenlet_spawn

from ...orm import sqlalchemy_compat
from ..connection.asyncpg_driver import AsyncpgDriver
from ..connection.driver import ConnectionState

_STARTED = getattr(getattr(asyncpg.transaction, "TransactionState", None), "STARTED", None)
_HAS_PRIVATE_NAMES = (
    _STARTED is not None
    and all(hasattr(asyncpg.Connection, name) for name in ("_top_xact", "_copy_out"))
    and hasattr(asyncpg.transaction.Transaction, "_state")
)


class AdaptedAsyncpgDriver(AsyncpgDriver):
    """Adapter that begins and ends through SQLAlchemy's DBAPI layer, which tracks both."""

    def __init__(self, dbapi_connection: Any) -> None:
        super().__init__(dbapi_connection.driver_connection)
        self._dbapi_connection = dbapi_connection
        self.merges_messages = (
            _HAS_PRIVATE_NAMES
            and not hasattr(type(self.raw), "__getattr__")  # the proxy of an asyncpg pool
            and sqlalchemy_compat.can_track_transaction(dbapi_connection)
        )

    async def begin(self) -> None:
        await self.run_queued("SELECT 1")  # that layer begins only for a statement

    async def begin_direct(self) -> None:
        """Make both libraries track the transaction that `restart_sql` will begin."""
        layer = self._dbapi_connection
        if not self.merges_messages or layer.autocommit:
            await self.begin()
            return
        level = layer.isolation_level
        transaction = self.raw.transaction(isolation=level)
        transaction._state = _STARTED
        self._track(transaction)
        isolation = f" ISOLATION LEVEL {level.replace('_', ' ')}" if level else ""
        modes = " READ ONLY" * bool(layer.readonly) + " DEFERRABLE" * bool(layer.deferrable)
        self.restart_sql = f"BEGIN{isolation}{modes}"

    def _track(self, transaction: object) -> None:
        self.raw._top_xact = transaction
        sqlalchemy_compat.track_transaction(self._dbapi_connection, transaction)

    async def _copy(self, query: str, output: object, timeout: float) -> str:
        if query.lstrip().startswith("SELECT"):
            return await super()._copy(query, output, timeout)
        return str(await self.raw._copy_out(query, output, timeout))

    async def run_queued(self, statement: str) -> int:
        """Use that layer's lock. `run` avoids the layer, which caches every statement."""
        return await greenlet_spawn(self._run_on_cursor, statement)

    def _run_on_cursor(self, statement: str) -> int:
        cursor = self._dbapi_connection.cursor()
        try:
            cursor.execute(statement)
            return int(cursor.rowcount)
        finally:
            cursor.close()

    async def end(self) -> None:
        if self.merges_messages and self.state is ConnectionState.IDLE:
            self._track(None)
        else:
            await greenlet_spawn(self._dbapi_connection.rollback)
