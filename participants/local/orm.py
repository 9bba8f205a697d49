"""Local transactions on SQLAlchemy connections and sessions.

SQLAlchemy begins and commits. The statements go to the driver's connection, because SQLAlchemy's
asyncpg dialect cannot send several at a time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any, TypeVar

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from syncpoint.coordinator.errors import ConfigurationError

from .connections import (
    AsyncLocalConnection,
    AsyncpgLocalConnection,
    LocalConnection,
    Psycopg2LocalConnection,
    PsycopgAsyncLocalConnection,
    PsycopgLocalConnection,
    Row,
    ended_inside_block_error,
)

_Local = TypeVar("_Local")

_BEGIN_NOW = "SHOW transaction_isolation"
"""Makes the asyncpg dialect send its deferred BEGIN. It takes no snapshot."""


class SQLAlchemyLocalConnection:
    """`LocalConnection` for a `Session` or `Connection`."""

    rejects_commit = False

    def __init__(self, candidate: Any) -> None:
        target = candidate() if isinstance(candidate, scoped_session) else candidate
        if not isinstance(target, Session | Connection):
            raise _wrong_type_error(target, "`with` needs a Session or Connection")
        self._target = target
        self._active: list[tuple[Any, LocalConnection]] = []

    @property
    def is_idle(self) -> bool:
        return not self._target.in_transaction()

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        target = self._target
        with target.begin() if self.is_idle else target.begin_nested() as transaction:
            connection = target if isinstance(target, Connection) else target.connection()
            raw = _get_driver_connection(connection)
            is_psycopg = connection.dialect.driver == "psycopg"
            local = PsycopgLocalConnection(raw) if is_psycopg else Psycopg2LocalConnection(raw)
            self._active.append((transaction, local))
            try:
                yield raw
            finally:
                self._active.pop()

    def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        _require_active(*self._active[-1]).execute(statements, parameters)

    def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        return _require_active(*self._active[-1]).fetch_row(query, parameters)

    def finds_row(self, statements: str) -> bool:
        return _require_active(*self._active[-1]).finds_row(statements)


class SQLAlchemyAsyncLocalConnection:
    """`AsyncLocalConnection` for an `AsyncSession` or `AsyncConnection`."""

    rejects_commit = False

    def __init__(self, candidate: Any) -> None:
        target = candidate() if isinstance(candidate, async_scoped_session) else candidate
        if not isinstance(target, AsyncSession | AsyncConnection):
            raise _wrong_type_error(target, "`async with` needs an AsyncSession or AsyncConnection")
        self._target = target
        self._active: list[tuple[Any, AsyncLocalConnection]] = []

    @property
    def is_idle(self) -> bool:
        return not self._target.in_transaction()

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        target = self._target
        async with target.begin() if self.is_idle else target.begin_nested() as transaction:
            connection = (
                target if isinstance(target, AsyncConnection) else await target.connection()
            )
            raw = await connection.run_sync(_get_driver_connection)
            local: AsyncLocalConnection = PsycopgAsyncLocalConnection(raw)
            if connection.dialect.driver == "asyncpg":
                local = AsyncpgLocalConnection(raw)
                if local.is_idle:
                    await connection.exec_driver_sql(_BEGIN_NOW)
            self._active.append((transaction, local))
            try:
                yield raw
            finally:
                self._active.pop()

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        await _require_active(*self._active[-1]).execute(statements, parameters)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        return await _require_active(*self._active[-1]).fetch_row(query, parameters)

    async def finds_row(self, statements: str) -> bool:
        return await _require_active(*self._active[-1]).finds_row(statements)


def _require_active(transaction: Any, local: _Local) -> _Local:
    """Return `local`. After the transaction's end, the pool may have given it to another user."""
    if not transaction.is_active:
        raise ended_inside_block_error("the barrier transaction")
    return local


def _get_driver_connection(connection: Connection) -> Any:
    driver = f"{connection.dialect.name}+{connection.dialect.driver}"
    if driver not in ("postgresql+psycopg", "postgresql+asyncpg", "postgresql+psycopg2"):
        raise ConfigurationError(
            f"a barrier cannot use this connection: its engine is on {driver}; use PostgreSQL with "
            "psycopg, asyncpg or psycopg2"
        )
    # In autocommit mode the barrier row would commit before the work.
    if getattr(connection.connection.dbapi_connection, "autocommit", False):
        raise ConfigurationError(
            "a barrier cannot use this connection: it has isolation level AUTOCOMMIT; remove "
            "that setting"
        )
    return connection.connection.driver_connection


def _wrong_type_error(target: object, requirement: str) -> ConfigurationError:
    return ConfigurationError(f"a barrier was given a {type(target).__name__}: {requirement}")
