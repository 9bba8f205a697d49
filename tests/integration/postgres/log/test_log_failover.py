"""The PostgreSQL log with unreplicated commits, promoted standbys, poolers and older copies."""

from __future__ import annotations

import asyncio
import os
import signal
from contextlib import closing

import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.stores.operations import KVTransaction, Put
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from tests.integration.conformance.log_suite import KEY, MEMBER
from tests.integration.postgres.logs import (
    COMMIT,
    cancel_replication_wait,
    open_log_with_harness,
    replace_server,
)
from tests.support.marks import long
from tests.support.participants.postgres.branches import missing_standby
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import (
    new_log,
    new_server,
    query,
    reload_configuration,
    set_synchronous_standby,
)
from tests.support.servers.replicas import NO_FSYNC, STANDBY, BaseBackup, Standby
from tests.support.servers.signals import suspend_process
from tests.support.waiting import until

QUIET_SESSION = "options=-cclient_min_messages%3Derror%20-csynchronous_commit%3Doff"


async def find_by_read(log, transaction):
    return (await log.read(transaction)).record.decision == COMMIT


async def find_by_scan(log, transaction):
    return len((await log.scan(None, 10, unfinished_only=False)).records) == 1


async def find_by_key(log, transaction):
    return transaction in repr(await log.read_key(KEY))


async def find_by_conflicting_insert(log, transaction):
    return (await log.propose(Proposal(transaction, ABORT))).record.decision == COMMIT


@pytest.mark.parametrize(
    "find", [find_by_read, long(find_by_scan), long(find_by_key), find_by_conflicting_insert]
)
async def test_found_rows_are_withheld_until_replicated(postgres_server, find):
    admin, url = postgres_server.url(), new_log(postgres_server)
    async with (
        open_log_with_harness(f"{url}&application_name=writer&{QUIET_SESSION}") as (
            writer,
            harness,
        ),
        open_log_with_harness(f"{url}&application_name=finder&{QUIET_SESSION}") as (finder, _),
    ):
        transaction = harness.draw()
        # A commit with a key keeps its record locked, so an abort would not reach its insert.
        claims = () if find is find_by_conflicting_insert else (KEY,)
        async with missing_standby(admin):
            write = asyncio.create_task(writer.propose(Proposal(transaction, COMMIT, claims)))
            await cancel_replication_wait(admin, "writer", write)  # the row is visible now
            finding = asyncio.create_task(find(finder, transaction))
            for _ in range(2):  # a cancelled confirmation does not count either
                await cancel_replication_wait(admin, "finder", finding)
            await cancel_replication_wait(admin, "writer", write)
        assert await finding
        await write


async def test_abort_gets_no_result_while_a_keyed_commit_is_not_replicated(postgres_server):
    admin, url = postgres_server.url(), new_log(postgres_server)
    async with (
        open_log_with_harness(f"{url}&application_name=writer") as (writer, harness),
        open_log_with_harness(url) as (finder, _),
    ):
        transaction = harness.draw()
        async with missing_standby(admin):
            write = asyncio.create_task(writer.propose(Proposal(transaction, COMMIT, (KEY,))))
            await cancel_replication_wait(admin, "writer", write)  # the row is visible now
            with pytest.raises(LogUnavailable):
                await finder.propose(Proposal(transaction, ABORT))
        await asyncio.gather(write, return_exceptions=True)  # it may have timed out too
        assert await find_by_conflicting_insert(finder, transaction)


async def test_failed_compare_waits_for_replication(postgres_server):
    admin, url = postgres_server.url(), new_log(postgres_server)
    async with open_log_with_harness(f"{url}&application_name=finder&{QUIET_SESSION}") as (log, _):
        await log.set_metadata("server", "first")
        async with missing_standby(admin):
            finding = asyncio.create_task(log.exchange("server", "other", None))
            for _ in range(2):
                await cancel_replication_wait(admin, "finder", finding)
        assert await finding == "first"


async def test_colocated_commit_is_not_obeyed_until_replicated(database, second_database):
    """Neither its own process nor another one's recovery commits the prepared branch."""
    log = f"{second_database}?schema=log_colocated&application_name="
    query(second_database, "DROP SCHEMA IF EXISTS log_colocated CASCADE")
    owner, other = (
        DurableBank(log + name, database, second_database) for name in ("owner", "other")
    )

    async def transfer(ready, proceed):
        async with owner.coordinator.transaction():
            await owner.take(30)
            await owner.give(30)
            ready.set()
            await proceed.wait()

    async with owner.coordinator, other.coordinator:
        ready, proceed = asyncio.Event(), asyncio.Event()
        call = asyncio.create_task(transfer(ready, proceed))
        await ready.wait()
        async with missing_standby(second_database):
            proceed.set()
            await cancel_replication_wait(second_database, "syncpoint", call)
            for name in ("owner", "other") * 3:
                await cancel_replication_wait(second_database, name, call)
            assert owner.balances() == (100, 130)
        await call
    assert owner.balances() == (70, 130)


async def test_reads_write_no_wal_without_synchronous_standby(primary):
    next_xid = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text"
    async with open_log_with_harness(new_log(primary)) as (log, harness):
        before = query(primary.url(), next_xid)
        await log.read(harness.draw())
        assert query(primary.url(), next_xid) == before


async def test_check_works_while_synchronous_standby_is_down(postgres_server):
    url = new_log(postgres_server)
    async with open_log_with_harness(url) as (log, harness), missing_standby(postgres_server.url()):
        assert (await log.check(Settings())).log == harness.identity.id


@pytest.fixture(scope="module")
def template_server():
    server = new_server()
    server.settings.update(NO_FSYNC, autovacuum="off")
    with server:
        yield server


@pytest.fixture
def primary(template_server):
    """A running server that the test may stop."""
    return template_server.start()


def send_heartbeats(url, count):
    """Advance the revision and the WAL position as the heartbeats of other processes do."""
    parsed = PostgresURL.parse(url)
    query(
        parsed.conninfo,
        f"SELECT nextval('{parsed.schema}.revision') FROM generate_series(1, {count}); "
        "SELECT pg_switch_wal(); SELECT pg_logical_emit_message(true, 'test', ''); "
        "SELECT pg_switch_wal()",
    )


@pytest.mark.parametrize("replacement", ["promoted standby", "older copy"])
async def test_pooler_does_not_hide_replaced_server(primary, replacement):
    schema = PostgresURL.parse(new_log(primary)).schema
    copy = Standby(primary) if replacement == "promoted standby" else BaseBackup(primary)
    settings = {"pool_mode": "transaction", "server_login_retry": "0"}
    with closing(copy), Pgbouncer([primary.url()], settings) as pooler:
        async with open_log_with_harness(f"{pooler.urls[0]}?schema={schema}") as (log, harness):
            await asyncio.to_thread(copy.take)
            lost = harness.draw()
            await log.propose(Proposal(lost, COMMIT))
            await asyncio.to_thread(replace_server, primary, copy)
            if replacement == "promoted standby":
                query(copy.url(), "SELECT pg_promote()")
            send_heartbeats(f"{copy.url()}?schema={schema}", 1000)
            reasons = []
            log._client.continuity.on_restore = lambda server, reason: reasons.append(reason)
            for request in (log.propose(Proposal(lost, ABORT)), log.read(lost)):
                with pytest.raises(LogUnavailable, match="may lack decisions"):
                    await request
            assert len(reasons) == 1
            records = f"SELECT key FROM {schema}.log WHERE key LIKE 'log/record/%'"
            assert query(copy.url(), records) == []


async def test_older_copy_without_colocated_decision_is_rejected(database, second_database):
    """The schema is reverted inside a running server, so no session ends."""
    query(second_database, "DROP SCHEMA IF EXISTS log_reverted CASCADE")
    bank = DurableBank(f"{second_database}?schema=log_reverted", database, second_database)
    async with bank.coordinator as coordinator:
        async with coordinator.transaction() as transaction:
            await bank.take(30)
            await bank.give(30)
        query(second_database, "DELETE FROM log_reverted.log WHERE key LIKE 'log/record/%'")
        with pytest.raises(LogUnavailable, match="an older copy"):
            await coordinator._require_engine().log.read(transaction.id)


async def test_older_copy_stops_heartbeats_and_stays_rejected(primary):
    """The lost write is not a decision, and the copy's revision is not behind."""
    url = f"{new_log(primary)}&failover=lossless"
    log, members = open_log(url)
    await log.open()
    with closing(BaseBackup(primary)) as copy:
        await asyncio.to_thread(copy.take)
        query(primary.url(), "SELECT pg_logical_emit_message(true, 'test', repeat('x', 1000000))")
        await log.set_metadata("server", "lost")
        await members.join(MEMBER, Heartbeat(clock_ms=1, count=1))
        await asyncio.to_thread(replace_server, primary, copy)
        with pytest.raises(LogUnavailable, match="an older copy"):
            await members.send_heartbeat(Heartbeat(clock_ms=2, count=2))
        send_heartbeats(url, 1000)
        with pytest.raises(LogUnavailable, match="an older copy"):
            await log.read_metadata()
        with pytest.raises(ConfigurationError, match="an older copy"):
            await members.leave()
        await log.close()


async def wait_for_rejection(client, request, reason):
    """Repeat a request, which must never succeed, until it fails for `reason`."""

    async def is_rejected():
        with pytest.raises(LogUnavailable) as raised:
            await client.perform_once(request)
        return reason in str(raised.value)

    await until(is_rejected)


async def test_lossless_failover_ignores_lost_heartbeats(primary):
    url = f"{new_log(primary)}&failover=lossless"
    heartbeat = KVTransaction(then=(Put(b"log/member/one", b""),))
    with Standby(primary) as standby:
        set_synchronous_standby(primary.url(), STANDBY)
        try:
            synchronous = "SELECT 1 FROM pg_stat_replication WHERE sync_state = 'sync'"
            await until(lambda: query(primary.url(), synchronous))
            async with open_log_with_harness(url) as (log, harness):
                decided = harness.draw()
                await log.propose(Proposal(decided, COMMIT))
                await standby.catch_up()  # commits wait only once the checkpointer has reloaded
                heartbeats = log.connect_heartbeats()
                await heartbeats.open()
                await asyncio.to_thread(standby.stop)
                for _ in range(40):  # more than the 32 values that a sequence logs in advance
                    await heartbeats.perform(heartbeat)
                await asyncio.to_thread(replace_server, primary, standby)
                query(standby.url(), "SELECT pg_promote()")
                await heartbeats.perform(heartbeat)
                await heartbeats.close()
                assert (await log.read(decided)).record.decision == COMMIT
                assert (await log.propose(Proposal(harness.draw(), COMMIT))).created

                await asyncio.to_thread(standby.stop)
                await asyncio.to_thread(primary.start)
                await wait_for_rejection(log._client, heartbeat, "former primary")
        finally:
            standby.stop()
            query(primary.start().url(), "ALTER SYSTEM RESET synchronous_standby_names")
            reload_configuration(primary.url())


async def test_crash_that_loses_unflushed_revisions_is_not_a_restore(primary):
    url = new_log(primary)
    schema = PostgresURL.parse(url).schema
    async with open_log_with_harness(url) as (log, harness):
        decided = harness.draw()
        await log.propose(Proposal(decided, COMMIT))
        heartbeats = log.connect_heartbeats()
        await heartbeats.open()
        ((walwriter,),) = query(
            primary.url(), "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'"
        )
        suspend_process(walwriter)
        try:
            for _ in range(40):
                last = await heartbeats.perform(KVTransaction(then=(Put(b"log/member/one", b""),)))
        finally:
            os.kill(walwriter, signal.SIGKILL)  # the server crashes
        await asyncio.to_thread(primary.stop, "immediate")
        await asyncio.to_thread(primary.start)
        ((revision,),) = query(primary.url(), f"SELECT last_value FROM {schema}.revision")
        assert revision < last.revision
        await heartbeats.perform(KVTransaction(then=(Put(b"log/member/one", b""),)))
        await heartbeats.close()
        assert (await log.read(decided)).record.decision == COMMIT


async def test_forgotten_decision_is_not_taken_for_a_lost_one(postgres_server):
    async with open_log_with_harness(new_log(postgres_server)) as (log, harness):
        decided = harness.draw()
        await log.propose(Proposal(decided, COMMIT))
        other = await harness.open()
        await other.raise_horizon(harness.draw())
        assert await other.forget(10) == 1
        assert (await log.read(decided)).record is None
