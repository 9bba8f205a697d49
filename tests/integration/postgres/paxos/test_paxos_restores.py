"""One member of a Paxos log is replaced by an older copy that looks intact, or comes back empty."""

from __future__ import annotations

import asyncio
import secrets
import subprocess
from contextlib import ExitStack

import pytest

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import BelowHorizon, Proposal
from syncpoint.coordinator.model import Decision, Verdict
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.stores.paxos.acceptor import Acceptor
from syncpoint.coordinator.stores.paxos.messages import Append, ConfirmBallot, GetState, Promise
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from tests.integration.postgres.logs import get_schema, open_log_with_harness
from tests.support.marks import long
from tests.support.servers.paxos import new_log
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query

COMMIT, ABORT = Decision(Verdict.COMMIT), Decision(Verdict.ABORT)
TABLES = ("acceptor", "entry", "peer")


class Cluster:
    """A log in a database of its own on each server, so that the database can be copied."""

    def __init__(self, servers):
        self.servers = servers
        self.database = f"paxos_{secrets.token_hex(4)}"
        for server in servers:
            server.create_database(self.database)
        self.url = new_log(servers).replace("/postgres?", f"/{self.database}?")
        self.schema = get_schema(self.url)

    def query(self, server, text):
        return query(server.url(self.database), text)

    def member(self, *, is_primary):
        """Return the primary of the latest ballot, or another member."""
        text = f"SELECT ballot, is_primary FROM {self.schema}.acceptor"
        ordered = sorted(self.servers, key=lambda server: self.query(server, text))
        return ordered[-1 if is_primary else 0]

    async def commit(self):
        async with open_log_with_harness(self.url) as (log, harness):
            transaction = harness.draw()
            await log.propose(Proposal(transaction, COMMIT))
        return transaction

    async def check(self):
        result = await open_log(self.url)[0].check(Settings())
        return [finding for finding in result.findings if "members" in str(finding)]


@pytest.fixture
async def cluster(paxos):
    cluster = Cluster(paxos)
    await cluster.commit()
    yield cluster
    for server in paxos:
        server.start()
        for name in (cluster.database, f"{cluster.database}_copy"):
            query(server.url(), f"DROP DATABASE IF EXISTS {name} WITH (FORCE)")


def cold_backup(cluster, server):
    backup = server._directory / "cold"
    server.stop()
    subprocess.run(["cp", "-a", server._data, backup], check=True)
    server.start()

    def restore():
        server.stop()
        subprocess.run(["rm", "-r", server._data], check=True)
        backup.rename(server._data)
        server.start()

    return restore


def template_copy(cluster, server):
    name = cluster.database
    query(server.url(), f"CREATE DATABASE {name}_copy TEMPLATE {name}")

    def restore():
        query(server.url(), f"DROP DATABASE {name} WITH (FORCE)")
        query(server.url(), f"ALTER DATABASE {name}_copy RENAME TO {name}")

    return restore


def undetectable_copy(cluster, server):
    """Put the rows back in place: like a snapshot of memory, this leaves the vote valid."""
    tables = [f"{cluster.schema}.{table}" for table in TABLES]
    cluster.query(server, "; ".join(f"CREATE TABLE {t}_copy AS TABLE {t}" for t in tables))
    script = "; ".join(f"DELETE FROM {t}; INSERT INTO {t} TABLE {t}_copy" for t in tables)
    return lambda: cluster.query(server, script)


@pytest.mark.parametrize("take_copy", [long(cold_backup), long(template_copy), undetectable_copy])
async def test_older_copy_of_primary_changes_no_decision(cluster, take_copy):
    restore = await asyncio.to_thread(take_copy, cluster, cluster.member(is_primary=True))
    transaction = await cluster.commit()
    await asyncio.to_thread(restore)
    async with open_log_with_harness(cluster.url) as (log, _):
        result = await log.propose(Proposal(transaction, ABORT))
    assert result.record.decision == COMMIT


async def test_undetectable_copy_under_running_process_changes_no_decision(cluster, caplog):
    async with open_log_with_harness(cluster.url) as (log, harness):
        restore = undetectable_copy(cluster, cluster.member(is_primary=True))
        transaction = harness.draw()
        await log.propose(Proposal(transaction, COMMIT))
        restore()
        result = await log.propose(Proposal(transaction, ABORT))
    assert result.record.decision == COMMIT
    assert "was replaced by an older copy" in caplog.text


async def test_check_reports_and_repairs_stale_member(cluster):
    stale = cluster.member(is_primary=True)
    restore = undetectable_copy(cluster, stale)
    await cluster.commit()
    restore()
    count, note = await cluster.check()
    assert stale.address in note.message and "older copy" in note.message
    assert "3 of 3" in count.message
    last = f"SELECT ballot, last FROM {cluster.schema}.acceptor"
    assert len({str(cluster.query(server, last)) for server in cluster.servers}) == 1


async def test_empty_member_is_reported_with_the_command_that_repairs_it(cluster, caplog):
    transaction = await cluster.commit()
    empty = cluster.member(is_primary=True)
    cluster.query(empty, f"DROP SCHEMA {cluster.schema} CASCADE")
    await cluster.commit()
    (warning,) = [record.getMessage() for record in caplog.records if "is empty" in record.message]
    assert empty.address in warning and "`syncpoint log create`" in warning
    count, note = await cluster.check()
    assert "2 of 3" in count.message
    assert empty.address in note.message and "`syncpoint log create`" in note.fix

    await open_log(cluster.url)[0].create()
    (count,) = await cluster.check()
    assert count.level is Level.OK
    async with open_log_with_harness(cluster.url) as (log, _):
        assert (await log.read(transaction)).record.decision == COMMIT


async def test_copy_behind_pooler_refuses_requests_of_open_session(cluster):
    primary, name = cluster.member(is_primary=True), cluster.database
    restore = template_copy(cluster, primary)
    with ExitStack() as stack:
        pooler = stack.enter_context(Pgbouncer([primary.url(name)], {"pool_mode": "transaction"}))
        url = cluster.url.replace(primary.address, pooler[0].address).replace(f"/{name}?", "/d0?")
        member = Acceptor(PaxosURL.parse(url).databases[cluster.servers.index(primary)])
        stack.callback(member.close)
        ballot = (await member.execute(GetState())).ballot
        assert await member.execute(Append(ballot, 0, ())) is not None
        sessions = member._reading._session, member._writing._session
        restore()
        for request in (ConfirmBallot(ballot), Append(ballot, 0, ()), Promise(ballot + 1)):
            assert await member.execute(request) is None
            assert member.failure is None
        assert (member._reading._session, member._writing._session) == sessions


async def test_restore_of_all_members_seen_by_one_process_is_remembered(cluster):
    async with open_log_with_harness(cluster.url) as (log, harness):
        restores = [undetectable_copy(cluster, server) for server in cluster.servers]
        transaction = harness.draw()
        await log.propose(Proposal(transaction, COMMIT))
        await log._client._wait_for_requests()  # or the slowest member gets it after its restore
        for restore in restores:
            restore()
        with pytest.raises((ConfigurationError, LogUnavailable), match="syncpoint log restored"):
            await log.propose(Proposal(transaction, ABORT))
    with pytest.raises(ConfigurationError, match="syncpoint log restored"):
        await open_log(cluster.url)[0].open()
    await open_log(cluster.url)[0].mark_restored()
    async with open_log_with_harness(cluster.url) as (log, _):
        assert isinstance(await log.propose(Proposal(transaction, ABORT)), BelowHorizon)


@pytest.mark.long
@pytest.mark.parametrize("take_copy", [cold_backup, long(template_copy)])
async def test_older_copy_of_follower_changes_no_decision_when_all_restart(cluster, take_copy):
    restore = await asyncio.to_thread(take_copy, cluster, cluster.member(is_primary=False))
    transaction = await cluster.commit()
    await asyncio.to_thread(restore)
    for server in cluster.servers:
        await asyncio.to_thread(restart, server)
    async with open_log_with_harness(cluster.url) as (log, _):
        result = await log.propose(Proposal(transaction, ABORT))
    assert result.record.decision == COMMIT


async def test_rolling_restart_reports_no_older_copy(cluster, caplog):
    async with open_log_with_harness(cluster.url) as (log, harness):
        for server in cluster.servers:
            await asyncio.to_thread(restart, server)
            assert (await log.propose(Proposal(harness.draw(), COMMIT))).record.decision == COMMIT
        assert not await log.incidents()
    (count,) = await cluster.check()
    assert "3 of 3" in count.message and "older copy" not in caplog.text


def restart(server):
    server.stop()
    server.start()
