"""A lossless PostgreSQL log across restores and promotions, used by a least-privilege role."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.incidents import pending_promotions
from syncpoint.coordinator.model import ABORT
from syncpoint.coordinator.stores.postgresql.sql import create_tables_sql
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from tests.integration.postgres.logs import (
    COMMIT,
    cancel_replication_wait,
    open_log_with_harness,
    replace_server,
)
from tests.support.coordinator.rollbacks import assert_fenced
from tests.support.marks import long
from tests.support.participants.postgres.branches import missing_standby
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_log, query
from tests.support.servers.replicas import BaseBackup, Standby
from tests.support.waiting import until

RECOVERY_TARGET = "recovery_target = 'immediate'\nrecovery_target_action = promote"


@pytest.fixture
def server():
    with PrivateServer() as server:
        yield server


def restricted_log(server, *revoked):
    """Return the URL of a log whose role has only the grants of `log create --sql`."""
    url = new_log(server)
    parsed = PostgresURL.parse(url)
    query(parsed.conninfo, "CREATE ROLE restricted LOGIN PASSWORD 'restricted'")
    query(parsed.conninfo, create_tables_sql(parsed.schema, "restricted"))
    for privilege in revoked:
        query(parsed.conninfo, f"REVOKE ALL ON {privilege} FROM PUBLIC")
    return f"{url}&failover=lossless&user=restricted&password=restricted"


async def restore(server, backup, target):
    """Replace `server` with an archive recovery of `backup`."""
    (backup._data / "recovery.signal").touch()
    with (backup._data / "postgresql.auto.conf").open("a") as settings:
        settings.write(f"restore_command = 'false'\n{target}\n")
    await asyncio.to_thread(replace_server, server, backup)
    await until(lambda: query(backup.url(), "SELECT pg_is_in_recovery()") == [(False,)])


@pytest.mark.parametrize(
    "target", [pytest.param(RECOVERY_TARGET, id="target"), long("", id="end of archive")]
)
async def test_running_process_rejects_restore_that_has_all_its_own_writes(server, target):
    """It must not abort a transaction that another process committed after the backup."""
    url = restricted_log(server, "pg_settings")
    with closing(BaseBackup(server)) as backup:
        async with open_log_with_harness(url) as (bystander, harness):
            await asyncio.to_thread(backup.take)
            lost = harness.draw()
            async with open_log_with_harness(url) as (writer, _):
                await writer.propose(Proposal(lost, COMMIT))
            await restore(server, backup, target)
            with pytest.raises(LogUnavailable, match=r"restored.*is recorded in the log"):
                await bystander.propose(Proposal(lost, ABORT))
            await assert_fenced(harness, lost)


async def test_running_process_survives_two_promotions_with_revoked_functions(server):
    url = restricted_log(server, "pg_settings", "FUNCTION pg_last_wal_receive_lsn")
    async with open_log_with_harness(url) as (log, harness):
        with closing(Standby(server)) as first, closing(Standby(first)) as second:
            for primary, standby in (server, first), (first, second):
                decided = harness.draw()
                await log.propose(Proposal(decided, COMMIT))
                await asyncio.to_thread(standby.take)
                await asyncio.to_thread(replace_server, primary, standby)
                query(standby.url(), "SELECT pg_promote()")
                assert (await log.read(decided)).record.decision == COMMIT
                assert not await log.incidents()
            assert len(pending_promotions(await log.read_metadata())) == 2


async def test_reads_wait_for_standby_without_pg_logical_emit_message(server):
    admin = server.url()
    url = restricted_log(server) + "&application_name=finder"
    functions = "SELECT oid::regprocedure::text FROM pg_proc WHERE proname ~ '^pg_logical_emit'"
    database = PostgresURL.parse(url.partition("&failover")[0]).conninfo
    for (function,) in query(database, functions):
        query(database, f"REVOKE ALL ON FUNCTION {function} FROM PUBLIC")
    async with open_log_with_harness(url) as (log, harness):
        decided = harness.draw()
        await log.propose(Proposal(decided, COMMIT))
        async with missing_standby(admin):
            reading = asyncio.create_task(log.read(decided))
            for _ in range(2):
                await cancel_replication_wait(admin, "finder", reading)
        assert (await reading).record.decision == COMMIT


async def test_restarts_after_acknowledged_restore_raise_no_further_incident(server):
    """The recovery target stays in the configuration, and a session pooler hides the restarts."""
    schema = PostgresURL.parse(new_log(server)).schema
    settings = {"pool_mode": "session", "server_login_retry": "0"}
    with closing(BaseBackup(server)) as backup, Pgbouncer([server.url()], settings) as pooler:
        url = f"{pooler.urls[0]}?schema={schema}&failover=lossless"
        async with open_log_with_harness(url):
            await asyncio.to_thread(backup.take)
        await restore(server, backup, RECOVERY_TARGET)
        async with open_log_with_harness(url) as (log, harness):
            (incident,) = await log.incidents()
            assert await log.acknowledge(incident.gid)
            for mode in ("fast", "immediate"):
                decided = harness.draw()
                assert (await log.propose(Proposal(decided, COMMIT))).created
                await asyncio.to_thread(backup.stop, mode)
                await asyncio.to_thread(backup.start)
                assert (await log.read(decided)).record.decision == COMMIT
                assert not await log.incidents()
