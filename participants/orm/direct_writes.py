"""Relate savepoints to the writes that bypass SQLAlchemy: those of `connection()` and an outbox.

Adapters call this module, which does not import SQLAlchemy. `sqlalchemy.savepoints` sends them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, cast

from .interface import SQLDatabase

SQLALCHEMY_SCOPE = "sqlalchemy scope"
"""The key in `adapter_state` of a transaction's `Scope`, while it has SQLAlchemy objects."""


def lend_connection[T](transaction: Any, database: SQLDatabase, connection: T) -> T:
    """Return a branch's connection, once the surrounding blocks have sent their savepoints."""
    send_savepoints(transaction, database)
    return connection


async def lend_async_connection[T](
    transaction: Any, database: SQLDatabase, acquire: Callable[[], Awaitable[T]]
) -> T:
    """Like `lend_connection`, for the result of `acquire` in an asynchronous transaction."""
    connection = await acquire()
    if sending := send_savepoints(transaction, database):
        await sending
    return connection


def send_savepoints(
    transaction: Any, database: SQLDatabase, *, for_record: bool = False
) -> Awaitable[None] | None:
    """Send the delayed SAVEPOINT of each `begin_nested()` block that surrounds the caller.

    In an asynchronous transaction, await the result unless it is None.
    """
    scope = transaction.adapter_state.get(SQLALCHEMY_SCOPE)
    if scope is None:
        return None
    if not for_record and (shared := scope.shared.get(database)) is not None:
        shared.has_direct_savepoints = True
    if not scope.nested_blocks:
        return None
    return cast("Awaitable[None] | None", scope.send_savepoints(database))
