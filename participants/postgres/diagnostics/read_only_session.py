"""A read-only session for `check` and `show`, connected as the participant connects.

Each result is fetched as one JSON text. That makes it independent of the adapters that the user has
registered, and tolerant of names from databases with other encodings.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from psycopg import BaseConnection

from ..connection.factory import ConnectionFactory
from ..connection.server_connection import ServerConnection
from ..sql.responses import DatabaseUnavailable, PostgresReply


class QueryFailed(DatabaseUnavailable):
    """The server rejected a diagnostic query, or the connection was lost."""

    def __init__(self, reply: PostgresReply) -> None:
        super().__init__(str(reply))
        self.sqlstate = reply.sqlstate


class ReadOnlySession:
    """A session that runs queries in a read-only transaction."""

    def __init__(self, raw: BaseConnection[object]) -> None:
        self._session = ServerConnection(raw)
        self.version: int = raw.pgconn.server_version
        self.process_id: int = raw.pgconn.backend_pid
        """The process id reported at connection time; a pooler makes one up."""
        # A SQL_ASCII database refuses to send invalid UTF-8 to a UTF8 client.
        is_sql_ascii = raw.pgconn.parameter_status(b"server_encoding") == b"SQL_ASCII"
        self._encoding = "SQL_ASCII" if is_sql_ascii else "UTF8"

    async def begin(self) -> None:
        modes = "ISOLATION LEVEL READ COMMITTED, READ ONLY"
        await self._send(f"BEGIN {modes}; SET LOCAL client_encoding = '{self._encoding}'")

    async def limit_statements(self, seconds: float) -> None:
        """Set a timeout in the server, where a lock wait would outlast a closed connection."""
        await self._send(f"SET LOCAL statement_timeout = {round(seconds * 1000)}")

    async def end(self) -> None:
        await self._send("COMMIT")

    async def fetch[T](self, query: str, row_type: type[T]) -> list[T]:
        """Run a SELECT and convert each row to `row_type`; raise `QueryFailed` on error."""
        reply = await self._send(f"SELECT coalesce(json_agg(found), '[]') FROM ({query}) AS found")
        rows = msgspec.json.decode(reply.rows[0][0] or "[]")
        return [msgspec.convert(row, row_type) for row in rows]

    async def try_fetch_column(self, query: str) -> list[Any]:
        """Return a query's only column, or no rows if it fails or a table is locked."""
        await self._send("SAVEPOINT attempt; SET LOCAL lock_timeout = '100ms'")
        try:
            rows = await self.fetch(query, dict[str, Any])
        except QueryFailed:
            rows = []
        await self._send("ROLLBACK TO attempt; RELEASE attempt")  # releases the tables' locks
        return [value for row in rows for value in row.values()]

    async def _send(self, statement: str) -> PostgresReply:
        reply = await self._session.execute(statement.encode())
        if not reply.succeeded:
            raise QueryFailed(reply)
        return reply

    def close(self) -> None:
        self._session.close()


@asynccontextmanager
async def open_read_only(factory: ConnectionFactory) -> AsyncIterator[ReadOnlySession]:
    """Yield a session in a read-only transaction. Connection errors propagate."""
    reader = ReadOnlySession(await factory.connect_raw())
    try:
        await reader.begin()
        yield reader
    finally:
        reader.close()
