"""Operations on psycopg connection objects, through psycopg's public API."""

from __future__ import annotations

from typing import Any

import psycopg
from psycopg import AsyncConnection, BaseConnection, IsolationLevel

from .psycopg_compat import closed_pgconn

_ASYNC_CURSORS: dict[Any, Any] = {
    psycopg.Cursor: psycopg.AsyncCursor,
    psycopg.ClientCursor: psycopg.AsyncClientCursor,
    psycopg.RawCursor: psycopg.AsyncRawCursor,
    psycopg.ServerCursor: psycopg.AsyncServerCursor,
    psycopg.RawServerCursor: psycopg.AsyncRawServerCursor,
}
_SYNC_CURSORS = {value: key for key, value in _ASYNC_CURSORS.items()}


def copy_factories(source: Any, target: Any) -> None:
    """Copy the row and cursor factories to another connection.

    Between a synchronous and an asynchronous connection, a cursor class is replaced by its
    counterpart, or by the default if it has none.
    """
    target.row_factory = source.row_factory
    is_async = isinstance(target, AsyncConnection)
    counterparts = _ASYNC_CURSORS if is_async else _SYNC_CURSORS
    for name in ("cursor_factory", "server_cursor_factory"):
        factory = getattr(source, name)
        if isinstance(source, AsyncConnection) != is_async:
            factory = counterparts.get(factory, getattr(target, name))
        setattr(target, name, factory)


async def convert_connection(
    connection: BaseConnection[Any], kind: type[BaseConnection[Any]]
) -> BaseConnection[Any]:
    """Return an autocommit connection of class `kind` that takes over the server session."""
    if isinstance(connection, kind):
        return connection
    converted: Any = kind(connection.pgconn)
    detach_session(connection)
    copy_factories(connection, converted)
    converted.prepare_threshold = None  # the session may have statements under the same names
    if isinstance(converted, AsyncConnection):
        await converted.set_autocommit(True)
    else:
        converted.set_autocommit(True)
    result: BaseConnection[Any] = converted
    return result


def detach_session(connection: BaseConnection[Any]) -> None:
    """Turn the object into a closed connection, without closing its server session."""
    connection.pgconn = closed_pgconn()


def begin_statement(connection: BaseConnection[Any]) -> str:
    """Return BEGIN with the isolation level and the modes that are set on the connection."""
    statement = "BEGIN"
    if connection.isolation_level is not None:
        level = IsolationLevel(connection.isolation_level).name.replace("_", " ")
        statement += f" ISOLATION LEVEL {level}"
    if connection.read_only is not None:
        statement += " READ ONLY" if connection.read_only else " READ WRITE"
    if connection.deferrable is not None:
        statement += " DEFERRABLE" if connection.deferrable else " NOT DEFERRABLE"
    return statement
