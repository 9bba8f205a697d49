"""The lock waits that a MySQL participant reports, and the deadlocks that they reveal."""

from __future__ import annotations

import asyncio
import threading
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pymysql
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.mysql import MySQL
from syncpoint.participants.mysql import lock_waits
from syncpoint.postgres import PostgreSQL
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.deadlines import expire
from tests.support.marks import long, long_except
from tests.support.participants.mysql.clients import (
    DEBIT,
    balance,
    connect,
    execute,
    is_running,
    open_client,
)
from tests.support.participants.mysql.migration import BALANCE, DEPOSIT
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

pytestmark = detects_deadlocks

DEBIT_BOB = DEBIT.replace("alice", "bob")
LOCK_BOB = "SELECT 1 FROM account WHERE id = 'bob' FOR UPDATE NOWAIT"


@asynccontextmanager
async def foreign_session(database, participant, *statements, blocked=None):
    """Yield the name of a session that has run `statements`, and waits in `blocked`."""
    async with connect("aiomysql", database) as connection:
        for statement in statements:
            await execute(connection, statement)
        waiting = asyncio.create_task(execute(connection, blocked or "DO 0"))
        try:
            yield participant._database.name_session(str(connection.thread_id()))
        finally:
            database.query(f"KILL {connection.thread_id()}")
            with suppress(pymysql.Error):
                await waiting


def count_reads(participant):
    """Return a list that gets the result of each `read_lock_waits`."""
    read, results = participant.read_lock_waits, []

    async def record(sessions):
        results.append(await read(sessions))
        return results[-1]

    participant.read_lock_waits = record
    return results


async def test_waits_are_followed_through_foreign_sessions(mysql_database):
    insert = "INSERT INTO account VALUES ('eve', 1)"  # its lock is implicit until another waits
    async with open_client("pooled", mysql_database) as client:
        arguments = mysql_database, client.stock
        async with (
            foreign_session(*arguments, insert) as holder,
            foreign_session(*arguments, DEBIT_BOB) as other,
            foreign_session(*arguments, blocked=DEBIT_BOB),
            foreign_session(*arguments, DEBIT, blocked=insert) as middle,
        ):
            await until(lambda: client.stock.read_lock_waits([middle]))
            async with foreign_session(*arguments, blocked=DEBIT) as last:
                waits = await until(lambda: client.stock.read_lock_waits([last, other]))
                assert [(wait.session, wait.sessions, wait.statement) for wait in waits] == [
                    (
                        last,
                        (middle,),
                        "UPDATE account SET balance = balance - *** WHERE id = '***'",
                    ),
                    (middle, (holder,), "INSERT INTO account VALUES ('***', ***)"),
                ]
                assert await until(lambda: client.stock.read_lock_waits([last])) == waits


async def test_wait_for_prepared_branch_names_its_transaction(mysql_database):
    async with open_client("pooled", mysql_database) as client:
        stock, prepare = client.stock, client.stock.prepare

        async def prepare_and_block(xid):
            vote = await prepare(xid)
            async with foreign_session(mysql_database, stock, blocked=DEBIT) as waiter:
                (wait,) = await until(lambda: stock.read_lock_waits([waiter]))
            seen.append(wait.prepared == (xid.transaction,))
            return vote

        stock.prepare, seen = prepare_and_block, []
        await client.run_all(DEBIT, two_phase=True, timeout=200)
    assert seen == [True]


async def test_stale_cache_reports_no_waits(mysql_database, monkeypatch):
    async with open_client("pooled", mysql_database) as client:
        arguments, reader = (mysql_database, client.stock), client.stock._branches.lock_waits
        run_listed, cached = reader._run_listed, []

        async def repeat_first_result(*args, **options):
            cached.append(await run_listed(*args, **options))
            return cached[0]

        async with (
            foreign_session(*arguments, DEBIT),
            foreign_session(*arguments, blocked=DEBIT) as waiter,
        ):
            await until(lambda: client.stock.read_lock_waits([waiter]))
            # A real frozen cache would need a reader that never stalls for 100 ms.
            monkeypatch.setattr(reader, "_run_listed", repeat_first_result)
            await until(lambda: cached.clear() or client.stock.read_lock_waits([waiter]))
            assert await client.stock.read_lock_waits([waiter]) == []


async def test_several_readers_do_not_freeze_the_cache(mysql_database):
    async def poll(stock, waiter, pending):
        while pending:
            if await stock.read_lock_waits([waiter]):
                pending.discard(stock)

    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        stocks = [(await enter(open_client("pooled", mysql_database))).stock for _ in range(6)]
        for statement in (DEBIT, DEBIT_BOB):
            await enter(foreign_session(mysql_database, stocks[0], statement))
            waiter = await enter(foreign_session(mysql_database, stocks[0], blocked=statement))
            pending = set(stocks)
            async with asyncio.timeout(PATIENCE):
                await asyncio.gather(*(poll(stock, waiter, pending) for stock in stocks))


async def test_transaction_that_does_not_wait_is_idle(mysql_database):
    async with open_client("pooled", mysql_database) as client:

        async def body(execute):
            ((session_id,),) = await execute("SELECT connection_id()")
            (branch,) = client.stock._branches.by_id.values()
            activity = client.stock.describe_branch(branch.xid)
            assert activity.session.startswith(f"{session_id}@") and activity.statement is None
            return branch.xid

        assert client.stock.describe_branch(await client.run(body)) is None


@asynccontextmanager
async def open_bank(api, mysql_database, postgres):
    """Yield a function that runs `body(in_mysql, in_postgres, call)` in a transaction."""
    engine = None
    if api.startswith("engine"):
        create = create_engine if "blocking" in api else create_async_engine
        engine = create(mysql_database.engine_url("pymysql" if "blocking" in api else "aiomysql"))
    old, new = MySQL("old", engine or mysql_database.url), PostgreSQL("new", postgres)

    async def run_async(body, own):
        async def in_mysql(statement):
            if engine:
                return await (await old.session()).execute(text(statement))
            return await execute(await old.connection(), statement)

        async def in_postgres(statement):
            await (await new.connection()).execute(statement)

        if own:
            await old.enlist(own)
        await body(in_mysql, in_postgres, asyncio.to_thread)

    def run_blocking(body, own):
        async def in_mysql(statement):
            if engine:
                return old.blocking.session().execute(text(statement))
            return await execute(old.blocking.connection(), statement)

        async def in_postgres(statement):
            new.blocking.connection().execute(statement)

        async def call(function, *args):
            return function(*args)

        if own:
            old.blocking.enlist(own)
        with suppress(StopIteration):
            body(in_mysql, in_postgres, call).send(None)

    async def run(body):
        transactional = coordinator.transactional(timeout=PATIENCE / 2)
        async with connect("pooled" if engine else api, mysql_database) as own:
            if api.endswith(("blocking", "pymysql")):
                await asyncio.to_thread(transactional(run_blocking), body, own)
            else:
                await transactional(run_async)(body, own)

    try:
        async with Coordinator("memory:", cluster="bank", participants=[old, new]) as coordinator:
            yield run
    finally:
        if engine and (disposal := engine.dispose()):
            await disposal


APIS = ("pooled", "pooled-blocking", "aiomysql", "asyncmy", "pymysql", "engine", "engine-blocking")


@pytest.mark.parametrize("api", long_except(APIS, "pooled", "pymysql", "engine-blocking"))
async def test_cycle_with_postgresql_stops_victims_statement(mysql_database, database, api):
    older_holds, younger_holds, checked = (threading.Event() for _ in range(3))
    blocked = f"{DEBIT} AND 1"

    async def older(in_mysql, in_postgres, call):
        await in_mysql(DEBIT)
        older_holds.set()
        assert await call(younger_holds.wait, PATIENCE)
        await in_postgres(DEPOSIT)
        assert await call(checked.wait, PATIENCE)  # the victim's wait must end while this lasts

    async def younger(in_mysql, in_postgres, _):
        await in_mysql(DEBIT_BOB)
        await in_postgres(DEPOSIT)
        younger_holds.set()
        await in_mysql(blocked)

    async with open_bank(api, mysql_database, database) as run:
        survivor = asyncio.create_task(run(older))
        await until(older_holds.is_set)
        try:
            with pytest.raises(TransactionAborted, match="deadlock detected") as raised:
                await run(younger)
            assert not is_running(mysql_database, blocked)
            assert mysql_database.query(LOCK_BOB)
        finally:
            checked.set()
            await survivor
    assert raised.value.retryable and "UPDATE account SET balance = balance - " in str(raised.value)
    assert (balance(mysql_database), balance(mysql_database, "bob")) == (90, 100)
    assert query(database, BALANCE) == [(130,)]


@pytest.mark.parametrize("api", ["pooled", long("pooled-blocking")])
async def test_self_blocking_is_not_retryable(mysql_database, api):
    async with open_client(api, mysql_database) as client:
        stock, transactional = client.stock, client.coordinator.transactional

        async def debit(then):
            await execute(await stock.connection(), DEBIT)
            await then()

        def debit_blocking(then):
            stock.blocking.connection().cursor().execute(DEBIT)
            then()

        function = debit_blocking if client.is_blocking else debit
        inner = transactional(propagation="requires_new")(function)
        arguments = transactional(function), lambda: inner(pytest.fail)
        with pytest.raises(TransactionAborted, match="blocks itself") as raised:
            if client.is_blocking:
                await asyncio.to_thread(*arguments)
            else:
                await arguments[0](arguments[1])
    assert not raised.value.retryable and balance(mysql_database) == 100


async def test_hot_row_queue_has_no_victim(mysql_database):
    async with open_client("pooled", mysql_database) as client:
        reads = count_reads(client.stock)
        async with foreign_session(mysql_database, client.stock, DEBIT):
            queue = asyncio.gather(*(client.run_all(DEBIT) for _ in range(8)))
            await until(lambda: sum(len(waits) == 8 for waits in reads) >= 3)
        await queue
    assert balance(mysql_database) == 20


async def test_missing_grant_leaves_cycle_to_the_timeout(mysql_database, monkeypatch):
    monkeypatch.setattr(lock_waits, "RECHECK_SECONDS", 0)
    mysql_database.query("REVOKE PROCESS ON *.* FROM app")
    try:
        async with open_client("pooled", mysql_database) as client:
            reads, transactions = count_reads(client.stock), []

            @client.coordinator.transactional(propagation="requires_new", timeout=200)
            async def debit():
                transactions.append(active_transaction())
                await execute(await client.stock.connection(), DEBIT)
                await debit()

            running = asyncio.create_task(debit())
            await until(lambda: len(reads) >= 3 and len(transactions) == 2)
            assert not any(reads)
            expire(transactions[1])
            with pytest.raises(TransactionAborted, match="deadline"):
                await running
            mysql_database.query("GRANT PROCESS ON *.* TO app")
            with pytest.raises(TransactionAborted, match="blocks itself"):  # without a restart
                await debit()
    finally:
        mysql_database.query("GRANT PROCESS ON *.* TO app")
