"""A MySQL participant with a SQLAlchemy engine: its connections, and work that is not enlisted."""

from __future__ import annotations

import asyncio
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest
from sqlalchemy import NullPool, create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import (
    TransactionAborted,
    TransactionError,
)
from syncpoint.mysql import MySQL
from tests.support.marks import long_except
from tests.support.participants.engine_service import EngineService
from tests.support.participants.mysql.clients import BLOCKING_DRIVERS, DEBIT, balance, execute

DRIVERS = (*BLOCKING_DRIVERS, "aiomysql", "asyncmy")
drivers = pytest.mark.parametrize("driver", long_except(DRIVERS, "pymysql", "asyncmy"))
LEVEL = "SHOW VARIABLES LIKE 't%_isolation'"


def query(shop, method, statement):
    """Run a statement on the result of the participant's `connection` or `session`."""
    if method == "session":
        return shop.session().execute(text(statement)).all()
    if shop.is_async:
        return await_only(execute(await_only(shop.stock.connection()), statement))
    with shop.stock.blocking.connection() as connection, connection.cursor() as cursor:
        cursor.execute(statement)
        return list(cursor)


@asynccontextmanager
async def open_shop(database, driver, engine_options=(), **options):
    create = create_engine if driver in BLOCKING_DRIVERS else create_async_engine
    engine = create(database.engine_url(driver), **dict(engine_options))
    stock = MySQL("stock", options.pop("url", engine), **options)
    shop = EngineService(engine, stock)
    try:
        async with shop.coordinator:
            yield shop
        assert shop.engine.pool.checkedout() == 0
    finally:
        await greenlet_spawn(shop.engine.dispose)


@drivers
async def test_connection_and_session_share_a_connection_of_the_engine(mysql_database, driver):
    tenants = iter(range(9))

    def set_tenant(connection, *_):
        cursor = connection.cursor()
        cursor.execute(f"SET @tenant = {next(tenants)}")
        cursor.close()

    def read(first, second):
        assert query(shop, first, LEVEL)[0][1] == "SERIALIZABLE"
        query(shop, "connection", DEBIT)
        state = "SELECT @tenant, min(balance) FROM account"
        assert query(shop, first, state) == query(shop, second, state)
        return query(shop, first, state)

    async with open_shop(mysql_database, driver, {"isolation_level": "SERIALIZABLE"}) as shop:
        event.listen(shop.engine, "checkout", set_tenant)
        assert await shop.run(lambda: read("connection", "session")) == [(0, 90)]
        assert await shop.run(lambda: read("session", "connection")) == [(1, 80)]
    assert balance(mysql_database) == 80


@drivers
@pytest.mark.parametrize("method", ["connection", "session"])
async def test_connection_has_no_earlier_state_and_ignores_a_busy_pool(
    mysql_database, driver, method, caplog
):
    async def run(statement):
        return await shop.run(lambda: query(shop, method, statement))

    options = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 1}
    async with open_shop(mysql_database, driver, options) as shop:
        held = await greenlet_spawn(shop.engine.connect)
        await run("SET @tenant = 1" if method == "connection" else "SELECT @tenant := 1")
        await run("SELECT GET_LOCK(database(), 0)")
        assert await run("SELECT @tenant, IS_USED_LOCK(database())") == [(None, None)]
        assert await run("SELECT connection_id()") == await run("SELECT connection_id()")
        await greenlet_spawn(held.close)
    assert "ERROR" not in caplog.text


@drivers
async def test_function_of_other_api_keeps_level_and_runs_listeners(mysql_database, driver):
    def set_tenant(connection, *_):
        cursor = connection.cursor()
        cursor.execute("SET @tenant = %s", (method,))
        cursor.close()

    async with open_shop(mysql_database, driver, {"isolation_level": "SERIALIZABLE"}) as shop:
        shop.is_async = not shop.is_async
        assert (await shop.run(lambda: query(shop, "session", LEVEL)))[0][1] == "SERIALIZABLE"
        event.listen(shop.engine, "checkout", set_tenant)
        for method in ("connection", "session"):
            rows = await shop.run(lambda method=method: query(shop, method, "SELECT @tenant"))
            assert rows == [(method,)]


async def test_pool_size_raises_the_limit_of_the_engine(mysql_database):
    together = asyncio.Barrier(2)

    def body():
        (row,) = query(shop, "connection", "SELECT connection_id()")
        await_only(together.wait())
        return row

    options = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 2}
    async with open_shop(mysql_database, "asyncmy", options, pool_size=20) as shop:
        assert len(set(await asyncio.gather(shop.run(body), shop.run(body)))) == 2


@drivers
@pytest.mark.parametrize("level", ["READ COMMITTED", "AUTOCOMMIT"])
async def test_flush_on_commit_leaves_the_outcome_to_the_transaction(mysql_database, driver, level):
    def debit(error=None):
        if shop.is_async:
            session = AsyncSession(AsyncEngine(shop.engine))
            await_only(shop.stock.enlist(session, flush_on_commit=True))
            session = session.sync_session
        else:
            shop.stock.blocking.enlist(session := Session(shop.engine), flush_on_commit=True)
        with session, session.begin():
            session.execute(text(DEBIT))
        if error:
            raise error

    async with open_shop(mysql_database, driver, {"isolation_level": level}) as shop:
        with pytest.raises(KeyError):
            await shop.run(lambda: debit(KeyError))
        await shop.run(debit)
    assert balance(mysql_database) == 90


@drivers
async def test_auto_enlist_joins_every_user_of_the_engine(mysql_database, driver):
    def debit(error=None):
        with Session(shop.engine) as session:
            session.execute(text(DEBIT))
            session.commit()
        with shop.engine.begin() as connection:
            connection.execute(text(DEBIT))
        query(shop, "connection", DEBIT)
        assert query(shop, "session", "SELECT min(balance) FROM account") == [(70,)]
        if error:
            raise error

    options = {"pool_size": 1, "max_overflow": 0}
    async with open_shop(mysql_database, driver, options, auto_enlist="strict") as shop:
        with pytest.raises(KeyError):
            await shop.run(lambda: debit(KeyError))
        await shop.run(debit)
    assert balance(mysql_database) == 70


@drivers
async def test_unenlisted_write_is_refused_but_read_is_not(
    mysql_database, second_mysql_database, driver
):
    mysql_database.query(
        f"CREATE FUNCTION pay() RETURNS int DETERMINISTIC BEGIN {DEBIT}; RETURN 1; END"
    )

    def run_outside(engine, *statements, **options):
        with engine.begin() as connection:
            results = [connection.execute(text(s), execution_options=options) for s in statements]
            return results[-1].returns_rows and results[-1].all()

    other = create_engine(second_mysql_database.engine_url("pymysql"), poolclass=NullPool)
    url = mysql_database.url.replace("127.0.0.1", "localhost")
    async with open_shop(mysql_database, driver, url=url) as shop:
        grouped = "SELECT balance + 1 AS next FROM account GROUP BY next"
        assert await shop.run(lambda: run_outside(shop.engine, grouped)) == [(101,)]
        every = "SELECT id FROM account"
        assert (
            len(await shop.run(lambda: run_outside(shop.engine, every, stream_results=True))) == 2
        )
        await shop.run(lambda: run_outside(other, DEBIT))
        for statement in (DEBIT, "SELECT pay()"):
            with pytest.raises(TransactionError, match="writes to stock outside"):
                await shop.run(lambda sql=statement: run_outside(shop.engine, sql))
    assert (balance(mysql_database), balance(second_mysql_database)) == (100, 90)


@drivers
@pytest.mark.parametrize("is_running", [False, True])
async def test_engine_leaves_a_read_only_server(mysql_database, demote_mysql, driver, is_running):
    def fill_pool():
        with ExitStack() as stack:
            connections = [stack.enter_context(shop.engine.connect()) for _ in range(3)]
            return {each.exec_driver_sql("SELECT connection_id()").scalar() for each in connections}

    def write():
        query(shop, "session", "SELECT 1")
        demote_mysql()
        with suppress(TransactionAborted):  # catching it must not let the transaction commit
            query(shop, "session", DEBIT)

    async with open_shop(mysql_database, driver) as shop:
        before = await greenlet_spawn(fill_pool)
        demote_mysql(int(not is_running))
        with pytest.raises(TransactionAborted, match="read-only") as raised:
            await shop.run(write)
        assert raised.value.retryable
        assert before.isdisjoint(await greenlet_spawn(fill_pool))
