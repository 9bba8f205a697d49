"""The sessions that wait for a running transaction, as seen by another coordinator."""

from __future__ import annotations

import asyncio
import threading
from contextlib import asynccontextmanager

import msgspec
import psycopg
import pytest

from syncpoint import Coordinator, Settings
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.detail import describe_transaction, find_waiters
from syncpoint.coordinator.engine import work_report
from syncpoint.coordinator.model import BranchId, BranchSession
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.engines import OTHER_DRIVERS, DriverApplication
from tests.support.participants.postgres.lock_waits import (
    ADVISORY,
    ALICE,
    ALTER,
    BOB,
    READ,
    SHOWN_ALICE,
    Sessions,
    blockers_by_session,
    unprivileged_role,
)
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.waiting import until

__all__ = ["unprivileged_role"]

SETTINGS = Settings(heartbeat_interval=0.3)


@pytest.fixture(autouse=True)
def publish_immediately(monkeypatch):
    monkeypatch.setattr(work_report, "PUBLISH_AFTER_SECONDS", 0.0)


@asynccontextmanager
async def owner_and_observer(tmp_path, participants, urls):
    log = f"sqlite:///{tmp_path}/log.db"
    observed = [PostgreSQL(name, url) for name, url in urls.items()]
    observer = Coordinator(log, cluster="bank", participants=observed, settings=SETTINGS)
    async with Coordinator(
        log, cluster="bank", participants=participants, settings=SETTINGS
    ) as owner:
        await observer.open(sweep=False, tolerate_unreachable=True)
        try:
            yield owner, observer
        finally:
            await observer.close()


async def wait_until_listed(observer, participant="accounts"):
    """Return a snapshot in which a transaction has a branch in the participant."""

    async def listed():
        snapshot = await take_snapshot(observer)
        names = {branch.participant for view in snapshot.views for branch in view.branches}
        return snapshot if participant in names else None

    return await until(listed)


async def report_waiters(observer):
    (view,) = (await wait_until_listed(observer)).views
    return (await describe_transaction(observer, view.transaction)).detail.answers.waiting


@asynccontextmanager
async def running(application, owner, participant, *statements):
    """Keep a transaction open after its statements, on the application's driver."""
    started, finish = threading.Event(), threading.Event()

    async def function():
        for statement in statements:
            await application.execute(participant, statement)
        started.set()
        await asyncio.to_thread(finish.wait)

    def blocking_function():
        for statement in statements:
            application.execute_blocking(participant, statement)
        started.set()
        finish.wait()

    if application.is_blocking:
        task = asyncio.create_task(asyncio.to_thread(owner.transactional(blocking_function)))
    else:
        task = asyncio.create_task(owner.transactional(function)())
    try:
        assert await asyncio.to_thread(started.wait, 30)
        yield
    finally:
        finish.set()
        await task


@pytest.mark.parametrize(
    "driver", ["psycopg", *(pytest.param(name, marks=pytest.mark.long) for name in OTHER_DRIVERS)]
)
async def test_running_branch_names_row_table_advisory_and_queued_waiters(
    driver, database, tmp_path
):
    application = DriverApplication(driver)
    accounts = application.participant("accounts", database)
    async with (
        owner_and_observer(tmp_path, [accounts], {"accounts": database}) as (owner, observer),
        running(application, owner, accounts, ALICE, ADVISORY),
    ):
        with psycopg.connect(database) as other, Sessions(database) as sessions:
            other.execute(BOB.encode())
            sessions.wait(BOB)
            report = await report_waiters(observer)
            assert (report.waiters, report.unknown, report.asked) == ([], {}, {"accounts"})
            row, second, advisory, table, reader = map(
                sessions.wait, (ALICE, ALICE, ADVISORY, ALTER, READ)
            )
            report = await report_waiters(observer)
    await application.close()
    expected = {row: None, second: row, advisory: None, table: None, reader: table}
    assert blockers_by_session(report.waiters) == expected
    assert report.waiters[0].query == SHOWN_ALICE and report.unknown == {}


async def test_database_enlisted_after_listing_is_checked_or_unknown(
    database, second_database, tmp_path, monkeypatch
):
    urls = {"accounts": database, "ledger": second_database}
    accounts, ledger = (PostgreSQL(name, url) for name, url in urls.items())
    async with (
        owner_and_observer(tmp_path, [accounts, ledger], urls) as (owner, observer),
        owner.transaction(),
    ):
        await (await accounts.connection()).execute(ALICE)
        snapshot = await wait_until_listed(observer)
        (view,) = snapshot.views
        await (await ledger.connection()).execute(ADVISORY)
        with Sessions(second_database) as sessions:
            waiter = sessions.wait(ADVISORY)
            # The owner must not count as silent, however long the setup has taken.
            listed_ms = snapshot.members[view.owner].clock_ms
            monkeypatch.setattr("syncpoint._operations.admin.detail.now_ms", lambda: listed_ms)
            async with asyncio.timeout(30):  # the next heartbeat may be late
                while not (
                    report := await find_waiters(observer._require_engine(), view, snapshot)
                ).waiters:
                    assert "ledger" in report.unknown
            assert [(w.participant, w.session) for w in report.waiters] == [("ledger", waiter)]

            # An owner that has stopped sending heartbeats, of a release that lists no sessions.
            heartbeat = snapshot.members[view.owner]
            flight = msgspec.structs.replace(heartbeat.in_flight[0], sessions=())
            old = msgspec.structs.replace(heartbeat, clock_ms=0, in_flight=[flight])
            snapshot.members = {view.owner: old}
            report = await find_waiters(observer._require_engine(), view, snapshot)
            assert "has not published its session" in report.unknown["accounts"]
            assert "has not reported recently" in report.unknown["ledger"]


@pytest.mark.long
async def test_running_branch_behind_pooler_is_unknown(database, tmp_path):
    with Pgbouncer([database], {"pool_mode": "transaction"}) as pooler:
        accounts = PostgreSQL("accounts", pooler.urls[0])
        async with (
            owner_and_observer(tmp_path, [accounts], {"accounts": database}) as (owner, observer),
            running(DriverApplication("psycopg"), owner, accounts, ALICE),
        ):
            assert "pooler" in (await report_waiters(observer)).unknown["accounts"]


async def test_running_branch_in_unreachable_database_is_unknown(database, tmp_path):
    accounts = PostgreSQL("accounts", database)
    missing = {"accounts": psycopg.conninfo.make_conninfo(database, dbname="missing")}
    async with (
        owner_and_observer(tmp_path, [accounts], missing) as (owner, observer),
        running(DriverApplication("psycopg"), owner, accounts, ALICE),
    ):
        assert "cannot be reached" in (await report_waiters(observer)).unknown["accounts"]


async def test_unverified_backend_is_unknown(database, unprivileged_role):
    with psycopg.connect(database) as holder, Sessions(database) as sessions:
        holder.execute(ALICE.encode())
        waiter = sessions.wait(ALICE)
        reused = BranchSession("accounts", BranchId("1" * 16), holder.info.backend_pid, 1)
        blocked, reason = await PostgreSQL("accounts", database).waiting_for_running([reused])
        assert blocked == [] and "was not found" in reason
        unprivileged = PostgreSQL("accounts", unprivileged_role)
        blocked, reason = await unprivileged.waiting_for_running([reused])
        assert blockers_by_session(blocked) == {waiter: None} and "pg_read_all_stats" in reason
