"""Branches on asyncpg and psycopg2: nothing that a function does to them breaks atomicity."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, TransactionError
from tests.support.held_clock import clock_held
from tests.support.participants.postgres.bank import (
    SLOW,
    TAKE,
    Bank,
    is_sleeping,
    is_statement_running,
)
from tests.support.participants.postgres.driver_fixtures import (
    OPEN_TRANSACTIONS,
    assert_aborted_cleanly,
    bank,
    client,
)
from tests.support.participants.postgres.drivers import Client, Ignored
from tests.support.servers.postgres import query
from tests.support.waiting import until_blocking

__all__ = ["bank", "client"]

LONG = pytest.mark.long
SLOW_AT_COMMIT = """
CREATE OR REPLACE FUNCTION nap() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN PERFORM pg_sleep(600); RETURN NULL; END';
DROP TABLE IF EXISTS slow;
CREATE TABLE slow (id int);
CREATE CONSTRAINT TRIGGER nap AFTER INSERT ON slow INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION nap()
"""


async def test_driver_branch_commits_in_two_phases_one_phase_and_read_only(bank, client):
    backend = "INSERT INTO backends SELECT pg_backend_pid()"
    query(bank.direct[0], "DROP TABLE IF EXISTS backends; CREATE TABLE backends (pid int)")
    await client.transfer(bank, TAKE, backend)
    assert bank.balances() == (99, 101)
    await client.transfer(bank, TAKE, backend, give=False)
    assert bank.balances() == (98, 101)
    await client.transfer(bank, "SELECT 1")
    await client.transfer(bank)
    assert bank.balances() == (98, 103) and bank.nothing_is_prepared()
    await client.run_alone(backend)
    assert query(bank.direct[0], "SELECT count(*), count(DISTINCT pid) FROM backends") == [(3, 1)]


async def test_driver_branch_rolls_back_on_an_exception(bank, client):
    with pytest.raises(ZeroDivisionError):
        await client.transfer(bank, TAKE, lambda _: 1 / 0)
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("give", [True, pytest.param(False, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    "steps",
    [
        (Ignored("COMMIT"), Ignored(TAKE)),
        ("ROLLBACK", Ignored(TAKE)),
        pytest.param(("ROLLBACK", *map(Ignored, ("BEGIN", TAKE, "COMMIT"))), marks=LONG),
        pytest.param(("ROLLBACK AND CHAIN", Ignored(TAKE)), marks=LONG),
        (Ignored("SELECT 1 / 0"),),
    ],
    ids=["commit", "rollback", "new-transaction", "chain", "swallowed-error"],
)
async def test_driver_branch_that_was_ended_or_failed_aborts(bank, client, steps, give):
    with pytest.raises(TransactionAborted, match=r"sent as text|swallowed"):
        await client.transfer(bank, TAKE, *steps, give=give)
    await assert_aborted_cleanly(bank, client)


async def test_driver_commit_method_commits_nothing(bank, client):
    def commit(target):
        return target.commit() if hasattr(target, "commit") else target.execute("END")

    with pytest.raises(Exception, match="global transaction is not possible"):
        await client.transfer(bank, TAKE, commit)
    await assert_aborted_cleanly(bank, client)


async def test_driver_branch_allows_savepoints(bank, client):
    await client.transfer(bank, "SAVEPOINT a", Ignored("SELECT 1 / 0"), "ROLLBACK TO a", TAKE)
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("give", [True, False])
async def test_driver_branch_aborts_on_a_deferred_constraint(bank, client, give):
    query(
        bank.direct[0],
        "DROP TABLE IF EXISTS once; CREATE TABLE once (id int UNIQUE INITIALLY DEFERRED)",
    )
    with pytest.raises(TransactionAborted, match="23505"):
        await client.transfer(bank, TAKE, "INSERT INTO once VALUES (1), (1)", give=give)
    await assert_aborted_cleanly(bank, client)


async def test_driver_serialization_failure_is_retried(bank, client):
    failures = ["DO $$ BEGIN RAISE serialization_failure; END $$"]

    def fail_once(target):
        return client.execute(target, failures.pop() if failures else "SELECT 1")

    await client.transfer(bank, TAKE, fail_once, attempts=2)
    assert bank.balances() == (99, 101)


async def test_driver_deadline_stops_a_running_statement(bank, client):
    with (
        clock_held(until=lambda: is_sleeping(client.url)),
        pytest.raises(TransactionAborted, match="deadline"),
    ):
        # timing: the clock is held until the statement runs
        await client.transfer(bank, TAKE, SLOW, timeout=0.2)
    await assert_aborted_cleanly(bank, client)


@pytest.mark.long
@pytest.mark.parametrize("give", [True, False])
async def test_driver_deadline_stops_a_slow_prepare_or_commit(bank, client, give):
    query(bank.direct[0], SLOW_AT_COMMIT)
    with clock_held(until=lambda: is_sleeping(client.url)), pytest.raises(TransactionError):
        steps = (TAKE, "INSERT INTO slow VALUES (1)")
        # timing: the clock is held until the trigger runs
        await client.transfer(bank, *steps, give=give, timeout=1)
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("client", ["asyncpg", "asyncpg-session"], indirect=True)
async def test_driver_cancellation_during_prepare_leaves_nothing(bank, client):
    query(bank.direct[0], SLOW_AT_COMMIT)
    task = asyncio.create_task(client.transfer(bank, TAKE, "INSERT INTO slow VALUES (1)"))
    await asyncio.to_thread(
        until_blocking, lambda: is_statement_running(bank.direct[0], "PREPARE T")
    )
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("client", ["psycopg2", "psycopg2-session"], indirect=True)
async def test_driver_write_after_the_deadline_fails(bank, client):
    def outlast_deadline(_):
        release()
        until_blocking(lambda: not query(bank.direct[0], OPEN_TRANSACTIONS))

    with clock_held() as release, pytest.raises(TransactionAborted, match="deadline"):
        steps = (TAKE, outlast_deadline, Ignored(TAKE), Ignored("COMMIT"))
        await client.transfer(bank, *steps, timeout=0.2)  # timing: a step releases the clock
    await assert_aborted_cleanly(bank, client)


async def test_driver_branch_with_a_lost_connection_is_retryable(bank, client):
    with pytest.raises(TransactionAborted) as raised:
        kill = Ignored("SELECT pg_terminate_backend(pg_backend_pid())")
        await client.transfer(bank, TAKE, kill)
    assert raised.value.retryable
    await assert_aborted_cleanly(bank, client)


async def test_driver_branch_has_the_participants_timeouts(client, database, second_database):
    urls = (client.target, second_database)
    bank = Bank((database, second_database), urls, lock_timeout=7, statement_timeout=9)
    expect = (
        "DO $$ BEGIN ASSERT current_setting('lock_timeout') || "
        "current_setting('statement_timeout') = '{}'; END $$"
    )
    async with bank.coordinator:
        await client.transfer(bank, expect.format("7s9s"), TAKE)
    await client.run_alone(expect.format("00"))
    assert bank.balances() == (99, 101)


@pytest.mark.parametrize("kind", ["asyncpg", "asyncpg-session", "psycopg2", "psycopg2-connection"])
async def test_driver_connection_to_another_database_is_rejected(kind, database, second_database):
    client, bank = Client(kind, second_database), Bank((database, second_database))
    async with bank.coordinator:
        with pytest.raises(ConfigurationError, match="participant of its own database"):
            await client.transfer(bank, TAKE)
    await client.run_alone(TAKE)
    await client.close()
    assert bank.balances() == (100, 100)


@pytest.mark.parametrize("client", ["asyncpg"], indirect=True)
async def test_driver_statement_that_outlives_the_function_aborts(bank, client):
    tasks = []

    async def leave_running(connection):
        tasks.append(asyncio.create_task(connection.execute(SLOW)))
        await asyncio.to_thread(
            until_blocking, lambda: is_statement_running(bank.direct[0], "sleep")
        )

    with pytest.raises(TransactionAborted):
        await client.transfer(bank, TAKE, leave_running)
    await asyncio.gather(*tasks, return_exceptions=True)
    await assert_aborted_cleanly(bank, client)


@pytest.mark.parametrize("client", ["psycopg2-engine"], indirect=True)
async def test_psycopg2_branch_needs_no_thread_of_the_loops_executor(bank, client):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
    await client.transfer(bank, TAKE, timeout=60)
    assert bank.balances() == (99, 101)
