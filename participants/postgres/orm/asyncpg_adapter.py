"""The adapter for an asyncpg connection that SQLAlchemy owns."""

from __future__ import annotations

from contextlib import closing
from typing import Any

from sqlalchemy.util import greenlet_spawn

from ..connection.asyncpg_driver import AsyncpgDriver
from ..connection.driver import ConnectionState


class AdaptedAsyncpgDriver(AsyncpgDriver):
    """Adapter that begins and ends through SQLAlchemy's DBAPI layer, which tracks both."""

    def __init__(self, dbapi_connection: Any) -> None:
        super().__init__(dbapi_connection.driver_connection)
        self._dbapi_connection = dbapi_connection

    async def begin(self) -> None:
        await self.run_queued("SELECT 1")  # that layer begins only for a statement

    async def begin_direct(self) -> None:
        """Begin with an empty batch, for which asyncpg sends nothing once it has prepared it.

        asyncpg names that prepared statement itself, so the name could collide behind a pooler.
        """
        await greenlet_spawn(self._run_empty_batch)
        if self.state is ConnectionState.IDLE:  # DBAPI allows that layer to skip an empty batch
            await self.begin()

    def _run_empty_batch(self) -> None:
        with closing(self._dbapi_connection.cursor()) as cursor:
            cursor.executemany("SELECT 1", [])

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
        await greenlet_spawn(self._dbapi_connection.rollback)
