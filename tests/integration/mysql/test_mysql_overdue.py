"""A sweep ends the sessions of overdue unprepared branches, and no others."""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import asynccontextmanager

import pytest

from syncpoint import Coordinator, TransactionAborted, TransactionError
from syncpoint.adapter import FINISHED
from syncpoint.mysql import MySQL
from syncpoint.participants import conformance
from tests.support.participants.mysql.clients import (
    APIS,
    DEBIT,
    DRIVER_ERRORS,
    balance,
    connect,
    execute,
    is_running,
    open_client,
)
from tests.support.participants.mysql.sweeps import OVERDUE, TIMEOUT, sweep_after
from tests.support.proxy import Proxy
from tests.support.servers.signals import suspend_process
from tests.support.waiting import until

LOCK = "SELECT 1 FROM account WHERE id = 'alice' FOR UPDATE"


@asynccontextmanager
async def blocked(client, database, timeout=TIMEOUT):
    """Yield the task of a debit, which waits for a row lock until the end of the block."""
    with database.connect(autocommit=False) as holder:
        await execute(holder, LOCK)
        debit = asyncio.create_task(client.run_all(DEBIT, timeout=timeout))
        await until(lambda: is_running(database, DEBIT))
        yield debit
        holder.rollback()  # fails if this unrelated session was ended
    await asyncio.wait({debit})


@pytest.mark.parametrize(
    ("api", "seconds"),
    [*((api, OVERDUE) for api in APIS), *(("pooled", OVERDUE + s) for s in (60, 3600, 86400))],
)
async def test_sweep_ends_only_overdue_branch_of_its_log(mysql_database, api, seconds):
    async with open_client(api, mysql_database) as client, blocked(client, mysql_database) as debit:
        assert await sweep_after(TIMEOUT - 100, mysql_database, client.stock._log) == 0
        assert await sweep_after(seconds, mysql_database, "0" * 16) == 0
        assert await sweep_after(seconds, mysql_database, client.stock._log) == 1
        with pytest.raises((TransactionAborted, *DRIVER_ERRORS)):
            await debit
    assert balance(mysql_database) == 100


@pytest.mark.parametrize("api", APIS)
async def test_delayed_kill_spares_the_next_branch_of_the_session(mysql_database, api):
    async with (
        Proxy(mysql_database.server.port) as proxy,
        open_client(api, mysql_database, pool_size=1) as client,
    ):
        proxy.hold(b"KILL")
        async with blocked(client, mysql_database, timeout=100):
            sweep = sweep_after(110, mysql_database, client.stock._log, port=proxy.port)
            sweeping = asyncio.create_task(sweep)
            await until(proxy.held.is_set)
        async with blocked(client, mysql_database):
            proxy.deliver.set()
            assert await sweeping == 0
        assert await sweep_after(OVERDUE, mysql_database, client.stock._log) == 0
    assert balance(mysql_database) == 80


async def test_delayed_kill_of_recovery_spares_the_next_branch_of_the_session(mysql_database):
    database = mysql_database
    async with (
        Proxy(database.server.port) as proxy,
        open_client("aiomysql", database, url=proxy.url(database.url)) as client,
    ):
        proxy.hold(b"KILL")
        branches = client.stock._require_open()
        async with blocked(client, database):
            [branch] = branches.by_id.values()
            recovering = asyncio.create_task(branches.recovery.abandon(branch.xid))
            await until(proxy.held.is_set)
        async with blocked(client, database):
            proxy.deliver.set()
            await recovering
    assert balance(database) == 80


async def test_sweep_reports_overdue_session_of_another_user(mysql_database):
    database = mysql_database
    user = database.name
    database.query(f"CREATE USER {user} IDENTIFIED BY %s", [database.server.password])
    database.query(f"GRANT SELECT, PROCESS ON *.* TO {user}")
    async with open_client("pooled", database) as client, blocked(client, database):
        with pytest.raises(TransactionError, match="the same database user"):
            await sweep_after(OVERDUE, database, client.stock._log, user=user)
    assert balance(database) == 90


async def test_sweep_spares_session_with_its_own_timestamp(mysql_database):
    async with open_client("aiomysql", mysql_database) as client:
        await execute(client.connection, "SET timestamp = unix_timestamp() - 3600")
        async with blocked(client, mysql_database):
            assert await client.stock._end_overdue_sessions() == 0
    assert balance(mysql_database) == 90


@pytest.mark.parametrize(
    ("statement", "is_alive_at_deadline", "ended"),
    [(DEBIT, False, 0), (LOCK, False, 1), (LOCK, True, 0)],
)
async def test_sweep_after_vote_ends_only_silent_reader(
    mysql_database, statement, is_alive_at_deadline, ended
):
    binding = conformance.binding()
    stock = MySQL("stock", mysql_database.url)
    await stock.open(binding)
    try:
        async with conformance.trial(binding) as transaction:
            await execute(await stock.connection(), statement)
            ((session,),) = await execute(await stock.connection(), "SELECT connection_id()")
        transaction.deadline = 0 if is_alive_at_deadline else transaction.deadline + TIMEOUT
        await stock.prepare(transaction.branch.xid)
        if is_alive_at_deadline:
            is_exempt = f"SELECT IS_FREE_LOCK('spd:{binding.log}:{session}')"
            await until(lambda: mysql_database.query(is_exempt) == [(1,)])
        assert await sweep_after(3600, mysql_database, binding.log) == ended
        assert await stock.commit(transaction.branch) == FINISHED
    finally:
        await stock.close()


@pytest.mark.long
async def test_healthy_process_ends_all_branches_of_frozen_one(mysql_database, tmp_path):
    """The waiters are ended while the row is still locked, and without the PROCESS privilege."""
    database = mysql_database
    log = f"sqlite:///{tmp_path}/log.db"
    user = database.name
    database.query(f"CREATE USER {user} IDENTIFIED BY %s", [database.server.password])
    database.query(f"GRANT ALL ON {database.name}.* TO {user}")
    database.query(f"/*!80000 GRANT XA_RECOVER_ADMIN ON *.* TO {user} */ /*M! DO 0 */")
    url = database.url.replace("//app:", f"//{user}:")
    arguments = json.dumps([log, url, database.connect_args | {"user": user}])

    def list_sessions(statement="%"):
        query = "SELECT id FROM information_schema.processlist WHERE ifnull(info, '') LIKE %s"
        return set(database.query(query, [statement]))

    async with connect("pymysql", database) as holder:
        await execute(holder, LOCK)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "tests.integration.mysql.waiting_clients", arguments
        )
        try:
            await until(lambda: len(list_sessions(DEBIT)) == 8)
            waiters = list_sessions(DEBIT)
            suspend_process(process.pid)
            async with Coordinator(log, cluster="shop", participants=[MySQL("stock", url)]):
                await until(lambda: waiters.isdisjoint(list_sessions()))
        finally:
            process.kill()
            await process.wait()
