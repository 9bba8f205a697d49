"""A base backup taken while a branch was in doubt, and restored after the commit."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from syncpoint.coordinator.model import TransactionId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers.postgres import DATABASE, clean_database, gids, query
from tests.support.servers.replicas import BaseBackup, once_at_failpoint
from tests.support.waiting import until


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedServer]:
    with PrivateServer() as server:
        yield server


class Restored:
    """The bank before the loss, and the one whose `accounts` are those of the backup."""

    def __init__(self, before: DurableBank, after: DurableBank, transaction: TransactionId) -> None:
        self.before = before
        self.after = after
        self.transaction = transaction


@pytest.fixture
async def restored(
    tmp_path: Path, server: EmbeddedServer, database: str
) -> AsyncIterator[Restored]:
    """Commit a transfer, then restore `accounts` to a backup from before phase two."""
    bank = DurableBank(tmp_path, clean_database(server), database)
    backup = BaseBackup(server)
    try:
        async with bank.coordinator:
            with once_at_failpoint("commit:before", backup.take):
                transaction = await bank.transfer()
        assert bank.balances() == (70, 130) and bank.in_doubt() == []
        backup.start()
        after = DurableBank(tmp_path, backup.url(DATABASE), database)
        assert after.balances() == (100, 130)
        assert gids(after.urls[0]) == after.in_doubt() != []
        yield Restored(bank, after, transaction)
    finally:
        backup.close()


async def test_restored_branch_is_committed_while_record_exists(restored: Restored) -> None:
    bank = restored.after
    async with bank.coordinator as coordinator:

        async def clean_report() -> object:  # the background sweep may be handling the branch
            report = await coordinator.recover()
            return report if report.clean else None

        assert (await until(clean_report)).quarantined == 0
        assert await bank.incidents() == []
    assert bank.balances() == (70, 130) and bank.in_doubt() == []


@pytest.mark.usefixtures("no_periodic_sweeps")
async def test_restored_branch_below_horizon_is_quarantined(
    restored: Restored,
) -> None:
    async with restored.before.coordinator as coordinator:
        log = coordinator._require_engine().log
        await log.raise_horizon(id_floor(now_ms()))
        while await log.forget(1000):
            pass
        assert (await log.read(restored.transaction)).record is None
    bank = restored.after
    (gid,) = bank.in_doubt()
    async with bank.coordinator as coordinator:
        report = await coordinator.recover()
        assert len(report.incidents) == 1
        (incident,) = await bank.incidents()
        assert (incident.gid, incident.participant, incident.kind) == (gid, "accounts", None)
        assert "a restored backup" in incident.evidence
        for _ in range(3):
            assert len((await coordinator.recover()).incidents) == 1
    assert bank.in_doubt() == [gid] and bank.balances() == (100, 130)
    query(bank.urls[0], f"COMMIT PREPARED '{gid}'")  # an operator has compared both sides
    assert bank.balances() == (70, 130)
