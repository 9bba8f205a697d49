"""The connections that a participant with an engine hands out, on each driver."""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress

import pytest
from sqlalchemy import create_engine, event, func, select, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import ConfigurationError, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.participants.engine_service import EngineService
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

TENANT = "SELECT coalesce(current_setting('app.tenant', true), '')"
BACKEND = "SELECT pg_backend_pid()"
every_driver = pytest.mark.parametrize("shop", ["psycopg", "psycopg2", "asyncpg"], indirect=True)
other_drivers = pytest.mark.parametrize("shop", ["psycopg2", "asyncpg"], indirect=True)


def create_shop(url, driver):
    create = create_async_engine if driver == "asyncpg" else create_engine
    engine = create(sqlalchemy_url(url, driver), pool_size=1, max_overflow=0, pool_timeout=2)
    return EngineService(engine, PostgreSQL("stock", engine, pool_size=2))


@pytest.fixture
async def shop(request, database):
    shop = create_shop(database, request.param)
    async with shop.coordinator:
        yield shop
    await greenlet_spawn(shop.engine.dispose)


@every_driver
@pytest.mark.parametrize("cache", ["added", "replaced", "nested"])
async def test_listener_that_caches_the_tenant_sets_it_after_a_reset(shop, cache):
    @event.listens_for(shop.engine, "connect")
    def create_cache(_, entry):
        entry.info.update({"tenant": None} if cache == "replaced" else {"state": {}})

    @event.listens_for(shop.engine, "begin")
    def set_tenant(connection):
        state = connection.info["state"] if cache == "nested" else connection.info
        if state.get("tenant") != "acme":
            state["tenant"] = "acme"
            with closing(connection.connection.cursor()) as cursor:
                cursor.execute("SET app.tenant = 'acme'")

    assert [await shop.execute(TENANT) for _ in range(3)] == ["acme"] * 3


@every_driver
async def test_session_state_ends_with_the_transaction(shop, database):
    query(
        database,
        "CREATE OR REPLACE FUNCTION choose() RETURNS void LANGUAGE plpgsql AS "
        "$$ BEGIN SET app.tenant = 'acme'; END $$; "
        "CREATE OR REPLACE FUNCTION log_in() RETURNS void LANGUAGE sql AS 'SELECT choose()'",
    )
    state = (
        f"{TENANT} || current_user || (to_regclass('cart') IS NULL) || "
        "(SELECT count(*) FROM pg_locks WHERE objid = 65 AND pid = pg_backend_pid())"
    )
    before = await shop.execute(state)
    for statement in (
        "/* tenant */ SET app.tenant = 'acme'",
        "SELECT set_config('app.tenant', concat('acme', true), false)",
        "SELECT log_in()",
        "SELECT log_in()",
        "SET ROLE pg_monitor",
        "CREATE TEMP TABLE cart ()",
        "SELECT 1 INTO TEMP cart",
        "SELECT pg_advisory_lock(65)",
    ):
        await shop.execute(statement)
        assert await shop.execute(state) == before, statement
    await shop.run(
        lambda: shop.session().connection().connection.cursor().execute("SET ROLE pg_monitor")
    )
    assert await shop.execute(state) == before
    await shop.run(lambda: shop.session().scalar(select(func.set_config("app.tenant", "a", False))))
    assert await shop.execute(state) == before
    query(database, "DROP FUNCTION log_in(), choose()")


@every_driver
async def test_connection_is_reused_after_local_changes(shop):
    def body():
        session = shop.session()
        with session.begin_nested():
            session.execute(text("SET LOCAL app.tenant = 'acme'"))
            session.execute(text("SELECT set_config('app.tenant', lower('A'), true)"))
        session.execute(select(func.set_config("app.tenant", "acme", True)))
        session.execute(text("SELECT 1 / 0"))

    backend = await shop.execute(BACKEND)
    with pytest.raises(Exception, match="division by zero"):
        await shop.run(body)
    assert await shop.execute(BACKEND) == backend


@every_driver
async def test_pool_size_applies_while_the_smaller_pool_of_the_engine_is_busy(shop):
    together = asyncio.Barrier(2)
    loop = asyncio.get_running_loop()

    def body():
        backend = shop.session().scalar(text(BACKEND))
        wait = asyncio.wait_for(together.wait(), 20)
        await_only(wait) if shop.is_async else asyncio.run_coroutine_threadsafe(wait, loop).result()
        return backend

    held = await greenlet_spawn(shop.engine.connect)
    assert len(set(await asyncio.gather(shop.run(body), shop.run(body)))) == 2
    await greenlet_spawn(held.close)


@other_drivers
async def test_connection_on_psycopg_runs_the_listeners_of_another_driver(shop):
    tenants = ["globex", "acme"]
    returned = []
    statement = (
        "SELECT set_config('app.tenant', $1, false)" if shop.is_async else "SET app.tenant = %s"
    )

    def set_tenant(connection, entry, _):
        with closing(connection.cursor()) as cursor:
            cursor.execute(statement, (entry.info["prefix"] + tenants.pop(),))

    async def read():
        return await (await (await shop.stock.connection()).execute(TENANT)).fetchone()

    @shop.coordinator.transactional
    def read_blocking():
        return shop.stock.blocking.connection().execute(TENANT).fetchone()

    def extend_prefix(connection_record, **_):
        connection_record.info["prefix"] += "_"

    event.listen(shop.engine, "connect", lambda _, entry: entry.info.update(prefix="t"))
    event.listen(shop.engine, "connect", extend_prefix, named=True)
    event.listen(shop.engine, "checkout", set_tenant)
    event.listen(shop.engine, "checkin", lambda _, entry: returned.append(entry.info.get("prefix")))
    async with shop.coordinator.transaction():
        assert await asyncio.gather(read(), read()) == [("t_acme",)] * 2
    assert await asyncio.to_thread(read_blocking) == ("t_globex",)
    assert returned.count("t_") == 2


@other_drivers
async def test_listener_that_fails_on_psycopg_aborts_even_if_caught(shop):
    event.listen(shop.engine, "checkout", lambda connection, *_: connection.get_backend_pid())
    with pytest.raises(TransactionAborted, match="get_backend_pid"):
        async with shop.coordinator.transaction():
            with suppress(ConfigurationError):
                await shop.stock.connection()


@every_driver
async def test_retry_keeps_the_isolation_level_of_an_enlisted_session(shop):
    given = AsyncSession(shop.given) if shop.is_async else Session(shop.given)
    session = getattr(given, "sync_session", given)
    show = text("SHOW transaction_isolation")
    levels = []

    def body():
        await_only(shop.stock.enlist(given)) if shop.is_async else shop.stock.blocking.enlist(given)
        levels.append(session.scalar(show))
        if len(levels) < 3:
            raise TransactionAborted("conflict", retryable=True)

    await greenlet_spawn(session.connection, execution_options={"isolation_level": "SERIALIZABLE"})
    await shop.run(body, attempts=3)
    assert levels == ["serializable"] * 3
    assert await greenlet_spawn(session.scalar, show) == "read committed"
    await greenlet_spawn(session.close)
