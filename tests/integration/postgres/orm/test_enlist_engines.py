"""Actions that SQLAlchemy and its engine take on an enlisted session or connection."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import SLOW, is_sleeping, is_statement_running
from tests.support.participants.postgres.orm import Author, Shop, sqlalchemy_url
from tests.support.waiting import until_blocking

LEVEL = text("SELECT current_setting('transaction_isolation')")
TENANT = text("SELECT current_setting('my.tenant', true)")


@pytest.fixture
async def shop(database: str, second_database: str) -> AsyncIterator[Shop]:
    shop = Shop(database, second_database)
    async with shop.coordinator:
        yield shop


@pytest.fixture
async def engine(database: str) -> AsyncIterator[AsyncEngine]:
    engine = create_async_engine(sqlalchemy_url(database), pool_size=1, max_overflow=0)
    yield engine
    await engine.dispose()


@pytest.fixture
def blocking_shop(database: str, second_database: str) -> Iterator[Shop]:
    shop = Shop(database, second_database)
    yield shop
    shop.coordinator.blocking.close()


@pytest.fixture
def blocking_engine(database: str) -> Iterator[Engine]:
    engine = create_engine(sqlalchemy_url(database), pool_size=1, max_overflow=0)
    yield engine
    engine.dispose()


# Connections that SQLAlchemy invalidates.


def logged_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("make", [AsyncSession, AsyncEngine.connect])
async def test_cancelled_statement_leaves_no_connection_open(
    shop: Shop, engine: AsyncEngine, make: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    connections: list[Any] = []
    event.listen(engine.sync_engine, "connect", lambda raw, _: connections.append(raw))

    async def request() -> None:
        async with make(engine) as external, shop.coordinator.transaction():
            await shop.accounts.enlist(external)
            await external.execute(text(SLOW))

    task = asyncio.create_task(request())
    await asyncio.to_thread(until_blocking, lambda: is_statement_running(shop.urls[0], "pg_sleep"))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert [raw.closed for raw in connections] == [True]
    assert not logged_warnings(caplog)


async def test_swallowed_cancellation_votes_no(shop: Shop, engine: AsyncEngine) -> None:
    async with AsyncSession(engine) as session:
        with pytest.raises(TransactionAborted, match="given up by SQLAlchemy: a statement was"):
            async with shop.coordinator.transaction():
                await shop.accounts.enlist(session)
                statement = asyncio.create_task(session.execute(text(SLOW)))
                await asyncio.to_thread(
                    until_blocking, lambda: is_statement_running(shop.urls[0], "pg_sleep")
                )
                statement.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await statement
        assert await session.scalar(text("SELECT 1")) == 1  # on a new connection


@pytest.mark.parametrize("make", [AsyncSession, AsyncEngine.connect])
async def test_deadline_during_statement_logs_no_pool_error(
    shop: Shop, engine: AsyncEngine, make: Callable[..., Any], caplog: pytest.LogCaptureFixture
) -> None:
    async with make(engine) as external:
        with (
            clock_held(until=lambda: is_sleeping(shop.urls[0])),
            pytest.raises(TransactionAborted, match="deadline"),
        ):
            # timing: the clock is held until the statement runs
            async with shop.coordinator.transaction(timeout=0.2):
                await shop.accounts.enlist(external)
                await external.execute(text(SLOW))
        assert await external.scalar(text("SELECT 1")) == 1
    assert not logged_warnings(caplog)


@pytest.mark.parametrize("make", [Session, Engine.connect])
def test_deadline_during_sync_statement_logs_no_pool_error(
    blocking_shop: Shop,
    blocking_engine: Engine,
    make: Callable[..., Any],
    caplog: pytest.LogCaptureFixture,
) -> None:
    with make(blocking_engine) as external:
        # timing: the clock is held until the statement runs
        with (
            clock_held(until=lambda: is_sleeping(blocking_shop.urls[0])),
            pytest.raises(TransactionAborted, match="deadline"),
            blocking_shop.coordinator.blocking.transaction(timeout=0.2),
        ):
            blocking_shop.accounts.blocking.enlist(external)
            external.execute(text(SLOW))
        assert external.scalar(text("SELECT 1")) == 1
    assert not logged_warnings(caplog)


# Engine listeners that run on a new connection.


def set_tenant(raw: Any, *_: object) -> None:
    cursor = raw.cursor()
    cursor.execute("SET my.tenant = 'ursula'")
    cursor.close()


async def test_connection_with_listener_statements_must_commit_first(
    shop: Shop, engine: AsyncEngine
) -> None:
    event.listen(engine.sync_engine, "checkout", set_tenant)
    async with engine.connect() as connection, shop.coordinator.transaction():
        with pytest.raises(ConfigurationError, match=r"call begin\(\) and then commit\(\)"):
            await shop.accounts.enlist(connection)
        await connection.begin()
        await connection.commit()
        await shop.accounts.enlist(connection)
        assert await connection.scalar(TENANT) == "ursula"


# Isolation levels.


async def test_isolation_level_is_set_before_first_statement(
    shop: Shop, engine: AsyncEngine
) -> None:
    async with AsyncSession(engine) as session:
        async with shop.coordinator.transaction():
            await shop.accounts.enlist(session)
            with pytest.raises(TransactionError, match="AUTOCOMMIT is not possible"):
                await session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
            options = {"isolation_level": "REPEATABLE READ", "postgresql_deferrable": True}
            await session.connection(execution_options=options)
            assert await session.scalar(LEVEL) == "repeatable read"
            session.add(Author(name="ursula"))
            (await shop.ledger.session()).add(Author(name="ursula"))
        assert await session.scalar(LEVEL) == "read committed"
    async with engine.connect() as connection, shop.coordinator.transaction():
        await shop.accounts.enlist(connection)
        await connection.execution_options(isolation_level="SERIALIZABLE")
        assert await connection.scalar(LEVEL) == "serializable"
    assert shop.names == [["ursula"], ["ursula"]]
