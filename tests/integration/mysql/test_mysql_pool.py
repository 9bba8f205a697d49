"""The pooled connections of the MySQL participant: limits, reuse, isolation and forks."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import closing, suppress
from importlib import import_module
from itertools import pairwise

import aiomysql
import pymysql
import pytest

from syncpoint import ConfigurationError, TransactionAborted, TransactionError
from tests.support.marks import long_except
from tests.support.participants.mysql.clients import (
    APIS,
    DEBIT,
    ENLISTED,
    POOLED,
    Client,
    balance,
    connect,
    execute,
    open_client,
)
from tests.support.proxy import Fault, Proxy
from tests.support.waiting import until

SESSION_ID = "SELECT connection_id()"


async def test_pool_is_bounded_across_both_apis(mysql_database):
    async with open_client("pooled", mysql_database, pool_size=2) as client:
        blocking = Client("pooled-blocking", client.coordinator, client.stock, None)
        await asyncio.gather(*(each.run_all(DEBIT) for each in (client, blocking) * 4))
        idle = client.stock._database.pool._idle
        assert 1 <= len(idle) <= 2
    assert balance(mysql_database) == 20
    await until(lambda: mysql_database.sessions() == [])


async def test_exhausted_pool_names_the_fix(mysql_database):
    async with (
        open_client("pooled", mysql_database, pool_size=1) as client,
        client.coordinator.transaction(),
    ):
        await client.stock.connection()
        with pytest.raises(TransactionAborted, match="raise pool_size") as raised:
            async with client.coordinator.transaction(propagation="requires_new") as inner:
                inner.waits_end = inner.loop.time()
                await client.stock.connection()
        assert raised.value.retryable


@pytest.mark.parametrize("api", POOLED)
async def test_session_is_reused_without_its_state(mysql_database, api):
    mysql_database.query(
        "CREATE FUNCTION leak() RETURNS int DETERMINISTIC BEGIN SET @leak = 1; RETURN 1; END"
    )
    state = "SELECT @leak, @@time_zone, database(), last_insert_id(), is_used_lock('leak')"
    async with open_client(api, mysql_database, pool_size=1) as client:
        clean, first = await client.run_all(state), await client.run_all(SESSION_ID)
        await client.run_all(
            "INSERT INTO entry (note) VALUES ('a@b')", "SELECT get_lock('leak', 0)"
        )
        assert (await client.run_all(SESSION_ID), await client.run_all(state)) == (first, clean)
        for statement in (
            "SET time_zone = '+03:00'",
            "SELECT 1 INTO @leak",
            "SELECT leak()",
            "USE information_schema",
        ):
            await client.run_all(DEBIT, statement, two_phase=True)
            assert await client.run_all(state) == clean, statement


async def test_temporary_table_of_a_stored_function_is_not_inherited(mysql_database):
    mysql_database.query(
        "CREATE FUNCTION hide() RETURNS int DETERMINISTIC "
        "BEGIN CREATE TEMPORARY TABLE account (id text, balance int); RETURN 1; END"
    )
    async with open_client("pooled", mysql_database, pool_size=1) as client:
        with suppress(pymysql.OperationalError):  # MySQL refuses it in a branch
            await client.run_all("SELECT hide()")
        await client.run_all(DEBIT)
    assert balance(mysql_database) == 90


async def test_changed_session_frees_the_branch_for_its_successor(mysql_database):
    mysql_database.query(
        "CREATE FUNCTION shift() RETURNS int DETERMINISTIC "
        "BEGIN SET time_zone = '+03:00'; RETURN 1; END"
    )
    async with open_client("pooled", mysql_database, pool_size=1) as client:
        first = await client.run_all("SELECT shift(), connection_id()")
        session = client.stock._database.pool._idle[0]
        session.setup = ()  # as with init_connect
        with closing(session.connection):  # the server notices the disconnection late
            session.close = lambda: setattr(session, "is_closed", True)
            assert (await client.run_all(DEBIT, SESSION_ID))[0][0] != first[0][1]
    assert balance(mysql_database) == 90


def record_traffic(connection) -> list[str]:
    """Return a list of the reads and writes on one connection of aiomysql or PyMySQL."""
    traffic = []

    def record(event, method):
        return lambda argument: traffic.append(event) or method(argument)

    connection._read_bytes = record("read", connection._read_bytes)
    connection._write_bytes = record("write", connection._write_bytes)
    return traffic


@pytest.mark.parametrize("api", [*POOLED, "aiomysql", "pymysql"])
async def test_round_trips_of_a_branch_with_one_update(mysql_database, api):
    async with open_client(api, mysql_database, pool_size=1) as client:
        await client.run_all(DEBIT)
        connection = client.connection or client.stock._database.pool._idle[0].connection
        traffic = record_traffic(connection)
        for two_phase in (True, False):
            traffic.clear()
            await client.run_all(DEBIT, two_phase=two_phase)
            # Only the counters show whether an enlisted connection has written.
            assert list(pairwise(traffic)).count(("write", "read")) == (4 if api in POOLED else 5)
    assert balance(mysql_database) == 70


@pytest.mark.parametrize("api", ENLISTED)
async def test_enlisted_connection_may_have_unbuffered_cursors(mysql_database, api):
    cursors = import_module(f"{'MySQLdb' if api == 'mysqldb' else api}.cursors")
    option = {"cursor_cls" if api == "asyncmy" else "cursorclass": cursors.SSDictCursor}
    async with (
        open_client(api, mysql_database) as client,
        connect(api, mysql_database, **option) as client.connection,
    ):
        await client.run_all(DEBIT, two_phase=True)
    assert balance(mysql_database) == 90


@pytest.mark.parametrize("api", ["pooled-blocking", "pymysql"])
async def test_application_gains_no_multiple_statements(mysql_database, api):
    async with open_client(api, mysql_database, pool_size=1) as client:
        for _ in range(2):
            with pytest.raises(pymysql.ProgrammingError, match="syntax"):
                await client.run_all(f"{DEBIT}; {DEBIT}")
        if client.connection is not None:
            mysql_database.query("DROP TABLE syncpoint_marker")
            with pytest.raises(TransactionAborted, match="syncpoint_marker"):
                await client.run_all(DEBIT, two_phase=True)
            with pytest.raises(pymysql.ProgrammingError, match="syntax"):
                await execute(client.connection, f"{DEBIT}; {DEBIT}")
    assert balance(mysql_database) == 100


@pytest.mark.parametrize("api", long_except(APIS, *POOLED))
async def test_branch_is_not_prepared_without_its_marker(mysql_database, api):
    prepares = "SHOW SESSION STATUS LIKE 'Com_xa_prepare'"
    async with open_client(api, mysql_database, pool_size=1) as client:
        mysql_database.query("ALTER TABLE syncpoint_marker ADD CHECK (branch = '')")
        with pytest.raises(TransactionAborted, match="reported the error"):
            await client.run_all(DEBIT, two_phase=True)
        if client.connection is None:
            assert (await client.stock._database.pool._idle[0].execute(prepares))[0][1] == "0"
        else:
            assert (await execute(client.connection, prepares))[0][1] == "0"
    assert (balance(mysql_database), mysql_database.prepared()) == (100, [])


@pytest.mark.parametrize("api", POOLED)
@pytest.mark.parametrize("setup", ["none", "init_connect", "account"])
async def test_reused_session_keeps_its_setup(mysql_database, api, setup):
    async def read_variables():
        rows = await client.run_all("SHOW SESSION VARIABLES")
        varying = ("wait_timeout", "timestamp", "rand_seed", "statement_id", "gtid_", "last_gtid")
        return {name: value for name, value in rows if not name.startswith(varying)}

    is_limited = setup == "account" and mysql_database.server.flavor == "mariadb"
    limit = "ALTER USER app WITH MAX_STATEMENT_TIME {}" if is_limited else "DO {}"
    init_connect = "SET time_zone = '+03:00'" if setup == "init_connect" else ""
    mysql_database.query("ALTER DATABASE CHARACTER SET cp1250")
    mysql_database.query("SET GLOBAL init_connect = %s", [init_connect])
    mysql_database.query(limit.format(3000))
    try:
        url = f"{mysql_database.url}?charset=latin2"
        async with open_client(api, mysql_database, url=url, pool_size=1) as client:
            first = await read_variables()
            await client.run_all(DEBIT, two_phase=True)
            assert await read_variables() == first  # which include the session's id
    finally:
        mysql_database.query("SET GLOBAL init_connect = ''")
        mysql_database.query(limit.format(0))


@pytest.mark.parametrize("api", POOLED)
async def test_dead_sessions_are_replaced(mysql_database, api):
    async with open_client(api, mysql_database) as client:
        await client.run_all(DEBIT)
        for session in mysql_database.sessions():
            mysql_database.query("KILL %s", [session])
        await client.run_all(DEBIT)
        assert await client.stock.recover() == []
    assert balance(mysql_database) == 80


async def test_kept_connection_and_cursor_are_rejected(mysql_database):
    async with open_client("pooled", mysql_database, pool_size=1) as client:
        async with client.coordinator.transaction():
            kept = await client.stock.connection()
            cursor = await kept.cursor()
            await cursor.execute("SELECT 1")
        assert await cursor.fetchall() == ((1,),)
        with pytest.raises(TransactionError, match="is over"):
            await cursor.execute(DEBIT)
        async with client.coordinator.transaction():
            await client.stock.connection()  # the same session
            for use in (lambda: cursor.execute(DEBIT), cursor.connection.cursor, kept.rollback):
                with pytest.raises(TransactionError, match="is over"):
                    await use()
    assert balance(mysql_database) == 100


async def test_kept_blocking_cursor_is_rejected(mysql_database):
    def run(coordinator, stock):
        with coordinator.transaction(), stock.connection() as connection:
            cursor = connection.cursor(pymysql.cursors.SSDictCursor)
            cursor.execute("SELECT id FROM account")
            assert list(cursor) == [{"id": "alice"}, {"id": "bob"}]
        with coordinator.transaction():
            stock.connection()
            for use in (lambda: cursor.execute(DEBIT), cursor.fetchone):
                with pytest.raises(TransactionError, match="is over"):
                    use()
        cursor.close()

    async with open_client("pooled", mysql_database, pool_size=1) as client:
        await asyncio.to_thread(run, client.coordinator.blocking, client.stock.blocking)


async def test_connection_works_like_the_drivers(mysql_database):
    async with open_client("pooled", mysql_database) as client, client.coordinator.transaction():

        async def insert(note: str) -> None:
            async with client.stock.connection() as connection, connection.cursor() as cursor:
                await cursor.executemany("INSERT INTO entry (note) VALUES (%s)", [(note,)])
                assert (cursor.rowcount, bool(cursor.lastrowid)) == (1, True)

        await asyncio.gather(*map(insert, "abc"))
        connection = await client.stock.connection()
        assert await execute(connection, "SELECT %s", [b"\x00'\xff"]) == [(b"\x00'\xff",)]
        async with connection.cursor(aiomysql.SSDictCursor) as cursor:
            await cursor.execute("SELECT note FROM entry WHERE note IN %s ORDER BY 1", [("a", "c")])
            assert [row["note"] async for row in cursor] == ["a", "c"]
        with pytest.raises(TransactionError, match="remove the call"):
            await connection.commit()


@pytest.mark.parametrize("mistake", ["rollback", "no await", "unread result"])
async def test_misuse_aborts(mysql_database, mistake):
    async with open_client("pooled", mysql_database) as client:
        with pytest.raises(TransactionError):
            async with client.coordinator.transaction():
                connection = await client.stock.connection()
                cursor = await connection.cursor(aiomysql.SSCursor)
                await cursor.execute(DEBIT)
                if mistake == "rollback":
                    with pytest.raises(TransactionAborted):
                        await connection.rollback()
                elif mistake == "no await":
                    forgotten = cursor.execute(DEBIT)
                else:  # the driver warns instead of sending, since warnings are errors here
                    await cursor.execute("SELECT * FROM account")
    if mistake == "no await":
        forgotten.close()
    assert balance(mysql_database) == 100


@pytest.mark.parametrize("api", POOLED)
async def test_deadline_ends_a_statement_without_response(mysql_database, api):
    async with (
        Proxy(mysql_database.server.port) as proxy,
        open_client(api, mysql_database, url=proxy.url(mysql_database.url)) as client,
    ):
        await client.run_all("SELECT 1")
        proxy.on(b"DO 4711", Fault.BLACK_HOLE)
        with pytest.raises(TransactionAborted, match="deadline"):
            await client.run_until_deadline(DEBIT, "DO 4711", expires_when=lambda: proxy.fired)
        proxy.heal()
    assert balance(mysql_database) == 100


async def test_new_session_must_reach_the_same_writable_database(mysql_database):
    async with open_client("pooled", mysql_database) as client:
        mysql_database.query("SET GLOBAL read_only = 1")
        try:
            with pytest.raises(TransactionAborted, match="read-only server"):
                await client.run_all(DEBIT)
        finally:
            mysql_database.query("SET GLOBAL read_only = 0")
        mysql_database.query("UPDATE syncpoint_state SET identity = 'other'")
        with pytest.raises(ConfigurationError, match="another database"):
            await client.run_all(DEBIT)


async def test_unreachable_server_is_named_without_the_password(mysql_database):
    async with Proxy(mysql_database.server.port) as proxy:
        url = proxy.url(mysql_database.url)
        async with open_client("pooled", mysql_database, url=url) as client:
            proxy.on(b"app\0", Fault.LOSE_REQUEST)
            with pytest.raises(TransactionAborted, match="'stock' cannot be reached") as raised:
                await client.run_all(DEBIT)
    assert raised.value.retryable
    assert mysql_database.server.password not in f"{raised.value} {client.stock!r}"


FORKING_PROGRAM = """
import os, sys
from syncpoint import Coordinator, TransactionError
from syncpoint.mysql import MySQL

stock = MySQL("stock", sys.argv[1])
coordinator = Coordinator(sys.argv[2], cluster="shop", participants=[stock])

@coordinator.transactional
def debit():
    cursor = stock.blocking.connection().cursor()
    cursor.execute("UPDATE account SET balance = balance - 10 WHERE id = 'alice'")
    cursor.execute("SELECT connection_id()")
    return cursor.fetchone()

before = debit()
if (child := os.fork()) == 0:
    coordinator.blocking.open()
    sys.exit(debit() == before)
assert os.waitpid(child, 0)[1] == 0
assert debit() == before
with coordinator.blocking.transaction():
    cursor = stock.blocking.connection().cursor()
    if (child := os.fork()) == 0:
        try:
            cursor.execute("DELETE FROM account")
        except TransactionError:
            os._exit(0)
        os._exit(1)
    assert os.waitpid(child, 0)[1] == 0
"""


def test_forked_child_leaves_the_parents_sessions_alone(mysql_database, tmp_path):
    arguments = [mysql_database.url, f"sqlite:///{tmp_path}/log.db"]
    subprocess.run([sys.executable, "-c", FORKING_PROGRAM, *arguments], check=True)
    assert balance(mysql_database) == 70
