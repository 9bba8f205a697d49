"""Reading MySQL in `coordinator.snapshot()`, through each kind of connection."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pymysql
import pytest
from sqlalchemy import create_engine, exc, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint import Coordinator, TransactionError
from syncpoint.adapter import Branch, BranchId, Xid
from syncpoint.coordinator.model import id_floor
from syncpoint.mysql import MySQL
from syncpoint.participants import conformance
from syncpoint.participants.mysql.branch import READ_ONLY_TOKEN
from tests.support.marks import long_except
from tests.support.participants.mysql.clients import (
    BLOCKING_DRIVERS,
    DEBIT,
    DRIVER_ERRORS,
    balance,
    execute,
)
from tests.support.participants.mysql.migration import BALANCE, Migration
from tests.support.waiting import PATIENCE, until_blocking

ERRORS = (TransactionError, exc.SQLAlchemyError, *DRIVER_ERRORS)
ENGINES = (*BLOCKING_DRIVERS, "aiomysql", "asyncmy")
WAYS = [f"{to}-{by}" for to in ("url", "blocking", *ENGINES) for by in ("connection", "session")]
WAYS += [f"{driver}-auto" for driver in ENGINES]
SAMPLE = ("url-connection", "blocking-session", "pymysql-auto", "asyncmy-session")


class Report:
    """Runs synchronous bodies in a snapshot; for the asynchronous API, in a greenlet."""

    def __init__(self, database, way):
        source, self.method = way.split("-")
        self.database, self.engine, url = database, None, database.url
        self.is_blocking = source in ("blocking", *BLOCKING_DRIVERS)
        if source in ENGINES:
            create = create_engine if self.is_blocking else create_async_engine
            url = create(database.engine_url(source), isolation_level="READ COMMITTED")
            self.engine = getattr(url, "sync_engine", url)
        self.stock = MySQL(
            "stock", url, pool_size=1, auto_enlist="strict" if self.method == "auto" else False
        )
        self.coordinator = Coordinator("memory:", cluster="shop", participants=[self.stock])

    async def run(self, body):
        def run_blocking():
            with self.coordinator.blocking.snapshot(self.stock, timeout=PATIENCE):
                return body()

        if self.is_blocking:
            return await asyncio.to_thread(run_blocking)
        async with self.coordinator.snapshot(self.stock, timeout=PATIENCE):
            return await greenlet_spawn(body)

    def get(self):
        """Return a connection of the participant or of its engine, or a synchronous session."""
        if self.method == "auto":
            return self.engine.connect()
        if self.is_blocking:
            return getattr(self.stock.blocking, self.method)()
        given = await_only(getattr(self.stock, self.method)())
        return given.sync_session if self.method == "session" else given

    def query(self, statement, target=None):
        """Return the first value of the result."""
        target = target or self.get()
        if self.method != "connection":
            return target.scalar(text(statement))
        if not self.is_blocking:
            return await_only(execute(target, statement))[0][0]
        with target.cursor() as cursor:
            cursor.execute(statement)
            return cursor.fetchone()[0]

    def assert_ended(self):
        """Check that no read succeeds any more, not even after a rollback."""
        for _ in range(2):
            with pytest.raises(ERRORS):
                self.query(BALANCE)
            with suppress(*ERRORS):
                self.get().rollback()


@pytest.fixture(params=long_except(WAYS, *SAMPLE))
async def report(request, mysql_database):
    report = Report(mysql_database, request.param)
    try:
        async with report.coordinator:
            yield report
            assert await report.run(lambda: report.query(BALANCE)) == balance(mysql_database)
            # A transaction that was left open would hold a metadata lock.
            with mysql_database.connect() as other, other.cursor() as cursor:
                cursor.execute(f"SET lock_wait_timeout = {int(PATIENCE)}")
                cursor.execute("LOCK TABLES syncpoint_state WRITE")
        assert report.engine is None or report.engine.pool.checkedout() == 0
    finally:
        if report.engine is not None:
            await greenlet_spawn(report.engine.dispose)


async def test_snapshot_outlasts_whatever_ends_a_transaction(report):
    rejected = [DEBIT, "COMMIT", "ROLLBACK", "BEGIN", "DROP TABLE entry", "SELECT 1; COMMIT"]
    rejected += ["SELECT * FROM missing", f"{BALANCE} FOR UPDATE", f"{BALANCE} LOCK IN SHARE MODE"]
    rejected += [f"SET @balance = ({BALANCE})", "WITH a AS (SELECT 1) DELETE FROM entry"]

    def body():
        report.database.query(DEBIT)  # before the first read
        for statement in rejected:
            with pytest.raises(ERRORS):
                report.query(statement)
            assert report.query(BALANCE) == 100, statement
        for method in ("commit", "rollback", "close"):
            target = report.get()
            assert report.query(f"/* a */ {BALANCE} AND 'FOR UPDATE;' <> ''", target) == 100
            with suppress(TransactionError):
                getattr(target, method)()
            assert report.query(BALANCE) == 100, method
        report.database.query(DEBIT)  # the row is not locked

    await report.run(body)
    assert balance(report.database) == 80


async def test_snapshot_fails_after_a_lost_connection(report):
    def body():
        session = report.query("SELECT connection_id()")
        report.database.query(f"KILL {session}")
        until_blocking(lambda: session not in report.database.sessions())
        report.database.query(DEBIT)
        report.assert_ended()

    await report.run(body)


async def test_snapshot_fails_after_a_deadlock_with_a_migration(report):
    rename = "RENAME TABLE account TO a, zone TO z, a TO account, z TO zone"  # locks in name order
    report.database.query("CREATE TABLE zone (id int)")
    waiting = "SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'"

    def body():
        report.query("SELECT count(*) FROM zone")
        report.database.query(DEBIT)
        pool.submit(report.database.query, rename)
        until_blocking(lambda: report.database.query(waiting))
        with pytest.raises(ERRORS, match="Deadlock"):
            report.query(BALANCE)
        report.assert_ended()

    with ThreadPoolExecutor() as pool:
        await report.run(body)


async def test_connection_is_reused_and_unusable_after_its_snapshot(report):
    def body():
        return report.query("SELECT connection_id()"), report.get()

    session, kept = await report.run(body)
    assert (await report.run(body))[0] == session
    if report.method == "connection":
        with pytest.raises(TransactionError, match="snapshot that is over"):
            kept.cursor()
    if report.engine is None:
        await report.run(lambda: report.query("SELECT last_insert_id(7)"))
        assert await report.run(lambda: report.query("SELECT last_insert_id()")) == 0
        return

    def write():
        with report.engine.begin() as connection:
            assert connection.scalar(text("SELECT connection_id()")) == session
            assert connection.get_isolation_level() == "READ COMMITTED"
            connection.execute(text(DEBIT))

    await greenlet_spawn(write)


@pytest.mark.parametrize("report", ["pymysql-auto"], indirect=True)
async def test_server_keeps_the_snapshot_of_a_raw_cursor(report):
    def body():
        report.database.query(DEBIT)
        with closing(report.engine.raw_connection().cursor()) as cursor:
            for statement in (DEBIT, "COMMIT", "ROLLBACK", "BEGIN", "DROP TABLE entry"):
                with pytest.raises(pymysql.Error, match=r"1792|1399"):
                    cursor.execute(statement)
        assert report.query(BALANCE) == 100

    await report.run(body)


@asynccontextmanager
async def open_reader(database, binding):
    stock = MySQL("stock", database.url)
    await stock.open(binding)
    reader = await stock._open_reader(blocking=False)
    try:
        yield reader
    finally:
        await reader.close()
        await stock.close()


@pytest.mark.parametrize("is_old", [False, True])
async def test_reader_requires_markers_unless_they_were_purged(mysql_database, is_old):
    binding = conformance.binding()
    xid = Xid(binding.log, binding.member, id_floor(1), BranchId("0" * 16))
    key = f"{xid.log}:{xid.transaction}:{xid.branch}"

    async def is_missing(token=b""):
        await reader.restart()
        return bool(await reader.start([Branch(xid, "stock", token)]))

    async with open_reader(mysql_database, binding) as reader:
        if is_old:
            mysql_database.query("UPDATE syncpoint_state SET purged_through = %s", [id_floor(2)])
        assert await is_missing() != is_old
        assert not await is_missing(READ_ONLY_TOKEN)
        # Like a branch that MariaDB has lost, this one holds its locks but is not listed.
        with mysql_database.connect(autocommit=False) as unlisted, unlisted.cursor() as cursor:
            cursor.execute(DEBIT)
            cursor.execute("INSERT INTO syncpoint_marker VALUES (%s)", [key])
            assert await is_missing()
            unlisted.commit()
        assert not await is_missing()
        assert await execute(reader.proxy, BALANCE) == [(90,)]


async def test_totals_with_postgresql_are_exact_during_transfers(
    mysql_database, database, tmp_path
):
    bank, is_done, seen = Migration(mysql_database, database, tmp_path), False, set()
    total = "SELECT sum(balance) FROM account"
    mysql_database.query("UPDATE account SET balance = 1000000000")

    async def transfer(account):
        update = f"UPDATE account SET balance = balance + {{}} WHERE id = '{account}'"
        while not is_done:
            async with bank.coordinator.transaction(timeout=30):
                await bank.execute(update.format(-1))
                await (await bank.new.connection()).execute(update.format(1))

    async with bank.coordinator, asyncio.TaskGroup() as writers:
        for account in ("alice", "bob") * 2:
            writers.create_task(transfer(account))
        try:
            while len(seen) < 8:
                async with bank.coordinator.snapshot(bank.old, bank.new, timeout=30):
                    ((old,),) = await execute(await bank.old.connection(), total)
                    new = await (await bank.new.session()).scalar(text(total))
                seen.add((old, new))
        finally:
            is_done = True
    assert {old + new for old, new in seen} == {2000000200}


@pytest.mark.parametrize("driver", BLOCKING_DRIVERS)
def test_django_reads_the_snapshot(mysql_database, driver):
    done = subprocess.run(
        [sys.executable, "-W", "error", "-m", "tests.integration.mysql.django_snapshot",
         json.dumps([driver, mysql_database.connect_args])],
        cwd=Path(__file__).parents[3], capture_output=True, text=True, timeout=200, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr
    assert balance(mysql_database) == 7
