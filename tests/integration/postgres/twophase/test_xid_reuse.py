"""An xid is evidence only while it provably belongs to the transaction that is asked about."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress

import psycopg
import pytest

from syncpoint import ConfigurationError
from syncpoint.coordinator.model import FINISHED, BranchOutcomeKind, Verdict, VoteKind
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.participants.postgres.sql.statements import PostgresBranchToken
from syncpoint.postgres import DatabaseUnavailable, PostgreSQL
from tests.support.marks import long
from tests.support.participants.postgres.branches import (
    BALANCE,
    UPDATE,
    retry_until_completed,
    run_in_branch,
    vote_after,
)
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.proxy import Fault, Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import DATABASE, clean_database, gids, query
from tests.support.servers.replicas import BaseBackup, Standby
from tests.support.servers.signals import kill_backend
from tests.support.waiting import until, until_blocking

XID = "SELECT pg_current_xact_id()::text"
# Assigns an xid without writing WAL, so that a crash certainly loses it.
NO_WAL = "SELECT pg_current_xact_id()"
SLOW_END = "DECLARE slow CURSOR WITH HOLD FOR SELECT pg_sleep(600)"
SLEEPING = "SELECT pid, backend_xid::text FROM pg_stat_activity WHERE wait_event = 'PgSleep'"


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedServer]:
    with PrivateServer() as server:
        yield server


@asynccontextmanager
async def opened(server: EmbeddedServer, route: str) -> AsyncIterator[tuple[PostgreSQL, Proxy]]:
    """Open a participant; the proxy is next to the server, behind the pooler if there is one."""
    direct = clean_database(server.start())
    async with Proxy(server.port) as proxy:
        pooler = Pgbouncer([proxy.url(direct)], {"pool_mode": route, "server_login_retry": "0"})
        url = proxy.url(direct) if route == "direct" else pooler.start().urls[0]
        participant = PostgreSQL("accounts", url)
        try:
            await participant.open(binding())
            yield participant, proxy
        finally:
            await participant.close()
            pooler.close()


def commit_xids_through(server: EmbeddedServer, xid: int) -> None:
    while int(str(query(server.url(), XID)[0][0])) < xid:
        pass


async def crash_and_reuse_xid(server: EmbeddedServer, proxy: Proxy, crash: str) -> None:
    """Crash during the slow COMMIT, and commit its xid again before the participant can ask."""
    await until(lambda: query(server.url(), SLEEPING))
    ((pid, xid),) = query(server.url(), SLEEPING)
    proxy.black_hole()
    if crash == "backend":
        with psycopg.connect(server.url(), autocommit=True) as witness:
            await asyncio.to_thread(kill_backend, server, int(str(pid)))
            with pytest.raises(psycopg.OperationalError):
                witness.execute("SELECT pg_sleep(20)")
    else:
        server.stop("immediate")
        server.start()
    commit_xids_through(server, int(str(xid)))
    query(server.url(), "CHECKPOINT")
    assert query(server.url(), f"SELECT pg_xact_status('{xid}')") == [("committed",)]
    proxy.heal()


async def until_pooler_reconnects(participant: PostgreSQL) -> None:
    """Wait for a working server connection; the pooler may first hand out a broken one."""

    def responds() -> bool:
        with suppress(psycopg.OperationalError):
            return bool(query(participant._factory.dsn.conninfo, "SELECT 1"))
        return False

    await asyncio.to_thread(until_blocking, responds)


@pytest.mark.parametrize("route", ["direct", long("transaction")])
@pytest.mark.parametrize("crash", ["backend", "immediate"])
async def test_one_phase_outcome_is_unknown_when_xid_is_reused(
    server: EmbeddedServer, route: str, crash: str
) -> None:
    async with opened(server, route) as (participant, proxy):
        branch = await run_in_branch(participant, NO_WAL, SLOW_END)
        commit = asyncio.create_task(participant.commit_one_phase(branch))
        await crash_and_reuse_xid(server, proxy, crash)
        with pytest.raises(DatabaseUnavailable, match="may now belong to another transaction"):
            await commit


@pytest.mark.parametrize("route", ["direct", long("session"), "transaction"])
async def test_one_phase_resolves_cut_connection_after_earlier_restart(
    server: EmbeddedServer, route: str
) -> None:
    async with opened(server, route) as (participant, proxy):
        assert (await participant.commit_one_phase(await run_in_branch(participant)))[
            0
        ] is Verdict.COMMIT
        server.stop("immediate")
        server.start()
        proxy.cut()
        await retry_until_completed(participant.recover)
        for fault, verdict in (
            (Fault.LOSE_ANSWER, Verdict.COMMIT),
            (Fault.LOSE_REQUEST, Verdict.ABORT),
        ):
            branch = await run_in_branch(participant)
            proxy.on(b"COMMIT", fault)
            assert (await participant.commit_one_phase(branch))[0] is verdict
            assert proxy.fired[-1] is fault
    assert query(server.url(DATABASE), BALANCE) == [(98,)]


async def test_one_phase_abort_is_definite_when_xid_survives_crash(server: EmbeddedServer) -> None:
    async with opened(server, "direct") as (participant, _):
        branch = await run_in_branch(participant, UPDATE, SLOW_END)
        commit = asyncio.create_task(participant.commit_one_phase(branch))
        await until(lambda: query(server.url(), SLEEPING))
        query(server.url(), "CHECKPOINT")
        server.stop("immediate")
        server.start()
        assert (await commit)[0] is Verdict.ABORT


@pytest.mark.parametrize("route", ["direct", "transaction"])
async def test_phase_two_reports_restore_that_a_checkpoint_hides(
    server: EmbeddedServer, route: str
) -> None:
    async with opened(server, route) as (participant, proxy):
        with BaseBackup(server) as copy:
            branch, _ = await vote_after(participant, UPDATE)
            commit_xids_through(copy, PostgresBranchToken.decode(branch.token).xid8)
            query(copy.url(), "CHECKPOINT")
            proxy.lead_to(copy.port)
            outcome = await retry_until_completed(lambda: participant.commit(branch))
    assert (
        outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD and "from a backup" in outcome.evidence
    )


async def test_phase_two_trusts_prepared_xid_after_crash(server: EmbeddedServer) -> None:
    async with opened(server, "transaction") as (participant, _):
        branch, _ = await vote_after(participant, UPDATE)
        query(server.url(DATABASE), f"COMMIT PREPARED '{branch.xid}'")
        server.stop("immediate")
        server.start()
        assert await retry_until_completed(lambda: participant.commit(branch)) == FINISHED


async def test_pooler_switch_to_promoted_standby_is_recorded_in_vote(
    server: EmbeddedServer,
) -> None:
    async with opened(server, "transaction") as (participant, proxy):
        with Standby(server) as standby:
            query(standby.url(), "SELECT pg_promote()")
            # Last, so that the idle connection is still open at the switch.
            await participant.commit_one_phase(await run_in_branch(participant))
            proxy.lead_to(standby.port)
            await until_pooler_reconnects(participant)
            branch, _ = await vote_after(participant, UPDATE)
            assert PostgresBranchToken.decode(branch.token).timeline == 2
            query(standby.url(DATABASE), f"COMMIT PREPARED '{branch.xid}'")
            assert await participant.commit(branch) == FINISHED


async def test_pooler_switch_to_another_cluster_is_refused(
    server: EmbeddedServer, second_database: str, postgres_servers
) -> None:
    other = postgres_servers[1]
    query(server.start().url(), f"ALTER ROLE postgres PASSWORD '{other.password}'")
    server.password = other.password
    async with opened(server, "transaction") as (participant, proxy):
        await participant.commit_one_phase(await run_in_branch(participant))
        proxy.lead_to(other.port)
        await until_pooler_reconnects(participant)
        _, vote = await vote_after(participant, UPDATE)
        assert vote.kind is VoteKind.ABORTED and "a different PostgreSQL cluster" in vote.reason
        with pytest.raises(ConfigurationError, match="a different PostgreSQL cluster"):
            await participant.recover()
    assert gids(second_database) == []
