"""A statement raises if a savepoint's rollback has undone the tenant that a listener selected."""

from __future__ import annotations

from contextlib import AsyncExitStack, asynccontextmanager, nullcontext, suppress

import psycopg
import pytest
from sqlalchemy import NullPool, create_engine, event, select, text
from sqlalchemy.exc import DataError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import Author, create_tables, sqlalchemy_url
from tests.support.servers.postgres import query

SELECT_TENANT = "SET LOCAL search_path = tenant, public"
INSERT = text("INSERT INTO author (name) VALUES ('ursula')")


class Undo(Exception):
    pass


@pytest.fixture
def url(database):
    create_tables(database)
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS tenant CASCADE; CREATE SCHEMA tenant")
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


def expect_rejection():
    return pytest.raises(TransactionError, match="listener set search_path inside a savepoint")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("is_own", [False, True])
async def test_first_use_in_savepoint_of_enlisted_connection(url, driver, is_own):
    async with (
        open_participant(url, driver) as (coordinator, accounts, engine),
        engine.connect() as connection,
    ):
        with expect_rejection():
            async with coordinator.transaction():
                await accounts.enlist(connection)
                if is_own:
                    await accounts.enlist(AsyncSession(connection))
                session = await accounts.session()
                event.listen(session.sync_session, "after_begin", select_tenant)
                savepoint = await connection.begin_nested()
                async with connection.begin_nested():
                    await session.execute(select(Author))
                await savepoint.rollback()
                session.add(Author(name="ursula"))
    assert find_schemas(url) == []


def test_caught_rejection_aborts_on_psycopg2(url):
    engine = create_engine(sqlalchemy_url(url, "psycopg2"), poolclass=NullPool)
    accounts = PostgreSQL("accounts", engine)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    with (
        coordinator.blocking,
        engine.connect() as connection,
        pytest.raises(TransactionAborted, match="listener set search_path"),
        coordinator.blocking.transaction(),
    ):
        accounts.blocking.enlist(connection)
        accounts.blocking.enlist(session := Session(connection))
        event.listen(session, "after_begin", select_tenant)
        with suppress(Undo), connection.begin_nested():
            session.execute(select(Author))
            raise Undo
        with expect_rejection():
            session.execute(INSERT)
    assert find_schemas(url) == []


@pytest.mark.parametrize("begins_first", [False, True])
@pytest.mark.parametrize("name", ["begin", "after_begin"])
@pytest.mark.parametrize("is_own", [False, True])
@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_savepoint_of_driver(url, auto_enlist, is_own, name, begins_first):
    with nullcontext() if begins_first else expect_rejection():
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
            if begins_first:
                await session.connection()
            connection = await accounts.connection()
            async with connection.transaction(force_rollback=True):
                await session.execute(select(Author))
            session.add(Author(name="ursula"))
            if commits:
                await session.commit()
    assert find_schemas(url) == (["tenant"] if begins_first else [])


async def release_savepoint(connection, session):
    async with connection.transaction():
        await session.execute(select(Author))
        async with connection.transaction(force_rollback=True):
            await session.execute(text("SET LOCAL search_path = public"))


async def select_same_tenant_before(connection, session):
    await connection.execute(SELECT_TENANT)
    async with connection.transaction(force_rollback=True):
        await session.execute(select(Author))


async def select_tenant_afterwards(connection, session):
    async with connection.transaction(force_rollback=True):
        await session.execute(select(Author))
    await session.execute(text("SET LOCAL search_path = tenant"))


@pytest.mark.parametrize("auto_enlist", [False, "strict"])
@pytest.mark.parametrize(
    "work", [release_savepoint, select_same_tenant_before, select_tenant_afterwards]
)
async def test_session_that_has_its_tenant_continues(url, work, auto_enlist):
    async with (
        open_participant(url, auto_enlist=auto_enlist) as (coordinator, accounts, _),
        coordinator.transaction(),
    ):
        session = await accounts.session()
        event.listen(session.sync_session, "after_begin", select_tenant)
        await work(await accounts.connection(), session)
        session.add(Author(name="ursula"))
    assert find_schemas(url) == ["tenant"]


async def test_tenant_of_a_rolled_back_nested_block_does_not_satisfy_the_check(url):
    with expect_rejection():
        async with open_participant(url) as (coordinator, accounts, _), coordinator.transaction():
            session = await accounts.session()
            event.listen(session.sync_session, "after_begin", select_tenant)
            async with (await accounts.connection()).transaction(force_rollback=True):
                await session.execute(select(Author))
            block = await session.begin_nested()  # runs the listener again
            await session.execute(select(Author))
            await block.rollback()
            session.add(Author(name="ursula"))
    assert find_schemas(url) == []


@pytest.mark.parametrize("switches_back", [False, True])
@pytest.mark.parametrize("auto_enlist", [False, "strict"])
async def test_rolled_back_choice_of_the_default_does_not_satisfy_the_check(
    url, auto_enlist, switches_back
):
    with expect_rejection():
        async with (
            open_participant(url, auto_enlist=auto_enlist) as (coordinator, accounts, _),
            coordinator.transaction(),
        ):
            session = await accounts.session()
            event.listen(session.sync_session, "after_begin", select_tenant)
            async with (await accounts.connection()).transaction(force_rollback=True):
                await session.execute(text("SET LOCAL search_path TO DEFAULT"))
                if switches_back:
                    await session.execute(text(SELECT_TENANT))
            session.add(Author(name="ursula"))
    assert find_schemas(url) == []


async def test_connection_continues_after_a_session_that_ended_in_the_savepoint(url):
    async with (
        open_participant(url) as (coordinator, accounts, engine),
        engine.connect() as connection,
        coordinator.transaction(),
    ):
        await accounts.enlist(connection)
        savepoint = await connection.begin_nested()
        async with AsyncSession(connection) as session:
            event.listen(session.sync_session, "after_begin", select_tenant)
            await session.execute(INSERT)
            await session.commit()
        await savepoint.rollback()
        await connection.execute(INSERT)
    assert find_schemas(url) == ["public"]


@pytest.mark.parametrize("override", [None, "public", "DEFAULT"])
async def test_strict_session_keeps_its_tenant_after_savepoint_of_other_connection(url, override):
    async with (
        open_participant(url, auto_enlist="strict") as (coordinator, _, engine),
        coordinator.transaction(),
        engine.connect() as connection,
        AsyncSession(engine) as session,
    ):
        event.listen(session.sync_session, "after_begin", select_tenant)
        savepoint = await connection.begin_nested()
        await session.execute(select(Author))
        if override:
            await session.execute(text(f"SET LOCAL search_path = {override}"))
        await savepoint.rollback()
        await session.execute(INSERT)
        await session.commit()
    assert find_schemas(url) == ["public" if override else "tenant"]


async def test_strict_session_keeps_its_tenant_beside_a_stream_of_another(url):
    async with (
        open_participant(url, auto_enlist="strict") as (coordinator, _, engine),
        coordinator.transaction(),
        AsyncSession(engine) as reader,
        AsyncSession(engine) as session,
    ):
        event.listen(session.sync_session, "after_begin", select_tenant)
        await reader.execute(text("SET LOCAL search_path = public"))
        rows = await reader.stream(text("SELECT generate_series(1, 2)"))
        async for _ in rows.yield_per(1):
            block = await reader.begin_nested()
            await reader.execute(select(Author))
            await session.execute(select(Author))
            await block.rollback()
        await session.execute(INSERT)
        await session.commit()
    assert find_schemas(url) == ["tenant"]


async def test_strict_session_keeps_its_tenant_after_its_rolled_back_override(url):
    async with (
        open_participant(url, auto_enlist="strict") as (coordinator, _, engine),
        coordinator.transaction(),
        engine.connect() as connection,
        AsyncSession(engine) as session,
    ):
        event.listen(session.sync_session, "after_begin", select_tenant)
        savepoint = await connection.begin_nested()
        block = await session.begin_nested()
        await session.execute(text("SET LOCAL search_path = public"))
        await block.rollback()
        await savepoint.rollback()
        await session.execute(INSERT)
        await session.commit()
    assert find_schemas(url) == ["tenant"]


async def test_connection_continues_after_the_failed_flush_of_a_session_with_a_savepoint(url):
    async with (
        open_participant(url) as (coordinator, accounts, engine),
        engine.connect() as connection,
        coordinator.transaction(),
    ):
        await accounts.enlist(connection)
        async with AsyncSession(connection, join_transaction_mode="create_savepoint") as session:
            event.listen(session.sync_session, "after_begin", select_tenant)
            session.add(Author(id=10**12, name="ursula"))
            with pytest.raises(DataError):
                await session.commit()
            await connection.execute(INSERT)
    assert find_schemas(url) == ["public"]


async def test_listener_can_try_a_setting_in_a_savepoint(url):
    def try_role(session, transaction, connection):
        select_tenant(connection)
        with pytest.raises(DataError), connection.begin_nested():
            connection.exec_driver_sql("SET LOCAL ROLE nobody")

    async with open_participant(url) as (coordinator, accounts, _), coordinator.transaction():
        session = await accounts.session()
        event.listen(session.sync_session, "after_begin", try_role)
        session.add(Author(name="ursula"))
    assert find_schemas(url) == ["tenant"]
