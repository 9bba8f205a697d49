"""Deferred triggers fire as in a plain COMMIT, however a branch commits."""

from __future__ import annotations

import secrets
from contextlib import AsyncExitStack
from functools import partial

import psycopg
import pytest
from sqlalchemy import text

from syncpoint import TransactionAborted
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.clients import open_client
from tests.support.participants.postgres.drivers import Client
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.servers.postgres import query
from tests.support.waiting import until

# `post` queues `tally` before it writes the lines that `tally` counts.
SCHEMA = """
CREATE TABLE sale (id int); CREATE TABLE line (id int); CREATE TABLE journal (lines int, who name);
CREATE OR REPLACE FUNCTION post() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    DELETE FROM line;
    INSERT INTO journal VALUES (NULL, current_user); INSERT INTO line VALUES (1), (2);
    PERFORM pg_advisory_lock(7); RETURN NULL; END $$;
CREATE OR REPLACE FUNCTION tally() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    UPDATE journal SET lines = (SELECT count(*) FROM line) WHERE lines IS NULL;
    RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER post AFTER INSERT ON sale INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION post();
CREATE CONSTRAINT TRIGGER tally AFTER INSERT ON journal INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION tally();
"""
SELL = "INSERT INTO sale VALUES (1)"
HIDDEN_SELL = f"WITH sold AS ({SELL}) SELECT 1"
LOCKS = "SELECT 1 FROM pg_locks WHERE locktype = 'advisory' AND objid = 7"
WAITERS = "SELECT 1 FROM pg_locks WHERE NOT granted"


def create_bank(path, accounts, ledger):
    """Return a bank whose `ledger` has the triggers, and the log too if `path` needs that."""
    query(ledger, SCHEMA)
    is_colocated = path in ("decision", "staged decision")
    log = f"{ledger}?schema=log_{secrets.token_hex(4)}" if is_colocated else "memory:"
    return DurableBank(log, accounts, ledger)


async def sell(bank, path, *first, connection=None, **options):
    async with bank.coordinator.transaction(**options):
        if connection is None:
            connection = await bank.ledger.connection()
        else:
            await bank.ledger.enlist(connection)
        for statement in (*first, HIDDEN_SELL if path == "checked" else SELL):
            await connection.execute(statement)
        if path != "one phase":
            await bank.take(1)
    await until(lambda: not bank.in_doubt())


@pytest.mark.parametrize("path", ["one phase", "fast", "checked", "decision"])
async def test_nested_trigger_waits_for_the_first(path, database, second_database):
    bank = create_bank(path, database, second_database)
    async with bank.coordinator:
        for _ in range(3):  # a session's later transactions take shorter paths
            await sell(bank, path)
            assert not query(second_database, LOCKS)
    assert query(second_database, "SELECT lines FROM journal") == [(2,)] * 3


async def test_nested_trigger_waits_in_staged_decision(database, stock_database):
    bank = create_bank("staged decision", database, stock_database)
    async with bank.coordinator:
        await sell(bank, "staged decision", "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    assert query(stock_database, "SELECT lines FROM journal") == [(2,)]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
@pytest.mark.parametrize("path", ["fast", "decision"])
async def test_nested_trigger_waits_on_enlisted_connection(path, driver, database, second_database):
    bank = create_bank(path, database, second_database)
    async with bank.coordinator, AsyncExitStack() as stack:
        if driver == "asyncpg":
            client = await stack.enter_async_context(open_client(driver, second_database))
            connection = client.target
        else:
            connection = await psycopg.AsyncConnection.connect(second_database)
            stack.push_async_callback(connection.close)
        for _ in range(2):  # the second would meet a cursor that the first has left
            await sell(bank, path, connection=connection)
    assert query(second_database, "SELECT lines FROM journal") == [(2,)] * 2


@pytest.mark.parametrize("path", ["one phase", "fast", "checked", "decision"])
@pytest.mark.usefixtures("no_slow_transactions")
async def test_trigger_runs_as_role_of_transaction(path, database, second_database):
    bank = create_bank(path, database, second_database)
    query(second_database, "GRANT ALL ON sale, line, journal TO pg_monitor")
    async with bank.coordinator:
        for _ in range(2):
            await sell(bank, path, "SET ROLE pg_monitor")
        await sell(bank, path)
    rows = query(second_database, "SELECT who, lines FROM journal ORDER BY who")
    assert [who for who, _ in rows] == ["pg_monitor", "pg_monitor", "postgres"]
    is_recent = query(second_database, "SELECT current_setting('server_version') >= '18'")[0][0]
    assert [lines for _, lines in rows] == [2 if is_recent or path == "one phase" else 0] * 2 + [2]


@pytest.mark.parametrize("path", ["fast", "decision"])
async def test_trigger_runs_as_role_of_asyncpg_session(path, database, second_database):
    bank = create_bank(path, database, second_database)
    query(second_database, "GRANT ALL ON sale, line, journal TO pg_monitor")
    client = Client("asyncpg-session", second_database)
    async with bank.coordinator:
        for role in ("NONE", "pg_monitor", "pg_monitor"):
            async with client.checkout() as session, bank.coordinator.transaction():
                await bank.ledger.enlist(session)
                await session.execute(text(f"SET LOCAL ROLE {role}"))
                await session.execute(text(SELL))
                await bank.take(1)
            await until(lambda: not bank.in_doubt())
    await client.close()
    rows = query(second_database, "SELECT who FROM journal ORDER BY who")
    assert rows == [("pg_monitor",), ("pg_monitor",), ("postgres",)]


async def test_blocked_trigger_does_not_delay_abort(database, second_database):
    """The decision is written after the triggers, or the abort would wait for that row."""
    bank = create_bank("decision", database, second_database)
    async with bank.coordinator:
        with psycopg.connect(second_database) as blocker:
            blocker.execute("LOCK TABLE line")
            is_blocked = partial(query, second_database, WAITERS)
            with clock_held(is_blocked), pytest.raises(TransactionAborted):
                # timing: the clock is held until the trigger waits
                await sell(bank, "decision", timeout=0.2)
            await until(lambda: not bank.in_doubt())
    assert bank.balances() == (100, 100) and not query(second_database, "TABLE sale")
