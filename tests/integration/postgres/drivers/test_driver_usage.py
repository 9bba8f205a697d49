"""Concurrent tasks, pools, processes and event loops with asyncpg and psycopg2."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import closing

import asyncpg
import psycopg
import psycopg2
import pytest
from psycopg2.extras import RealDictConnection, RealDictCursor
from sqlalchemy import text

from syncpoint import TransactionAborted, TransactionError
from tests.support.participants.postgres.bank import TAKE, Bank, is_statement_running
from tests.support.participants.postgres.driver_fixtures import assert_aborted_cleanly, bank, client
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

__all__ = ["bank", "client"]


FORK = """
import os, sys
from sqlalchemy import create_engine, text
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

engine = create_engine(sys.argv[1], pool_size=1)
accounts = PostgreSQL("accounts", engine)
coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])

@coordinator.transactional
def get_backend():
    return accounts.blocking.session().scalar(text("SELECT pg_backend_pid()"))

parent = get_backend()
if os.fork() == 0:
    coordinator.blocking.open()
    child = get_backend()
    coordinator.blocking.close()
    os._exit(child == parent)
assert os.wait()[1] == 0, "the child used its parent's connection"
assert get_backend() == parent
coordinator.blocking.close()
"""
TWO_LOOPS = """
import asyncio, sys
from sqlalchemy.ext.asyncio import create_async_engine
from syncpoint import Coordinator, TransactionAborted
from syncpoint.postgres import PostgreSQL

accounts = PostgreSQL("accounts", create_async_engine(sys.argv[1]), auto_enlist="strict")
coordinator = Coordinator("memory:", cluster="bank", participants=[accounts])

@coordinator.transactional(attempts=1)
async def use_session():
    await accounts.session()

async def main():
    async with coordinator:
        try:
            await use_session()
        except TransactionAborted as error:
            print(error)
            await use_session()

asyncio.run(main())
asyncio.run(main())
"""


def on(*kinds):
    return pytest.mark.parametrize("client", kinds, indirect=True)


def run_program(source, url):
    command = [sys.executable, "-c", source, url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout


@on("asyncpg-engine")
async def test_session_runs_gathered_first_statements(bank, client):
    await client.transfer(bank, lambda s: asyncio.gather(*(s.execute(text(TAKE)) for _ in "abc")))
    assert bank.balances() == (97, 101)


@on("asyncpg-engine")
@pytest.mark.parametrize("order", [1, -1])
async def test_outbox_statement_and_session_statement_wait_for_each_other(bank, client, order):
    async def gather(session):
        executor = await bank.accounts._outbox_drivers.executor()
        await asyncio.gather(*[session.execute(text(TAKE)), executor.execute(TAKE, ())][::order])

    await client.transfer(bank, gather, gather)
    assert bank.balances() == (96, 101)


@on("asyncpg-engine", "psycopg2-session")
async def test_session_takes_its_snapshot_after_lock_table(bank, client):
    steps = (
        "/* report */ SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
        "LOCK TABLE account",
        "DO $$ BEGIN ASSERT (SELECT balance FROM account WHERE id = 'alice') = 99; END $$",
    )
    with psycopg.connect(bank.direct[0]) as writer:
        writer.execute(TAKE)
        task = asyncio.create_task(client.transfer(bank, *steps))
        await asyncio.to_thread(
            until_blocking,
            lambda: task.done() or is_statement_running(bank.direct[0], "LOCK TABLE"),
        )
    await task


@on("asyncpg", "psycopg2")
async def test_connection_that_was_returned_to_its_pool_aborts_with_the_fix(bank, client):
    async def transfer():
        async with client.checkout() as connection:
            await bank.accounts.enlist(connection)
            await connection.execute(TAKE)

    def take_and_return(connection):
        connection.cursor().execute(TAKE)
        connection.rollback()  # as psycopg2's pools do

    with pytest.raises(TransactionAborted, match="to its pool only after"):
        if client.is_async:
            await bank.coordinator.transactional(attempts=1)(transfer)()
        else:
            await client.transfer(bank, take_and_return)
    assert bank.balances() == (100, 100)


def reset_psycopg2(connection):
    cursor = connection.cursor()
    connection.reset()
    cursor.execute(TAKE)
    connection.commit()


def reset_with_cursor_factory(connection):
    connection.reset()
    connection.cursor(cursor_factory=RealDictCursor).execute(TAKE)
    connection.commit()


def make_psycopg2_writable(connection):
    connection.rollback()
    connection.set_session(readonly=False)
    connection.cursor().execute(TAKE)
    connection.commit()


@on("psycopg2", "psycopg2-session")
@pytest.mark.parametrize(
    "misuse", [reset_psycopg2, reset_with_cursor_factory, make_psycopg2_writable]
)
async def test_write_after_a_reset_of_psycopg2_raises(misuse, bank, client):
    def run(target):
        misuse(target.connection().connection.driver_connection if client.shape else target)

    with pytest.raises(TransactionError, match=r"reset\(\).* after the transaction"):
        await client.transfer(bank, TAKE, run)
    await assert_aborted_cleanly(bank, client)


@on("asyncpg", "asyncpg-session")
async def test_reset_of_asyncpg_raises(bank, client):
    async def run(target):
        if client.shape:
            target = (await (await target.connection()).get_raw_connection()).driver_connection
        with pytest.raises(TransactionError, match=r"reset\(\).* after the transaction"):
            await target.reset()
        await target.execute(TAKE)

    with pytest.raises(asyncpg.ReadOnlySQLTransactionError):
        await client.transfer(bank, TAKE, run)
    await assert_aborted_cleanly(bank, client)


@on("psycopg2")
async def test_subclass_of_psycopg2_keeps_its_rows_and_rejects_reset(bank, database):
    @bank.coordinator.transactional
    def take():
        bank.accounts.blocking.enlist(connection)
        cursor = connection.cursor()
        cursor.execute(f"{TAKE} RETURNING 1 AS one")
        assert cursor.fetchall() == [{"one": 1}]
        with pytest.raises(TransactionError, match="reset"):
            connection.reset()

    with closing(psycopg2.connect(database, connection_factory=RealDictConnection)) as connection:
        await asyncio.to_thread(take)
        connection.reset()
    assert bank.balances() == (99, 100)


@on("psycopg2")
async def test_write_that_escapes_after_a_reset_of_psycopg2_is_reported(bank, client, caplog):
    def run(connection):
        connection.reset()
        psycopg2.extensions.cursor(connection).execute(TAKE)
        connection.commit()

    def fail(connection):
        run(connection)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await client.transfer(bank, fail)
    assert "reset(), any later statements may have been committed" in caplog.text

    with pytest.raises(TransactionAborted, match=r"reset\(\).* may have been committed"):
        await client.transfer(bank, run)


@on("psycopg2-session")
async def test_commit_below_sqlalchemy_before_its_first_query_is_reported(bank, client):
    def commit(session):
        raw = session.connection().connection.driver_connection
        with raw:
            raw.cursor().execute(TAKE)

    with pytest.raises(TransactionAborted, match="may have been committed"):
        await client.transfer(bank, commit)


async def test_rollback_behind_a_pooler_reports_later_statements(database, second_database):
    pooler = Pgbouncer([database], {"pool_mode": "transaction"})
    try:
        pooled = Client("asyncpg", pooler.start().urls[0])
        bank = Bank((database, second_database), (pooled.target, second_database))
        async with bank.coordinator:
            with pytest.raises(TransactionAborted, match="may have been committed") as raised:
                await pooled.transfer(bank, "ROLLBACK", Ignored(TAKE))
        await pooled.close()
    finally:
        pooler.close()
    assert not raised.value.retryable


@pytest.mark.long
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_session_in_a_forked_child_has_its_own_connection(database, driver):
    run_program(FORK, sqlalchemy_url(database, driver))


@pytest.mark.long
def test_asyncpg_connection_of_another_event_loop_aborts_with_the_fix(database):
    assert "engine.dispose()" in run_program(TWO_LOOPS, sqlalchemy_url(database, "asyncpg"))


@pytest.mark.parametrize("kind", ["asyncpg-engine", "psycopg2-engine", "asyncpg-session"])
async def test_dead_connections_in_an_engines_pool_are_replaced(kind, database, second_database):
    client = Client(kind, database, pool_size=2)
    bank = Bank((database, second_database), (client.target, second_database))
    async with bank.coordinator:
        async with client.checkout() as first, client.checkout() as second:
            results = [client.execute(s, "SELECT pg_backend_pid()") for s in (first, second)]
            pids = [(await result if client.is_async else result).scalar() for result in results]
        for pid in pids:
            await asyncio.to_thread(query, database, f"SELECT pg_terminate_backend({pid}, 9000)")
        await client.transfer(bank, TAKE, attempts=1 if client.shape == "engine" else 3)
    await client.close()
    assert bank.balances() == (99, 101)
