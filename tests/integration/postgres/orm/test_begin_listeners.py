"""A session keeps the tenant that its listeners selected in a savepoint that has rolled back."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, event, select, text
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import Author, create_tables, sqlalchemy_url
from tests.support.servers.postgres import query

SELECT_TENANT = "SET LOCAL search_path = tenant, public"


class Undo(Exception):
    pass


@pytest.fixture
def url(database):
    create_tables(database)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("CREATE SCHEMA tenant")
        connection.execute("CREATE TABLE tenant.author (id serial, name text)")
        yield database
        connection.execute("DROP SCHEMA tenant CASCADE")


def find_schemas(url):
    """Return the schemas that have a committed author."""
    return [each for each in ("public", "tenant") if query(url, f"SELECT 1 FROM {each}.author")]


def select_tenant(*arguments):
    """Listen to `begin` or `after_begin`, whose last argument is the connection."""
    arguments[-1].exec_driver_sql(SELECT_TENANT)


@asynccontextmanager
async def open_participant(url, driver="psycopg", **options):
    engine = create_async_engine(sqlalchemy_url(url, driver), poolclass=NullPool)
    accounts = PostgreSQL("accounts", engine, **options)
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        yield coordinator, accounts, engine


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("is_own", [False, True])
async def test_first_use_in_savepoint_of_enlisted_connection(url, driver, is_own):
    async with (
        open_participant(url, driver) as (coordinator, accounts, engine),
        engine.connect() as connection,
        coordinator.transaction(),
    ):
        await accounts.enlist(connection)
        if is_own:
            await accounts.enlist(AsyncSession(connection))
        session = await accounts.session()
        event.listen(session.sync_session, "after_begin", select_tenant)
        for _ in range(2):  # the second savepoint undoes the repetition
            savepoint = await connection.begin_nested()
            async with connection.begin_nested():
                await session.execute(select(Author))
            await savepoint.rollback()
        session.add(Author(name="ursula"))
    assert find_schemas(url) == ["tenant"]


def test_first_use_in_savepoint_on_psycopg2(url):
    engine = create_engine(sqlalchemy_url(url, "psycopg2"), poolclass=NullPool)
    accounts = PostgreSQL("accounts", engine)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    with coordinator.blocking, engine.connect() as connection, coordinator.blocking.transaction():
        accounts.blocking.enlist(connection)
        accounts.blocking.enlist(session := Session(connection))
        event.listen(session, "after_begin", select_tenant)
        with suppress(Undo), connection.begin_nested():
            session.execute(select(Author))
            raise Undo
        session.add(Author(name="ursula"))
    assert find_schemas(url) == ["tenant"]


@pytest.mark.parametrize("name", ["begin", "after_begin"])
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_first_use_in_savepoint_of_driver(url, auto_enlist, is_own, name):
    async with (
        open_participant(url, auto_enlist=auto_enlist) as (coordinator, accounts, engine),
        coordinator.transaction(),
        AsyncExitStack() as stack,
    ):
        commits = auto_enlist and is_own
        if commits:
            session = await stack.enter_async_context(AsyncSession(engine))
        else:
            if is_own:
                await accounts.enlist(AsyncSession(engine))
            session = await accounts.session()
        target = engine.sync_engine if name == "begin" else session.sync_session
        event.listen(target, name, select_tenant)
        connection = await accounts.connection()
        async with connection.transaction(force_rollback=True):
            await session.execute(select(Author))
        session.add(Author(name="ursula"))
        if commits:
            await session.commit()
    assert find_schemas(url) == ["tenant"]


async def test_listener_that_failed_in_savepoint_runs_again(url):
    statements = ["SELECT 1 / 0", SELECT_TENANT]

    def fail_once(session, transaction, connection):
        connection.exec_driver_sql(statements.pop(0))

    async with open_participant(url) as (coordinator, accounts, _), coordinator.transaction():
        session = await accounts.session()
        event.listen(session.sync_session, "after_begin", fail_once)
        connection = await accounts.connection()
        with pytest.raises(DataError):
            async with connection.transaction():
                await session.execute(select(Author))
        session.add(Author(name="ursula"))
    assert find_schemas(url) == ["tenant"]


async def test_listener_runs_once_if_its_work_stays(url):
    calls = []
    async with open_participant(url) as (coordinator, accounts, _), coordinator.transaction():
        session = await accounts.session()
        event.listen(session.sync_session, "after_begin", lambda *_: calls.append("begin"))
        connection = await accounts.connection()
        async with connection.transaction():
            await session.execute(text(SELECT_TENANT))
            async with connection.transaction(force_rollback=True):
                await session.execute(select(Author))
        async with connection.transaction(force_rollback=True):
            await session.execute(select(Author))
        session.add(Author(name="ursula"))
    assert calls == ["begin"]
    assert find_schemas(url) == ["tenant"]
