"""Participants that are created with an engine on asyncpg or psycopg2."""

from __future__ import annotations

import asyncio
import gc
import ssl
from contextlib import asynccontextmanager

import asyncpg
import psycopg2
import pytest
from psycopg.conninfo import conninfo_to_dict
from sqlalchemy import create_engine, event, exc, make_url, text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from syncpoint.participants.postgres.connection.engine_parameters import EngineParameters
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.drivers import Client
from tests.support.participants.postgres.orm import (
    Author,
    Book,
    create_tables,
    names,
    sqlalchemy_url,
)
from tests.support.servers.postgres import clean_database, query
from tests.support.servers.postgres_tls import SecuredServer
from tests.support.servers.replicas import NO_FSYNC


@asynccontextmanager
async def opened(engine, **options):
    accounts = PostgreSQL("accounts", engine, **options)
    try:
        async with Coordinator("memory:", cluster="bank", participants=[accounts]) as coordinator:
            yield coordinator, accounts
    finally:
        await engine.dispose() if engine.dialect.is_async else engine.dispose()


def asyncpg_engine(database, **options):
    return create_async_engine(sqlalchemy_url(database, "asyncpg"), **options)


async def fetch_on_own_connection(engine, statement):
    async with opened(engine) as (coordinator, accounts), coordinator.transaction():
        return await (await (await accounts.connection()).execute(statement)).fetchone()


async def test_session_runs_on_the_engines_driver_and_a_copy_of_its_pool(database):
    create_tables(database)
    engine, events = asyncpg_engine(database), []
    async with opened(engine) as (coordinator, accounts):
        async with coordinator.transaction():
            session, same = await asyncio.gather(accounts.session(), accounts.session())
            pool = accounts._database._sqlalchemy.pool.get_pool()
            assert session is same and (pool.checkedout(), engine.pool.checkedout()) == (1, 0)
            event.listen(session.sync_session, "after_commit", lambda _: events.append("commit"))
            proxy = await (await session.connection()).get_raw_connection()
            assert isinstance(proxy.driver_connection, asyncpg.Connection)
            async with session:
                book = Book(title="Emma", facts={"pages": 474}, author=Author(name="Austen"))
                session.add(book)
            with pytest.raises(exc.IntegrityError):
                async with session.begin_nested():
                    session.add(Author(name="Austen"))
        assert (book.id, events, names(database)) == (1, ["commit"], ["Austen"])
        assert pool.checkedout() == 0
        with pytest.raises(exc.InvalidRequestError):
            await session.execute(text(TAKE))


async def test_session_whose_flush_failed_cannot_commit(database):
    create_tables(database)
    async with opened(asyncpg_engine(database)) as (coordinator, accounts):
        with pytest.raises(TransactionAborted, match="rolled back by SQLAlchemy"):
            async with coordinator.transaction():
                session = await accounts.session()
                session.add_all([Author(name="Austen"), Author(name="Austen")])
                with pytest.raises(exc.IntegrityError):
                    await session.flush()
    assert names(database) == []


@pytest.mark.parametrize("first", ["session", "connection"])
async def test_session_and_connection_in_one_transaction_are_rejected(database, first):
    engine = asyncpg_engine(database)
    async with opened(engine) as (coordinator, accounts), coordinator.transaction():
        await getattr(accounts, first)()
        with pytest.raises(TransactionError, match=r"connection\(\) is on psycopg"):
            await (accounts.connection if first == "session" else accounts.session)()


async def test_session_returns_the_enlisted_scoped_session(database):
    engine = asyncpg_engine(database)
    scoped = async_scoped_session(async_sessionmaker(engine), lambda: "request")
    async with opened(engine) as (coordinator, accounts):
        async with coordinator.transaction():
            await accounts.enlist(scoped)
            assert await accounts.session() is scoped()
            await scoped.execute(text(TAKE))
        await scoped.remove()
    assert query(database, "SELECT min(balance) FROM account") == [(99,)]


@pytest.mark.parametrize("kind", ["asyncpg-engine", "psycopg2-session"])
async def test_isolation_level_of_a_session_lasts_one_transaction(kind, database, second_database):
    client = Client(kind, database, isolation_level="REPEATABLE READ")
    bank = Bank((database, second_database), (client.target, second_database))
    expect = "DO $$ BEGIN ASSERT current_setting('transaction_isolation') = '{}'; END $$".format

    def set_option(session):
        return session.connection(execution_options={"isolation_level": "SERIALIZABLE"})

    async with bank.coordinator:
        for step in (set_option, "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE"):
            await client.transfer(bank, step, expect("serializable"), TAKE)
        await client.transfer(bank, expect("repeatable read"))
    await client.close()
    assert bank.balances() == (98, 103)


async def test_blocking_session_of_an_asyncpg_engine_runs_on_psycopg(database):
    async with opened(asyncpg_engine(database)) as (coordinator, accounts):

        @coordinator.transactional
        def take():
            accounts.blocking.session().execute(text(TAKE))

        await asyncio.to_thread(take)
    assert query(database, "SELECT min(balance) FROM account") == [(99,)]


async def test_exhausted_engine_pool_aborts_retryably(database, caplog):
    engine = asyncpg_engine(database, pool_size=1, max_overflow=0, pool_timeout=0.05)
    async with opened(engine, auto_enlist="strict") as (coordinator, accounts), engine.connect():
        with pytest.raises(TransactionAborted, match="engine's pool") as raised:
            async with coordinator.transaction():
                await accounts.session()
    assert raised.value.retryable
    assert "in a pool of its own" not in caplog.text


async def test_connection_that_bypasses_the_engine_warns_once(database, caplog):
    async with opened(asyncpg_engine(database)) as (coordinator, accounts):
        for _ in range(2):
            async with coordinator.transaction():
                await accounts.connection()
    assert (
        caplog.text.count("accounts runs this transaction on psycopg 3, in a pool of its own") == 1
    )


def create_listened_engine(database, driver, statement):
    create = create_async_engine if driver == "asyncpg" else create_engine
    engine = create(sqlalchemy_url(database, driver))

    @event.listens_for(getattr(engine, "sync_engine", engine), "connect")
    def set_up(connection, _):
        connection.cursor().execute(statement)
        connection.commit()

    return engine


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
@pytest.mark.parametrize("name", ["search_path", "role", "app.tenant"])
async def test_connection_that_would_skip_a_listeners_tenant_is_rejected(database, driver, name):
    statement = f"SET {name} TO pg_read_all_data"
    query(database, "CREATE POLICY own ON account USING (current_setting('app.tenant') = 'a')")
    engine = create_listened_engine(database, driver, statement)
    async with opened(engine) as (coordinator, accounts):
        with pytest.raises(ConfigurationError, match=f"set {name}, .* configure="):
            async with coordinator.transaction():
                await accounts.connection()
        with pytest.raises(ConfigurationError, match=f"set {name}, "):
            await asyncio.to_thread(coordinator.transactional(accounts.blocking.connection))
    query(database, "DROP POLICY own ON account")


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
async def test_connection_may_skip_listeners_that_are_harmless_or_repeated(database, driver):
    harmless = create_listened_engine(database, driver, "SET lock_timeout = '9s'")
    assert await fetch_on_own_connection(harmless, "SELECT 1") == (1,)

    async def configure(connection):
        await connection.execute(statement)

    statement = "SET search_path = birch, public"
    engine = create_listened_engine(database, driver, statement)
    async with (
        opened(engine, configure=configure) as (coordinator, accounts),
        coordinator.transaction(),
    ):
        cursor = await (await accounts.connection()).execute("SHOW search_path")
        assert await cursor.fetchone() == ("birch, public",)


async def test_own_connections_use_the_connect_args_of_asyncpg(database):
    url, calls = make_url(database), []

    async def password():
        calls.append("password")
        return url.password or "unused"

    arguments = {
        "host": url.host,
        "port": url.port,
        "user": url.username,
        "password": password,
        "timeout": 4.5,
        "ssl": False,
        "command_timeout": 3,
        "server_settings": {"search_path": "shop, public", "application_name": "my shop"},
    }
    engine = create_async_engine(
        f"postgresql+asyncpg:///{url.database}?prepared_statement_cache_size=0",
        connect_args=arguments,
    )
    settings = "SELECT current_setting('search_path'), current_setting('application_name')"
    assert await fetch_on_own_connection(engine, settings) == ("shop, public", "my shop")
    assert calls


async def test_connect_args_are_read_from_an_engine_at_the_address_of_a_freed_one():
    dialects = []
    for _ in range(50):
        engine = create_engine("postgresql+psycopg2://", connect_args={"host": "/nowhere"})
        dialects.append(engine.dialect)  # as a pool does that awaits the garbage collector
        assert (await EngineParameters("accounts", engine).fetch())["host"] == "/nowhere"
        del engine
        gc.collect(0)


async def test_own_connections_follow_the_listeners_and_creators_of_psycopg2(database):
    listened = create_engine("postgresql+psycopg2://")
    created = create_engine("postgresql+psycopg2://", creator=lambda: psycopg2.connect(database))

    @event.listens_for(listened, "do_connect")
    def provide(dialect, record, positional, keywords):
        keywords.update(conninfo_to_dict(database))

    for engine in (listened, created):
        assert await fetch_on_own_connection(engine, "SELECT current_database()") == ("trial",)


async def test_asyncpg_creator_without_a_url_is_rejected_with_the_fix(database):
    engine = create_async_engine(
        "postgresql+asyncpg://", async_creator=lambda: asyncpg.connect(database)
    )
    with pytest.raises(ConfigurationError, match="give the engine the full url"):
        await fetch_on_own_connection(engine, "SELECT 1")


@pytest.mark.long
async def test_own_connections_verify_the_server_as_the_ssl_context_does():
    with SecuredServer(NO_FSYNC) as server:
        secured = clean_database(server)
        plain, authority = secured.partition("?")[0], conninfo_to_dict(secured)["sslrootcert"]
        uses_ssl = "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()"
        for value in (ssl.create_default_context(cafile=authority), "require"):
            engine = asyncpg_engine(plain, connect_args={"ssl": value})
            assert await fetch_on_own_connection(engine, uses_ssl) == (True,)
        with pytest.raises(ConfigurationError, match="certificate"):
            engine = asyncpg_engine(plain, connect_args={"ssl": True})
            await fetch_on_own_connection(engine, uses_ssl)
