"""Present a managed connection to SQLAlchemy as a pooled DBAPI connection.

SQLAlchemy commits, rolls back and closes connections on its own, for example when a flush fails.
None of that reaches the server: a commit raises, a rollback marks the branch rollback-only, and a
close is ignored. Statements go through the managed connection, so they are serialized with the
user's own.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import Any, NoReturn, cast

from psycopg import BaseConnection, IsolationLevel
from psycopg.rows import tuple_row
from psycopg.types.hstore import register_hstore
from sqlalchemy import Engine
from sqlalchemy.engine.interfaces import DBAPIConnection, DBAPICursor
from sqlalchemy.exc import DBAPIError

from syncpoint.coordinator.errors import TransactionError, one_line

from ..managed.async_connection import ManagedAsyncConnection
from ..managed.base import reject_autocommit
from ..managed.sync_connection import ManagedSyncConnection
from ..sql import statements
from . import sqlalchemy_compat

AnyManagedConnection = ManagedAsyncConnection[Any] | ManagedSyncConnection[Any]

FORBIDDEN_METHOD_HINTS = {
    "commit()": "returning from the transactional function commits",
    "rollback()": "raise an exception, or use begin_nested() for a savepoint",
    "close()": "it is closed when the transaction ends",
    "reset()": "it is closed when the transaction ends; expunge_all() forgets its objects",
    "invalidate()": "raise an exception, which aborts the transaction",
    "begin()": "it has begun already, and returning from the transactional function commits; use "
    "begin_nested() for a savepoint",
}


def forbidden_method_error(method: str, object_name: str = "session") -> TransactionError:
    return TransactionError(
        f"{method} on a {object_name} of a global transaction is not possible: "
        f"{FORBIDDEN_METHOD_HINTS[method]}"
    )


class DBAPIProxy(sqlalchemy_compat.UnpooledConnection):
    """Pool proxy for a psycopg connection that has no pool; `driver` is `driver_connection`."""

    def __init__(self, adapted: DBAPIConnection, driver: BaseConnection[Any]) -> None:
        super().__init__()
        self.dbapi_connection = adapted
        self._driver = driver
        self._is_valid = True
        self._info: dict[Any, Any] = {}

    @property
    def driver_connection(self) -> Any:  # type: ignore[override]  # as in SQLAlchemy itself
        return self._driver

    @property
    def info(self) -> dict[Any, Any]:
        """The user's per-connection data, which ends with the transaction."""
        return self._info

    @property
    def is_valid(self) -> bool:
        return self._is_valid

    @property
    def is_detached(self) -> bool:
        return False

    def cursor(self, *args: Any, **options: Any) -> DBAPICursor:
        return self._adapted.cursor(*args, **options)

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        self._is_valid = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._adapted, name)

    @property
    def _adapted(self) -> DBAPIConnection:
        return cast(DBAPIConnection, self.dbapi_connection)


class ManagedDBAPIProxy(DBAPIProxy):
    """Pool proxy for a managed connection, which guards the transaction until `end`."""

    def __init__(self, adapted: DBAPIConnection, managed: AnyManagedConnection) -> None:
        super().__init__(adapted, managed)
        self._managed = managed
        self._is_over = False

    def end(self) -> None:
        """Ignore commits and rollbacks from now on: they only update SQLAlchemy's state."""
        self._is_over = True

    def commit(self) -> None:
        if not self._is_over:
            raise forbidden_method_error("commit()", "connection")

    def rollback(self) -> None:
        self._mark_rollback_only("rolled back its work")

    def close(self) -> None:
        """Do nothing: the connection is released when its transaction ends."""

    def detach(self) -> NoReturn:
        raise forbidden_method_error("close()", "connection")

    def invalidate(self, e: BaseException | None = None, soft: bool = False) -> None:
        super().invalidate(e, soft)
        self._mark_rollback_only("gave its connection up")

    def _mark_rollback_only(self, action: str) -> None:
        if self._is_over:
            return
        error = sys.exc_info()[1]
        cause = error.orig if isinstance(error, DBAPIError) else error
        suffix = "" if cause is None else f" after {type(cause).__name__}: {one_line(cause)}"
        self._managed.mark_rollback_only(
            f"SQLAlchemy {action} on {self._managed.terms.participant}{suffix}"
        )


class BranchConnection(sqlalchemy_compat.PinnedConnection):
    """The result of `session.connection()`, which rejects commit, rollback and close."""

    def commit(self) -> NoReturn:
        raise forbidden_method_error("commit()", "connection")

    def rollback(self) -> NoReturn:
        raise forbidden_method_error("rollback()", "connection")

    def close(self) -> NoReturn:
        raise forbidden_method_error("close()", "connection")

    def invalidate(self, exception: BaseException | None = None) -> None:
        if exception is None:
            raise forbidden_method_error("invalidate()", "connection")
        super().invalidate(exception)

    def __exit__(self, *_: object) -> None:
        """Do nothing: the transaction continues after the block."""

    def close_permanently(self) -> None:
        super().close()


class _DriverFacade:
    """The parts of a psycopg connection that the dialect uses, over a managed connection."""

    autocommit = False  # the dialect must never see autocommit on

    def __init__(self, managed: AnyManagedConnection, dialect: Any) -> None:
        self._managed: Any = managed
        self._hstore = sqlalchemy_compat.hstore_type(dialect)

    def cursor(self, name: str = "") -> Any:
        cursor = self._managed.cursor(name, row_factory=tuple_row)
        if self._hstore is not None:  # the dialect relies on the type found at initialization
            register_hstore(self._hstore, cursor)
        return cursor

    def __getattr__(self, name: str) -> Any:
        return getattr(self._managed, name)


class AsyncDriverFacade(_DriverFacade):
    """Facade for the asynchronous dialect, which awaits setter methods."""

    async def set_autocommit(self, value: bool) -> None:
        reject_autocommit(value)

    async def set_isolation_level(self, value: IsolationLevel | None) -> None:
        await self._managed.execute(statements.set_isolation_level(value))

    async def set_read_only(self, value: bool | None) -> None:
        await self._managed.execute(statements.set_read_only(value))

    async def set_deferrable(self, value: bool | None) -> None:
        await self._managed.execute(statements.set_deferrable(value))


class SyncDriverFacade(_DriverFacade):
    """Facade for the synchronous dialect, which assigns to attributes."""

    def __setattr__(self, name: str, value: Any) -> None:
        match name:
            case "autocommit":
                reject_autocommit(value)
            case "isolation_level":
                self._managed.execute(statements.set_isolation_level(value))
            case "read_only":
                self._managed.execute(statements.set_read_only(value))
            case "deferrable":
                self._managed.execute(statements.set_deferrable(value))
            case _:
                super().__setattr__(name, value)


async def _return_connection(connection: Any) -> Any:
    return connection


def adapt_connection(engine: Engine, connection: Any) -> DBAPIConnection:
    """Wrap a connection as the dialect's DBAPI connection. If async, call it in a greenlet."""
    dialect = engine.dialect
    if dialect.is_async:
        return dialect.connect(async_creator_fn=partial(_return_connection, connection))
    return cast(DBAPIConnection, connection)
