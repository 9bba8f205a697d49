"""Local transactions on SQLAlchemy connections and sessions.

SQLAlchemy begins and commits. The statements go to the driver's connection, because SQLAlchemy's
asyncpg dialect cannot send several at a time.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from syncpoint.coordinator.errors import ConfigurationError

from ..orm.interface import unwrap_proxy
from .connections import (
    AsyncpgLocalConnection,
    LocalConnection,
    Psycopg2LocalConnection,
    PsycopgAsyncLocalConnection,
    PsycopgLocalConnection,
    Row,
    ended_inside_block_error,
)

_BEGIN_NOW = "SHOW transaction_isolation"
"""Makes the asyncpg dialect send its deferred BEGIN. It takes no snapshot."""


class _SQLAlchemyConnection:
    rejects_commit = False

    def __init__(self, target: Any) -> None:
        self._target = target
        self._active: list[tuple[Any, LocalConnection]] = []

    @property
    def is_idle(self) -> bool:
        return not self._target.in_transaction()

    async def execute(self, statements: str, parameters: Sequence[str] = ()) -> None:
        await self._require_active().execute(statements, parameters)

    async def fetch_row(self, query: str, parameters: Sequence[str] = ()) -> Row:
        return await self._require_active().fetch_row(query, parameters)

    async def finds_row(self, statements: str) -> bool:
        return await self._require_active().finds_row(statements)

    def _require_active(self) -> LocalConnection:
        """Return the driver's connection, which another user may have after the transaction."""
        transaction, local = self._active[-1]
        if not transaction.is_active:
            raise ended_inside_block_error("the barrier transaction")
        return local


class SQLAlchemyLocalConnection(_SQLAlchemyConnection):
    """`LocalConnection` for a `Session` or `Connection`."""

    def __init__(self, candidate: Any) -> None:
        target = candidate() if isinstance(candidate, scoped_session) else candidate
        if not isinstance(target, Session | Connection):
            raise _wrong_type_error(target, "`with` needs a Session or Connection")
        super().__init__(target)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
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


class SQLAlchemyAsyncLocalConnection(_SQLAlchemyConnection):
    """`LocalConnection` for an `AsyncSession` or `AsyncConnection`."""

    def __init__(self, candidate: Any) -> None:
        target = candidate() if isinstance(candidate, async_scoped_session) else candidate
        if not isinstance(target, AsyncSession | AsyncConnection):
            raise _wrong_type_error(target, "`async with` needs an AsyncSession or AsyncConnection")
        super().__init__(target)

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[Any]:
        target = self._target
        async with target.begin() if self.is_idle else target.begin_nested() as transaction:
            connection = (
                target if isinstance(target, AsyncConnection) else await target.connection()
            )
            raw = await connection.run_sync(_get_driver_connection)
            local: LocalConnection = PsycopgAsyncLocalConnection(raw)
            if connection.dialect.driver == "asyncpg":
                local = AsyncpgLocalConnection(raw)
                if local.is_idle:
                    await connection.exec_driver_sql(_BEGIN_NOW)
            self._active.append((transaction, local))
            try:
                yield raw
            finally:
                self._active.pop()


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
    return unwrap_proxy(connection.connection.driver_connection)


def _wrong_type_error(target: object, requirement: str) -> ConfigurationError:
    return ConfigurationError(f"a barrier was given a {type(target).__name__}: {requirement}")
