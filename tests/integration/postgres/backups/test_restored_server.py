"""A server replaced by an older copy of itself, which starts without archive recovery.

The copy has the timeline of the original and assigns the same xids again.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from syncpoint import Coordinator, HeuristicOutcome, TransactionError
from syncpoint.coordinator.engine.recovery import restore_detection, sweeps
from syncpoint.coordinator.model import BranchOutcomeKind, Xid
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import DATABASE, clean_database, gids, query
from tests.support.servers.replicas import BaseBackup, once_at_failpoint
from tests.support.waiting import until


@pytest.fixture
def server() -> Iterator[EmbeddedServer]:
    with PrivateServer() as server:
        yield server


class Copy(BaseBackup):
    """A backup that replaces its origin and catches up with its xid counter."""

    def replace_origin(self) -> None:
        last = consume_xid(self._origin)
        self._origin.kill()
        self.port = self._origin.port
        self.start()
        while consume_xid(self) <= last:
            pass


def consume_xid(server: EmbeddedServer) -> int:
    """Consume and return the next xid."""
    return int(str(query(server.url(), "SELECT pg_current_xact_id()::text")[0][0]))


async def test_commit_missing_from_restored_server_is_hazard(
    tmp_path: Path,
    server: EmbeddedServer,
    database: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(sweeps, "HOUSEKEEPING_SECONDS", 0.0)
    bank = DurableBank(tmp_path, clean_database(server), database)
    query(bank.urls[0], "UPDATE account SET balance = 1000")
    copy = Copy(server)
    try:
        async with bank.coordinator:
            await bank.transfer()
            server.kill()  # an ordinary crash loses nothing
            server.start()
            await bank.transfer()
            assert "older-copy" not in logged_events(caplog) and await bank.incidents() == []
            copy.take()
            finished = await bank.transfer()
            with (
                once_at_failpoint("commit:before", copy.replace_origin),
                pytest.raises(HeuristicOutcome, match="older copy of itself") as raised,
            ):
                await bank.transfer()
            ((branch, outcome),) = raised.value.endings
            assert branch.participant == "accounts"
            assert outcome.kind is BranchOutcomeKind.HEURISTIC_HAZARD
            await until(lambda: "older-copy" in logged_events(caplog))
            incidents = await bank.incidents()
            transactions = {xid.transaction for item in incidents if (xid := Xid.parse(item.gid))}
            assert transactions == {finished, branch.xid.transaction}
            assert {item.participant for item in incidents} == {"accounts"}
            for incident in incidents:
                await bank.coordinator._require_engine().log.acknowledge(incident.gid)
        assert bank.balances() == (940, 220) and gids(copy.url(DATABASE)) == []
        async with bank.coordinator as coordinator:  # it is reported only once
            assert (await coordinator.recover()).incidents == []
            await bank.transfer()
        assert logged_events(caplog).count("older-copy") == 1
    finally:
        copy.close()


async def test_sweep_that_detects_restore_returns_its_incidents(
    tmp_path: Path, server: EmbeddedServer, database: str
) -> None:
    """`syncpoint recover` takes its exit code from that sweep."""
    bank = DurableBank(tmp_path, clean_database(server), database)
    query(bank.urls[0], "UPDATE account SET balance = 1000")
    copy = Copy(server)
    try:
        copy.take()
        async with without_periodic_sweeps(bank) as coordinator:
            lost = await bank.transfer()
            await coordinator.recover()  # stores the server's history
        copy.replace_origin()
        async with without_periodic_sweeps(bank) as coordinator:
            (incident,) = (await coordinator.recover()).incidents
        assert incident.participant == "accounts" and str(lost) in incident.gid
    finally:
        copy.close()


async def test_recover_detects_restore_soon_after_another_sweep(
    tmp_path: Path, server: EmbeddedServer, database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeps, "HOUSEKEEPING_SECONDS", 3600.0)
    bank = DurableBank(tmp_path, clean_database(server), database)
    copy = Copy(server)
    try:
        copy.take()
        async with without_periodic_sweeps(bank) as coordinator:
            await coordinator.recover()
            lost = await bank.transfer()
            copy.replace_origin()
            while (result := await coordinator.recover()).unreachable:
                pass  # its connection ended with the server
        (incident,) = result.incidents
        assert str(lost) in incident.gid
    finally:
        copy.close()


async def test_lost_commit_is_reported_while_its_completion_is_being_written(
    tmp_path, server, database, monkeypatch
):
    bank = DurableBank(tmp_path, clean_database(server), database)
    copy = Copy(server)
    try:
        copy.take()
        async with without_periodic_sweeps(bank) as coordinator:
            await coordinator.recover()
            engine = coordinator._require_engine()
            finish, report = engine.log.finish, restore_detection._report_lost_commits
            is_writing, is_reporting = asyncio.Event(), asyncio.Event()

            async def finish_during_report(completions):
                is_writing.set()
                await is_reporting.wait()
                await finish(completions)

            async def announce_report(*args):
                is_reporting.set()
                await report(*args)

            monkeypatch.setattr(engine.log, "finish", finish_during_report)
            monkeypatch.setattr(restore_detection, "_report_lost_commits", announce_report)
            lost = await bank.transfer()
            await is_writing.wait()
            copy.replace_origin()
            await until(lambda: can_query(bank))
            await restore_detection.detect_restores(engine, ["accounts"])
            (incident,) = await bank.incidents()
            assert str(lost) in incident.gid
    finally:
        copy.close()


async def can_query(bank):
    """Return whether a transaction reaches `accounts`, whose pool may have dead connections."""
    with suppress(TransactionError, psycopg.OperationalError):
        async with bank.coordinator.transaction():
            await (await bank.accounts.connection()).execute("SELECT 1")
        return True
    return False


@asynccontextmanager
async def without_periodic_sweeps(bank: DurableBank) -> AsyncIterator[Coordinator]:
    await bank.coordinator.open(sweep=False)
    try:
        yield bank.coordinator
    finally:
        await bank.coordinator.close()


def logged_events(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [getattr(item, "what", "") for item in caplog.records]
