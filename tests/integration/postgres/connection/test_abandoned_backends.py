"""Requests that time out neither accumulate server backends nor delay unrelated work."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, ExitStack, closing, suppress

import psycopg
import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal, Recorded
from syncpoint.coordinator.model import ABORT, Decision, Verdict
from syncpoint.coordinator.stores.operations import KVTransaction, Put
from syncpoint.coordinator.stores.postgresql import sql
from syncpoint.coordinator.stores.postgresql.client import PostgresStore
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres import resource_manager
from syncpoint.postgres import DatabaseUnavailable
from syncpoint.postgres import PostgreSQL as PostgreSQLParticipant
from tests.integration.conformance.log_suite import LogHarness
from tests.support.participants.postgres.branches import (
    missing_standby,
    sessions_waiting_for_standby,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_log, query
from tests.support.waiting import until

CONFIRM = f"SELECT {sql.EMIT_MESSAGE}; "

COMMIT = Decision(Verdict.COMMIT)
ATTEMPTS = 6
ACTIVE = (
    "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND state = 'active' "
    "AND pid <> pg_backend_pid()"
)


@pytest.fixture(scope="module")
def server():
    with PrivateServer({"wal_level": "replica", "max_wal_senders": "4"}) as server:
        yield server


@pytest.fixture(params=["direct", "pgbouncer"])
def urls(request, server):
    """The URL of a new database with a table, and the URL for the code under test."""
    name = f"d{query(server.url(), 'SELECT txid_current()')[0][0]}"
    query(server.url(), f"CREATE DATABASE {name}")
    url = server.url(name)
    query(url, "CREATE TABLE rows (id int)")
    with ExitStack() as stack:
        if request.param == "direct":
            yield url, url
        else:
            yield url, stack.enter_context(Pgbouncer([url], {"pool_mode": "transaction"})).urls[0]


async def abandon_requests(url, store_url, request):
    """Time out repeatedly; return the highest number of running backends and the last refusal."""
    highest, rejection = 0, ""
    for _ in range(ATTEMPTS):
        try:
            session = await StoreSession.open(store_url, 5.0)
        except LogUnavailable as error:
            rejection = str(error)
            continue
        with pytest.raises(LogUnavailable, match="no answer within"):
            await session.query(request, 0.05)
        session.close()
        await until(lambda: query(url, ACTIVE))
        highest = max(highest, len(query(url, ACTIVE)))
    return highest, rejection


async def can_open(store_url):
    with suppress(LogUnavailable):
        (await StoreSession.open(store_url, 5.0)).close()
        return True
    return False


@pytest.mark.long
async def test_log_sessions_terminate_abandoned_lock_waits(urls):
    url, routed = urls
    with psycopg.connect(url) as locker:
        locker.execute("LOCK TABLE rows")
        store_url = PostgresURL.parse(routed)
        highest, _ = await abandon_requests(url, store_url, "INSERT INTO rows VALUES (1)")
        assert highest <= 2
        assert await can_open(store_url)
    assert query(url, "SELECT * FROM rows") == []


async def test_log_sessions_terminate_abandoned_reads_that_wait_for_a_standby(urls):
    url, routed = urls
    store_url = PostgresURL.parse(routed)
    async with missing_standby(url):
        highest, _ = await abandon_requests(url, store_url, f"BEGIN; TABLE rows; {CONFIRM} COMMIT")
        assert highest <= 2
        assert await can_open(store_url)


async def test_log_sessions_are_refused_while_abandoned_commits_wait_for_a_standby(urls):
    url, routed = urls
    store_url = PostgresURL.parse(routed)
    async with missing_standby(url):
        highest, rejection = await abandon_requests(url, store_url, "INSERT INTO rows VALUES (1)")
        assert highest == 2
        assert "synchronous standby" in rejection
        assert query(url, "SELECT * FROM rows") == [], "an unreplicated commit became visible"
        (await StoreSession.open(store_url, 5.0, "heartbeats")).close()
    await until(lambda: can_open(store_url))


async def test_log_sessions_terminate_overdue_reads_of_a_process_that_has_exited(server):
    url = server.url()
    async with missing_standby(url):
        with closing(psycopg.connect(url, autocommit=True)) as abandoned:
            abandoned.pgconn.send_query(f"{sql.request_tag('former', 0, 0)}{CONFIRM}".encode())
            await until(lambda: sessions_waiting_for_standby(url))

        async def new_session_has_terminated_it():
            assert await can_open(PostgresURL.parse(url))
            return not sessions_waiting_for_standby(url)

        await until(new_session_has_terminated_it)


async def test_log_client_reports_a_locked_table_and_keeps_its_session(server):
    store_url = PostgresURL.parse(new_log(server))
    store = PostgresStore(store_url)
    await store.open()
    with psycopg.connect(store_url.conninfo) as locker:
        locker.execute(f"LOCK TABLE {store_url.schema}.log")
        with pytest.raises(LogUnavailable, match="has locked the log's table"):
            await store.perform_once(KVTransaction(then=(Put(b"key", b"value"),)))
        assert query(server.url(), f"{ACTIVE} AND wait_event_type = 'Lock'") == []
    await store.close()


@pytest.mark.parametrize("blocked_request", ["raise_horizon", "abort"])
async def test_slow_commit_of_a_decision_does_not_stall_other_decisions(server, blocked_request):
    url = new_log(server)
    log_harness = LogHarness(lambda: open_log(url)[0])
    try:
        slow_log, other_log = await log_harness.open(), await log_harness.open()
        slow_id = log_harness.draw()
        with psycopg.connect(PostgresURL.parse(url).conninfo) as slow:
            slow.execute(f"SELECT {slow_log.build_write(Proposal(slow_id, COMMIT))('true')}")
            blocked = asyncio.ensure_future(
                other_log.raise_horizon(slow_id)
                if blocked_request == "raise_horizon"
                else other_log.propose(Proposal(slow_id, ABORT))
            )
            await until(lambda: query(server.url(), f"{ACTIVE} AND wait_event_type = 'Lock'"))
            for log in (other_log, slow_log):
                result = await log.propose(Proposal(log_harness.draw(), COMMIT))
                assert isinstance(result, Recorded) and result.created
            assert not blocked.done()
        await blocked
        assert (await other_log.read(slow_id)).record.decision == COMMIT
    finally:
        await log_harness.close()


@pytest.mark.parametrize("cause", ["lock", "standby"])
async def test_participant_counts_abandoned_backends_against_its_connections(
    urls, cause, monkeypatch
):
    url, routed = urls
    monkeypatch.setattr(resource_manager, "COMPLETION_CONNECTIONS", 2)
    monkeypatch.setattr("syncpoint.participants.postgres.connection.pool.POLL_SECONDS", 0.01)
    participant = PostgreSQLParticipant("accounts", routed)
    await participant.open(binding())
    completer = participant._manager.completer
    try:
        async with AsyncExitStack() as outage:
            if cause == "lock":
                outage.enter_context(psycopg.connect(url)).execute("LOCK TABLE rows")
            else:
                await outage.enter_async_context(missing_standby(url))
            for _ in range(ATTEMPTS):
                with suppress(DatabaseUnavailable):
                    async with completer._checkout() as connection:
                        reply = await connection.execute(b"INSERT INTO rows VALUES (1)", 0.1)
                        assert not reply.connected
            # One more began on the connection that `open` left in the transactions' pool.
            assert 1 <= len(query(url, ACTIVE)) <= 3
            if cause == "standby":
                assert query(url, "SELECT * FROM rows") == []
        await until(lambda: not query(url, ACTIVE))
        assert (await completer.execute(b"SELECT 1")).succeeded
    finally:
        await participant.close()
