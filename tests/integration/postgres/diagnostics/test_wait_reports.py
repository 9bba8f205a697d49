"""The lock waits that a PostgreSQL participant reports for deadlock detection."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import psycopg
import pytest

from syncpoint import TransactionError
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.participant import Level
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.diagnostics.lock_waits import name_session
from syncpoint.postgres import PostgreSQL
from tests.support.held_clock import clock_held
from tests.support.marks import long
from tests.support.participants.postgres.lock_waits import (
    ADVISORY,
    ALICE,
    ALTER,
    BOB,
    READ,
    Sessions,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import new_database, query, temporary_role
from tests.support.waiting import PATIENCE, until

TRANSACTION = "0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11"


@pytest.fixture(params=["newest", long(13), long(15)])
def url(request):
    if request.param == "newest":
        yield request.getfixturevalue("database")
        return
    with PrivateServer(major=request.param) as server:
        yield new_database(server)


@pytest.fixture
def role_url(url):
    with temporary_role(url) as role_url:
        yield role_url


@pytest.fixture
async def reporter(role_url):
    """A participant whose role has no privileges, and is not that of the waiting sessions."""
    participant = PostgreSQL("accounts", role_url)
    await participant.open(binding())
    yield participant
    await participant.close()


async def read_waits(participant, *pids):
    names = [name_session(participant._manager.server_info, pid) for pid in pids]
    return {to_pid(wait.session): wait for wait in await participant.read_lock_waits(names)}


async def read_blockers(participant, *pids):
    waits = await read_waits(participant, *pids)
    return {pid: [to_pid(name) for name in wait.sessions] for pid, wait in waits.items()}


def to_pid(session):
    return int(session.partition("@")[0])


@pytest.mark.parametrize("statement", [ALICE, ADVISORY])
async def test_queue_waits_only_for_the_holder(reporter, url, statement):
    with psycopg.connect(url) as holder, Sessions(url) as sessions:
        holder.execute(statement)
        owner = holder.info.backend_pid
        queue = [sessions.wait(statement) for _ in range(4)]
        assert await read_blockers(reporter, *queue) == {pid: [owner] for pid in queue}
        assert await read_blockers(reporter, queue[-1]) == {queue[-1]: [owner]}
        assert await read_blockers(reporter, owner) == {}
        assert await read_waits(reporter, *queue) == await read_waits(reporter, *queue)


async def test_chain_passes_through_a_waiter_that_holds_nothing(reporter, url):
    with psycopg.connect(url) as holder, Sessions(url) as sessions:
        holder.execute(READ)
        alter, read = sessions.wait(ALTER), sessions.wait(READ)
        expected = {read: [alter], alter: [holder.info.backend_pid]}
        assert await read_blockers(reporter, read) == expected


async def test_lock_upgrade_waits_for_every_other_sharer(reporter, url):
    share = "LOCK account IN SHARE MODE"
    with psycopg.connect(url) as one, psycopg.connect(url) as two, Sessions(url) as sessions:
        one.execute(share)
        two.execute(share)
        waiter = sessions.wait(f"{share}; {ALICE}")
        blockers = (await read_blockers(reporter, waiter))[waiter]
        assert sorted(blockers) == sorted([one.info.backend_pid, two.info.backend_pid])


async def test_prepared_branch_is_named_by_its_transaction(reporter, url):
    gid = f"sp:{'a' * 16}:{'b' * 16}:{TRANSACTION}:{'c' * 16}"
    query(url, f"BEGIN; SAVEPOINT s; {ALICE}; RELEASE s; PREPARE TRANSACTION '{gid}'")
    query(url, f"BEGIN; {BOB}; PREPARE TRANSACTION 'another system'")
    with Sessions(url) as sessions:
        pids = [sessions.wait(each) for each in (ALICE, ALICE, BOB)]
        waits = await read_waits(reporter, *pids)
    for each in (gid, "another system"):
        query(url, f"ROLLBACK PREPARED '{each}'")
    assert [waits[pid].prepared for pid in pids] == [(TRANSACTION,), (TRANSACTION,), ()]
    assert not any(wait.sessions or wait.statement for wait in waits.values())


async def test_reader_keeps_one_connection_and_replaces_a_dead_one(reporter, url, role_url):
    role = psycopg.conninfo.conninfo_to_dict(role_url)["user"]
    backends = f"SELECT pid FROM pg_stat_activity WHERE usename = '{role}' ORDER BY pid"
    with psycopg.connect(url) as holder, Sessions(url) as sessions:
        holder.execute(ALICE)
        waiter = sessions.wait(ALICE)
        assert await read_waits(reporter, waiter)
        before = query(url, backends)
        assert await read_waits(reporter, waiter) and query(url, backends) == before
        query(url, f"SELECT pg_terminate_backend(pid) FROM ({backends}) AS backends")
        await until(lambda: not query(url, backends))
        with pytest.raises(TransactionError, match="could not read the lock waits of accounts"):
            await read_waits(reporter, waiter)
        assert await read_waits(reporter, waiter)


async def execute_on_reader(participant, statement):
    pool = participant._manager.completion_pool
    connection = await pool.acquire(asyncio.get_running_loop().time() + PATIENCE)
    try:
        return (await connection.execute(statement.encode())).rows
    finally:
        pool.release(connection)


@pytest.mark.parametrize("url", ["newest"], indirect=True)
async def test_reader_plans_its_query_once(reporter):
    plans = "SELECT generic_plans, custom_plans FROM pg_prepared_statements WHERE from_sql"
    with clock_held():  # an idle connection would be closed
        for count in range(1, 9):
            await read_waits(reporter, *range(count))
        (counts,) = await execute_on_reader(reporter, plans)
    assert tuple(counts) == ("8", "0")


async def test_reader_recovers_from_the_loss_of_its_prepared_statement(reporter, url):
    with psycopg.connect(url) as holder, Sessions(url) as sessions:
        holder.execute(ALICE)
        waiter = sessions.wait(ALICE)
        assert await read_waits(reporter, waiter)
        await execute_on_reader(reporter, "DEALLOCATE ALL")
        with suppress(TransactionError):
            await read_waits(reporter, waiter)
        assert await read_waits(reporter, waiter)


async def test_check_reports_a_missing_grant_and_its_fix_works(reporter, url):
    async def find_notes():
        findings = await reporter.check(None, Settings())
        return [finding for finding in findings if finding.subject == "deadlocks"]

    assert await find_notes() == []
    query(url, "REVOKE EXECUTE ON FUNCTION pg_blocking_pids FROM PUBLIC")
    try:
        with psycopg.connect(url) as holder, Sessions(url) as sessions:
            holder.execute(ALICE)
            waiter = sessions.wait(ALICE)
            (note,) = await find_notes()
            assert note.level is Level.NOTE and "times out" in note.message
            assert not await read_waits(reporter, waiter)
            query(url, note.fix.removeprefix("as a superuser: "))
            assert await read_waits(reporter, waiter) and await find_notes() == []
    finally:
        query(url, "GRANT EXECUTE ON FUNCTION pg_blocking_pids TO PUBLIC")
