"""A connection's server is identified once, but its owner may change it between transactions."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
import sys
from contextlib import AsyncExitStack

import psycopg
import pytest
from sqlalchemy import text
from sqlalchemy.exc import ProgrammingError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import ConfigurationError, Coordinator, TransactionAborted, TransactionError
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank
from tests.support.participants.postgres.driver_fixtures import assert_aborted_cleanly, bank, client
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query

__all__ = ["bank", "client"]


keeping_session_state = pytest.mark.parametrize(
    "client", ["asyncpg-engine", "psycopg2"], indirect=True
)


@keeping_session_state
async def test_driver_connection_keeps_a_read_only_default_set_between_transactions(bank, client):
    await client.transfer(bank, TAKE)
    await client.run_alone("SET default_transaction_read_only = on")
    await client.transfer(bank, "SELECT 1")
    with pytest.raises(Exception, match="read-only transaction"):
        await client.run_alone(TAKE)
    assert bank.balances() == (99, 102)


SETTINGS = (
    "SELECT name, setting, source FROM pg_settings WHERE name NOT LIKE 'transaction_%' ORDER BY 1"
)


async def fetch_settings(client):
    """Return the settings of the client's only connection, with their sources."""
    async with client.checkout() as target:
        if client.is_async:
            return (await client.execute(target, SETTINGS)).all()
        with target, target.cursor() as cursor:
            cursor.execute(SETTINGS)
            return cursor.fetchall()


@keeping_session_state
@pytest.mark.parametrize("setting", [None, "off", "on"])
async def test_driver_connection_keeps_each_setting_and_its_source(bank, client, setting):
    if setting:
        await client.run_alone(f"SET default_transaction_read_only = {setting}")
    before = await fetch_settings(client)
    await client.transfer(bank, "SELECT 1")
    assert await fetch_settings(client) == before
    if setting != "on":
        await client.transfer(bank, TAKE)
        assert await fetch_settings(client) == before
    with pytest.raises(Exception, match="division by zero"):
        await client.transfer(bank, "SELECT 1 / 0")
    assert await fetch_settings(client) == before


@pytest.mark.parametrize("client", ["psycopg2"], indirect=True)
@pytest.mark.parametrize("is_setting", [False, True])
async def test_psycopg2_connection_in_autocommit_keeps_its_settings(bank, client, is_setting):
    async with client.checkout() as raw:
        raw.autocommit = is_setting  # only in autocommit does psycopg2 turn a mode into a setting
        raw.set_session("SERIALIZABLE", deferrable=True)
        raw.autocommit = True
    before = await fetch_settings(client)
    await client.transfer(bank, TAKE)
    assert await fetch_settings(client) == before


async def test_psycopg2_connection_keeps_a_read_only_option(database, second_database):
    client = Client("psycopg2", f"{database}?options=-cdefault_transaction_read_only%3Don")
    bank = Bank((database, second_database))
    async with bank.coordinator, AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        before = await fetch_settings(client)
        assert ("default_transaction_read_only", "on", "client") in before
        with pytest.raises(Exception, match="read-only transaction"):
            await client.transfer(bank, TAKE)
        assert await fetch_settings(client) == before


@keeping_session_state
async def test_driver_connection_whose_role_changed_between_transactions_is_rejected(bank, client):
    await client.transfer(bank, TAKE)
    await client.run_alone("SET SESSION AUTHORIZATION pg_monitor")
    with pytest.raises(ConfigurationError, match="the role 'pg_monitor'"):
        await client.transfer(bank, TAKE)
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("client", ["asyncpg-engine", "psycopg2-engine"], indirect=True)
async def test_identified_connection_that_died_in_its_pool_is_replaced(bank, client):
    await client.transfer(bank, TAKE)
    async with client.checkout() as session:
        result = session.execute(text("SELECT pg_backend_pid()"))
        pid = (await result if client.is_async else result).scalar()
    await asyncio.to_thread(query, bank.direct[0], f"SELECT pg_terminate_backend({pid}, 9000)")
    await client.transfer(bank, TAKE, attempts=1)
    assert bank.balances() == (98, 102)


async def test_identified_asyncpg_connection_tracks_its_transactions(database, second_database):
    client = Client("asyncpg-engine", database, isolation_level="REPEATABLE READ")
    bank = Bank((database, second_database), (client.target, second_database))

    async def undo_on_driver(session):
        assert await session.scalar(text("SHOW transaction_isolation")) == "repeatable read"
        raw = (await (await session.connection()).get_raw_connection()).driver_connection
        await (savepoint := raw.transaction()).start()
        await raw.execute(TAKE)
        await savepoint.rollback()

    async with bank.coordinator, AsyncExitStack() as stack:
        stack.push_async_callback(client.close)
        for steps in ([TAKE], [TAKE, undo_on_driver], [TAKE]):
            await client.transfer(bank, *steps)
            async with client.checkout() as session:  # it must begin, and so can roll back
                await client.execute(session, TAKE)
        for end in ("COMMIT", "ROLLBACK", "ROLLBACK AND CHAIN"):
            with pytest.raises(TransactionError):
                await client.transfer(bank, TAKE, Ignored(end), TAKE)
    assert bank.balances() == (97, 103)


@pytest.mark.parametrize("statement", [TAKE, "SELECT 1"])
@pytest.mark.parametrize("client", ["asyncpg", "psycopg2", "psycopg2-engine"], indirect=True)
async def test_driver_branch_whose_guard_was_closed_aborts(bank, client, statement):
    with pytest.raises(TransactionAborted, match="syncpoint_guard"):
        await client.transfer(bank, statement, "CLOSE syncpoint_guard")
    await assert_aborted_cleanly(bank, client)


async def test_enlisted_connection_records_decisions_after_its_isolation_level_changed(
    database, second_database
):
    bank = Bank((database, second_database))
    log_url = f"{database}?schema=log_{secrets.token_hex(4)}"
    coordinator = Coordinator(log_url, cluster="bank", participants=[bank.accounts, bank.ledger])
    async with coordinator, await psycopg.AsyncConnection.connect(database) as connection:

        @coordinator.transactional(attempts=1)
        async def transfer():
            await bank.accounts.enlist(connection)
            await connection.execute(TAKE)
            await (await bank.ledger.connection()).execute(GIVE)

        await transfer()
        await connection.execute("SET default_transaction_isolation = 'repeatable read'")
        await connection.commit()
        await transfer()
    assert bank.balances() == (98, 102)


@pytest.fixture
async def session(database):
    engine = create_async_engine(sqlalchemy_url(database), pool_size=1, max_overflow=0)
    async with AsyncSession(engine) as session:
        yield session
    await engine.dispose()


@pytest.mark.parametrize("through_info", [False, True])
@pytest.mark.parametrize("is_enlisted", [False, True])
async def test_first_statement_through_libpq_of_session_is_in_branch(
    session, is_enlisted, through_info, database, second_database
):
    bank = Bank((database, second_database))

    @bank.coordinator.transactional
    async def take_and_fail():
        if is_enlisted:
            await bank.accounts.enlist(session)
        used = session if is_enlisted else await bank.accounts.session()
        driver = (await (await used.connection()).get_raw_connection()).driver_connection
        holder = driver.info if through_info else driver
        assert holder.pgconn.exec_(TAKE.encode()).command_tuples == 1
        raise ZeroDivisionError

    async with bank.coordinator:
        with pytest.raises(ZeroDivisionError):
            await take_and_fail()
    assert bank.balances() == (100, 100)


async def save_libpq_object(session):
    pgconn = (await (await session.connection()).get_raw_connection()).driver_connection.pgconn
    await session.commit()
    return pgconn


async def test_libpq_object_saved_before_enlist_raises_until_branch_has_begun(
    session, database, second_database
):
    bank = Bank((database, second_database))
    pgconn = await save_libpq_object(session)

    async with bank.coordinator:
        with pytest.raises(ZeroDivisionError):
            async with bank.coordinator.transaction():
                await bank.accounts.enlist(session)
                with pytest.raises(psycopg.OperationalError, match="pipeline mode"):
                    pgconn.exec_(TAKE.encode())
                await session.execute(text("SELECT 1"))
                assert pgconn.exec_(TAKE.encode()).command_tuples == 1
                raise ZeroDivisionError
    assert bank.balances() == (100, 100)


@pytest.mark.parametrize("has_statement", [False, True])
@pytest.mark.parametrize("use", ["queues a write", "leaves the pipeline"])
async def test_libpq_object_saved_before_enlist_aborts_if_used_as_pipeline(
    session, use, has_statement, database, second_database
):
    bank = Bank((database, second_database))
    pgconn = await save_libpq_object(session)

    async with bank.coordinator:
        with pytest.raises(TransactionAborted, match=r"a saved pgconn|still running"):
            async with bank.coordinator.transaction():
                await (await bank.ledger.connection()).execute(GIVE)
                await bank.accounts.enlist(session)
                if use == "queues a write":
                    pgconn.send_query_params(TAKE.encode(), None)
                else:
                    pgconn.exit_pipeline_mode()
                if has_statement:
                    await session.execute(text(TAKE))
    assert bank.balances() == (100, 100)


@pytest.mark.parametrize("first", ["unadaptable", "driver-savepoint"])
async def test_enlisted_session_is_atomic_whatever_comes_first(
    session, first, database, second_database
):
    bank = Bank((database, second_database))

    @bank.coordinator.transactional
    async def take_and_fail():
        await bank.accounts.enlist(session)
        if first == "unadaptable":
            with pytest.raises(ProgrammingError, match="cannot adapt"):
                await session.execute(text("SELECT :value"), {"value": object()})
        else:
            proxy = await (await session.connection()).get_raw_connection()
            async with proxy.driver_connection.transaction():
                await proxy.driver_connection.execute(TAKE)
        await session.execute(text(TAKE))
        raise ZeroDivisionError

    async with bank.coordinator:
        with pytest.raises(ZeroDivisionError):
            await take_and_fail()
    assert bank.balances() == (100, 100)


async def test_session_that_dies_before_it_is_enlisted_is_retried(
    session, database, second_database
):
    bank = Bank((database, second_database))
    pids = [await session.scalar(text("SELECT pg_backend_pid()"))]
    await session.commit()

    @bank.coordinator.transactional(attempts=2)
    async def take():
        if pids:
            query(database, f"SELECT pg_terminate_backend({pids.pop()}, 9000)")
        await bank.accounts.enlist(session)
        await session.execute(text(TAKE))

    async with bank.coordinator:
        await take()
    assert bank.balances() == (99, 100)


def test_savepoints_stay_distinct_under_an_earlier_listener_that_adds_comments(database):
    program = """
import sys
from sqlalchemy import Engine, create_engine, event, text
from sqlalchemy.orm import Session

@event.listens_for(Engine, "before_cursor_execute", retval=True)
def comment(connection, cursor, statement, parameters, *_):
    return f"{statement} -- traced", parameters

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

engine = create_engine(sys.argv[1])
accounts = PostgreSQL("accounts", engine, auto_enlist="strict")
coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])

@coordinator.transactional
def undo_in_two_sessions():
    first, second = Session(engine), Session(engine)
    outer = first.begin_nested()
    first.execute(text(sys.argv[2]))
    second.begin_nested()
    second.execute(text("SELECT 1"))
    outer.rollback()
    print(first.scalar(text("SELECT min(balance) FROM account")))
    raise SystemExit

try:
    undo_in_two_sessions()
finally:
    coordinator.blocking.close()
"""
    url = sqlalchemy_url(database, "psycopg")
    command = [sys.executable, "-c", program, url, TAKE]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout.strip() == "100", result.stderr
