"""Transactions on a real MySQL or MariaDB server, through every driver."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial

import pymysql
import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    HeuristicOutcome,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.mysql import MySQL
from tests.support.deadlines import expire
from tests.support.participants.mysql.clients import (
    APIS,
    BLOCKING_DRIVERS,
    DEBIT,
    DRIVER_ERRORS,
    ENLISTED,
    OVERDRAW,
    POOLED,
    balance,
    connect,
    count_markers,
    execute,
    is_running,
    open_client,
)
from tests.support.servers.mysql import FLAVOR
from tests.support.waiting import until

NON_TRANSACTIONAL = "CREATE TABLE audit (note int) ENGINE=MyISAM"
LOCK_BOB = "SELECT 1 FROM account WHERE id = 'bob' FOR UPDATE"


@pytest.mark.parametrize("api", APIS)
async def test_commit_and_rollback(mysql_database, api):
    async def fail(execute):
        await execute(DEBIT)
        raise KeyError

    async with open_client(api, mysql_database) as client:
        await client.run_all(DEBIT)
        await client.run_all(DEBIT, two_phase=True)
        with pytest.raises(KeyError):
            await client.run(fail)
        rows = await client.run_all("SELECT balance FROM account FOR UPDATE", two_phase=True)
        assert rows == [(80,), (100,)]
        assert count_markers(mysql_database) == 2  # none for the reader
        assert mysql_database.prepared() == []
        if client.connection is not None:  # idle and usable again
            await execute(client.connection, "BEGIN")


@pytest.mark.parametrize("api", ["pooled", "pymysql"])
async def test_write_by_stored_function_is_not_read_only(mysql_database, api):
    mysql_database.query(
        f"CREATE FUNCTION debit() RETURNS int DETERMINISTIC BEGIN {DEBIT}; RETURN 1; END"
    )
    async with open_client(api, mysql_database) as client:
        await client.run_all("SELECT debit()", two_phase=True)
    assert (balance(mysql_database), count_markers(mysql_database)) == (90, 1)


async def test_two_databases_on_one_server(mysql_database, second_mysql_database):
    east, west = MySQL("east", mysql_database.url), MySQL("west", second_mysql_database.url)
    async with Coordinator("memory:", cluster="shop", participants=[east, west]) as coordinator:

        @coordinator.transactional
        async def debit_both(then: str) -> None:
            await execute(await east.connection(), DEBIT)
            with suppress(pymysql.Error):
                await execute(await west.connection(), then)

        await debit_both(DEBIT)
        with pytest.raises(TransactionAborted):
            await debit_both(OVERDRAW)
    assert (balance(mysql_database), balance(second_mysql_database)) == (90, 90)


async def test_two_names_for_one_database_are_rejected(mysql_database):
    participants = [MySQL("one", mysql_database.url), MySQL("other", mysql_database.url)]
    with pytest.raises(ConfigurationError, match="are one resource"):
        async with Coordinator("memory:", cluster="shop", participants=participants):
            pass


@pytest.mark.parametrize("api", APIS)
async def test_swallowed_error_aborts_unless_rolled_back_to_savepoint(mysql_database, api):
    async def swallow(execute):
        await execute(DEBIT)
        await execute("SAVEPOINT attempt")
        with pytest.raises(DRIVER_ERRORS):
            await execute(OVERDRAW)

    async def recover(execute):
        await swallow(execute)
        await execute("ROLLBACK TO SAVEPOINT attempt")

    async with open_client(api, mysql_database) as client:
        for two_phase in (False, True):
            with pytest.raises(TransactionAborted, match="roll back to a savepoint") as raised:
                await client.run(swallow, two_phase=two_phase)
            assert not raised.value.retryable
        assert balance(mysql_database) == 100
        await client.run(recover)
    assert balance(mysql_database) == 90


@pytest.mark.parametrize("api", POOLED)
@pytest.mark.parametrize("statement", ["SELEC 1", "COMMIT", "ROLLBACK", "TRUNCATE entry"])
async def test_any_error_on_pooled_connection_rejects_later_statements(
    mysql_database, api, statement
):
    async def body(execute):
        await execute("SAVEPOINT unrelated")
        await execute("ROLLBACK TO unrelated")
        await execute(DEBIT)
        with pytest.raises(pymysql.Error):
            await execute(statement)
        with pytest.raises(TransactionAborted, match="failed with error"):
            await execute("SELECT 1")

    async with open_client(api, mysql_database) as client:
        with pytest.raises(TransactionAborted, match="failed with error"):
            await client.run(body)
    assert balance(mysql_database) == 100


async def lose_deadlock(database, execute, rival_starts_with="DO 0"):
    """Deadlock with a larger transaction, so that the server rolls back the caller's."""
    with database.connect(autocommit=False) as rival, rival.cursor() as cursor:
        cursor.execute(rival_starts_with)
        cursor.executemany("INSERT INTO entry (note) VALUES (%s)", list(zip(range(50))))
        cursor.execute(LOCK_BOB)
        await execute(DEBIT)
        with ThreadPoolExecutor(1) as threads:
            threads.submit(cursor.execute, DEBIT)
            await execute(LOCK_BOB)


@pytest.mark.parametrize("api", APIS)
async def test_deadlock_is_retryable(mysql_database, api):
    async def swallow(execute):
        with pytest.raises(DRIVER_ERRORS, match="1213"):
            await lose_deadlock(mysql_database, execute)

    async with open_client(api, mysql_database) as client:
        with pytest.raises(TransactionAborted) as raised:
            await client.run(swallow)
        assert raised.value.retryable
        await client.run_all(DEBIT)
    assert balance(mysql_database) == 90


async def test_deadlock_is_retried(mysql_database):
    attempts = []
    async with open_client("pooled", mysql_database) as client:

        @client.coordinator.transactional(attempts=2)
        async def debit() -> None:
            run = partial(execute, await client.stock.connection())
            attempts.append(run)
            await (lose_deadlock(mysql_database, run) if len(attempts) == 1 else run(DEBIT))

        await debit()
    assert (len(attempts), balance(mysql_database)) == (2, 90)


async def test_write_conflict_is_retried(mysql_database):
    """With snapshot isolation, MariaDB's default since 11.6, a stale write fails with 1020."""
    attempts = []
    async with open_client("pooled", mysql_database) as client:

        @client.coordinator.transactional(attempts=3)
        async def debit() -> None:
            run = partial(execute, await client.stock.connection())
            attempts.append(run)
            await run("SET sql_notes = 1 /*M! , innodb_snapshot_isolation = ON */")
            await run("SELECT * FROM account")
            if len(attempts) < 3:
                mysql_database.query(DEBIT)
            with suppress(pymysql.Error) if len(attempts) == 2 else nullcontext():
                await run(DEBIT)

        await debit()
    expected = (3, 70) if FLAVOR == "mariadb" else (1, 80)
    assert (len(attempts), balance(mysql_database)) == expected


@pytest.mark.parametrize("api", ENLISTED)
async def test_enlisting_a_dead_connection_is_retryable(mysql_database, api):
    async with open_client(api, mysql_database) as client:
        mysql_database.query("KILL %s", (await client.run_all("SELECT connection_id()"))[0])
        with pytest.raises(TransactionAborted, match="was lost") as raised:
            await client.run_all(DEBIT)
        assert raised.value.retryable


@pytest.mark.parametrize("api", APIS)
async def test_deadline_interrupts_lock_wait_and_releases_locks(mysql_database, api):
    with mysql_database.connect(autocommit=False) as rival, rival.cursor() as cursor:
        cursor.execute(LOCK_BOB)
        async with open_client(api, mysql_database) as client:
            with pytest.raises(TransactionAborted, match="deadline") as raised:
                await client.run_until_deadline(
                    "SET innodb_lock_wait_timeout = 3600",
                    DEBIT,
                    LOCK_BOB,
                    expires_when=lambda: is_running(mysql_database, LOCK_BOB),
                )
            assert raised.value.retryable
            await asyncio.to_thread(mysql_database.query, DEBIT)  # waits for the branch's lock
    assert balance(mysql_database) == 90


@pytest.mark.parametrize("api", ["pooled-blocking", *BLOCKING_DRIVERS])
async def test_thread_that_outlives_deadline_cannot_autocommit(mysql_database, api):
    async def body(execute):
        await execute(DEBIT)
        expire(active_transaction())
        mysql_database.query("SELECT 1 FROM account FOR UPDATE")  # returns after the rollback
        await execute(DEBIT)

    async with open_client(api, mysql_database) as client:
        if client.connection is not None:
            client.connection.autocommit(True)
        with pytest.raises(TransactionAborted, match="deadline"):
            await client.run(body)
    assert balance(mysql_database) == 100


async def test_cancellation_stops_the_statement(mysql_database):
    async with open_client("pooled", mysql_database, pool_size=1) as client:
        task = asyncio.create_task(client.run_all(DEBIT, "DO SLEEP(3600)"))
        await until(lambda: is_running(mysql_database, "DO SLEEP(3600)"))
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await client.run_all(DEBIT)
    assert balance(mysql_database) == 90


@pytest.mark.filterwarnings("ignore:Some non-transactional")
@pytest.mark.parametrize("api", APIS)
async def test_non_transactional_write_is_never_reported_as_rolled_back(mysql_database, api):
    async def fail(execute, statement="INSERT INTO audit VALUES (1)"):
        await execute(statement)
        raise KeyError

    async with open_client(api, mysql_database) as client:
        mysql_database.query(NON_TRANSACTIONAL)  # after the participant has looked for them
        with pytest.raises(HeuristicOutcome, match="wrote to a non-transactional") as raised:
            await client.run(fail)
        assert isinstance(raised.value.__cause__, KeyError)
        with pytest.raises(KeyError):  # the server confirms this rollback
            await client.run(partial(fail, statement=DEBIT))
        (incident,) = await client.coordinator._engine.log.incidents()
        assert "non-transactional" in incident.evidence


@pytest.mark.filterwarnings("ignore:Some non-transactional")
@pytest.mark.parametrize("ending", ["killed", "deadlock", "swallowed"])
async def test_non_transactional_write_is_reported_however_the_branch_ends(mysql_database, ending):
    async def body(execute):
        await execute("INSERT INTO audit VALUES (1)")
        if ending == "killed":
            mysql_database.query("KILL %s", (await execute("SELECT connection_id()"))[0])
        elif ending == "deadlock":  # the server spares a transaction with such a write if it can
            await lose_deadlock(mysql_database, execute, "INSERT INTO audit VALUES (2)")
        else:
            with suppress(pymysql.Error):
                await execute(OVERDRAW)

    mysql_database.query(NON_TRANSACTIONAL)
    async with open_client("pooled", mysql_database) as client:
        with pytest.raises(HeuristicOutcome, match="non-transactional"):
            await client.run(body)


async def test_non_transactional_write_in_another_database_is_reported(
    mysql_database, second_mysql_database
):
    async def body(execute):
        await execute(f"INSERT INTO {second_mysql_database.name}.audit VALUES (1)")
        mysql_database.query("KILL %s", (await execute("SELECT connection_id()"))[0])

    second_mysql_database.query(NON_TRANSACTIONAL)
    async with open_client("pooled", mysql_database) as client:
        with pytest.raises(HeuristicOutcome, match=f"{second_mysql_database.name}.audit"):
            await client.run(body)


@pytest.mark.parametrize("api", ENLISTED)
async def test_enlist_leaves_an_open_transaction_alone(mysql_database, api):
    async with open_client(api, mysql_database) as client:
        await execute(client.connection, DEBIT)
        with pytest.raises(ConfigurationError, match="it is in a transaction"):
            await client.run_all(DEBIT)
        await execute(client.connection, "COMMIT")
    assert balance(mysql_database) == 90


@pytest.mark.parametrize("difference", ["database", "user"])
async def test_enlist_rejects_another_target(mysql_database, second_mysql_database, difference):
    other = {"database": second_mysql_database.name, "user": "root"}[difference]
    async with (
        open_client("pooled", mysql_database) as client,
        connect("aiomysql", mysql_database, **{difference: other}) as client.connection,
    ):
        with pytest.raises(ConfigurationError, match="server, database or user differs"):
            await client.run_all(DEBIT)
        await execute(client.connection, "BEGIN")


async def test_enlist_rejects_wrong_driver_and_second_connection(mysql_database):
    async with (
        open_client("aiomysql", mysql_database) as client,
        connect("pymysql", mysql_database) as synchronous,
        client.coordinator.transaction(),
    ):
        with pytest.raises(ConfigurationError, match="give a connection of aiomysql or asyncmy"):
            await client.stock.enlist(synchronous)
        await client.stock.enlist(await client.stock.connection())
        with pytest.raises(TransactionError, match="already has another connection"):
            await client.stock.enlist(client.connection)


async def test_enlist_accepts_dict_cursors_and_bytes(mysql_database):
    options = {"cursorclass": pymysql.cursors.SSDictCursor, "use_unicode": False}
    async with (
        open_client("pooled-blocking", mysql_database) as client,
        connect("pymysql", mysql_database, **options) as client.connection,
    ):
        await client.run_all(DEBIT, two_phase=True)
    assert balance(mysql_database) == 90
