"""Begin barrier transactions on SQLAlchemy connections and sessions."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import psycopg
from sqlalchemy import Connection
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from syncpoint.coordinator.errors import ConfigurationError

from .session import find_dialect_problem


@asynccontextmanager
async def begin_barrier(candidate: Any) -> AsyncIterator[psycopg.AsyncConnection[Any]]:
    """Run the block in a transaction and yield the underlying psycopg connection.

    Raises:
        ConfigurationError: The object cannot be used for a barrier.
    """
    target = candidate() if isinstance(candidate, async_scoped_session) else candidate
    if not isinstance(target, AsyncSession | AsyncConnection):
        raise _wrong_type_error(target, "`async with` needs an AsyncSession or AsyncConnection")
    _check_no_transaction(target)
    async with target.begin():
        connection = target if isinstance(target, AsyncConnection) else await target.connection()
        _check_dialect(connection.sync_connection)
        raw = await connection.get_raw_connection()
        yield _reject_autocommit(raw.driver_connection)


@contextmanager
def begin_barrier_blocking(candidate: Any) -> Iterator[psycopg.Connection[Any]]:
    """Run the block in a synchronous transaction and yield the psycopg connection."""
    target = candidate() if isinstance(candidate, scoped_session) else candidate
    if not isinstance(target, Session | Connection):
        raise _wrong_type_error(target, "`with` needs a Session or Connection")
    _check_no_transaction(target)
    with target.begin():
        connection = target if isinstance(target, Connection) else target.connection()
        _check_dialect(connection)
        yield _reject_autocommit(connection.connection.driver_connection)


def _wrong_type_error(target: object, requirement: str) -> ConfigurationError:
    return ConfigurationError(f"a barrier was given a {type(target).__name__}: {requirement}")


def _check_no_transaction(target: Any) -> None:
    if target.in_transaction():
        raise ConfigurationError(
            f"the {type(target).__name__} has an open transaction, and a barrier begins one: hand "
            "it over before its first statement"
        )


def _check_dialect(connection: Connection | None) -> None:
    if connection is not None and (problem := find_dialect_problem(connection.engine)):
        raise ConfigurationError(f"a barrier cannot use this connection: {problem}")


def _reject_autocommit(driver: Any) -> Any:
    """Return the connection; in autocommit mode the barrier row would commit before the work."""
    if driver.autocommit:
        raise ConfigurationError(
            "a barrier cannot use this connection: it has isolation level AUTOCOMMIT; remove "
            "that setting"
        )
    return driver
