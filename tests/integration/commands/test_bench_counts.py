"""The benchmark's log counters and prefilled log, checked against real SQLite behaviour."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import apsw
import pytest
from uuid_utils import uuid7

from syncpoint import Coordinator
from syncpoint._bench.log.prefill import CHUNKS, CommitFactory, prefill_log
from syncpoint._bench.workload import LogUsage, LogUsageCounter
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.log.base import (
    PAGE_SIZE,
    CompletionRecord,
    KeyAttempt,
    Proposal,
    scan_all_records,
)
from syncpoint.coordinator.log.incidents import timeline_key
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import Claim, MemberId, TransactionId, id_floor, id_time_ms

BASE = apsw.vfs_names()[0]


class CountingFile(apsw.VFSFile):
    synced = 0

    def xSync(self, flags: int) -> None:
        CountingFile.synced += 1
        super().xSync(flags)


class CountingVFS(apsw.VFS):
    """A wrapper of SQLite's default VFS that counts every fsync."""

    def __init__(self) -> None:
        super().__init__("counting", BASE, makedefault=True)

    def xOpen(self, name: apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        return CountingFile(BASE, name, flags)


@pytest.fixture
def real_fsyncs() -> Iterator[None]:
    """Count the fsyncs of every database opened in the test."""
    files = CountingVFS()
    CountingFile.synced = 0
    yield
    files.unregister()


def new_transaction_id() -> TransactionId:
    return TransactionId(str(uuid7()))


async def test_fsync_count_matches_sqlite(tmp_path: Path, real_fsyncs: None) -> None:
    log = SQLiteLog(tmp_path / "log.db")
    commits = CommitFactory((await log.open()).id)
    counter = LogUsageCounter(log)
    before, synced = counter.usage(), CountingFile.synced
    page = bytes(150_000)
    for number in range(1, 61):
        # Large attachments force several WAL checkpoints, and proposals share writes.
        ids = [new_transaction_id() for _ in range(1 + number % 8)]
        proposals = [
            Proposal(transaction, commits.create_decision(transaction), attachment=page)
            for transaction in ids
        ]
        await asyncio.gather(*(log.propose(proposal) for proposal in proposals))
    used, synced = counter.usage().since(before), CountingFile.synced - synced
    await log.close()
    assert used.checkpoints >= 6, "not enough was written for this test to show anything"
    assert used.decisions > 2 * used.writes
    assert abs(used.fsyncs - synced) <= 3  # a checkpoint may overlap the end


async def test_lazy_writes_are_counted_separately(tmp_path: Path) -> None:
    log = SQLiteLog(tmp_path / "log.db")
    commits = CommitFactory((await log.open()).id)
    await log.propose(Proposal(first := new_transaction_id(), commits.create_decision(first)))
    counter = LogUsageCounter(log)
    before = counter.usage()
    for _ in range(3):
        transaction = new_transaction_id()
        decision = commits.create_decision(transaction)
        await log.propose(Proposal(transaction, decision))
        await log.finish([CompletionRecord(transaction, branch.id) for branch in decision.branches])
    usage = counter.usage().since(before)
    assert usage == LogUsage(decisions=3, writes=6, lazy_calls=3, lazy_ended=3, checkpoints=0)
    assert (usage.decision_writes, usage.fsyncs) == (3, 6)
    # A second write that the transaction waits for must not count as lazy.
    attempt = KeyAttempt(new_transaction_id(), 1000, MemberId("a" * 16))
    await log.name_attempt(Claim("key", "order"), attempt, None)
    assert counter.usage().since(before).decision_writes == 4
    await log.close()


async def test_housekeeping_metadata_is_not_a_decision_write(tmp_path: Path) -> None:
    log = SQLiteLog(tmp_path / "log.db")
    await log.open()
    counter = LogUsageCounter(log)
    before = counter.usage()
    await log.set_metadata("accounts", "history")
    await log.exchange(timeline_key("accounts"), "1", None)
    assert counter.usage().since(before).decision_writes == 0
    await log.exchange("events/0", "branch", None)
    assert counter.usage().since(before).decision_writes == 1
    await log.close()


def test_shared_writes_count_once() -> None:
    crowded = LogUsage(decisions=640, writes=20, lazy_calls=1, lazy_ended=1, checkpoints=1)
    assert crowded.decision_writes == 20
    assert crowded.fsyncs == 23


def test_lazy_write_overlapping_interval_is_not_a_decision_write() -> None:
    # One was in progress at the start and one at the end; both wrote in between.
    begin = LogUsage(decisions=10, writes=12, lazy_calls=3, lazy_ended=2, checkpoints=0)
    end = LogUsage(decisions=20, writes=24, lazy_calls=4, lazy_ended=3, checkpoints=0)
    assert end.since(begin).decision_writes == 10


def rows(path: Path) -> list[tuple[object, ...]]:
    connection = apsw.Connection(str(path), flags=apsw.SQLITE_OPEN_READONLY)
    try:
        return list(connection.execute("SELECT * FROM record ORDER BY id"))
    finally:
        connection.close()


async def test_prefilled_log_matches_real_log(tmp_path: Path) -> None:
    prefilled, real = tmp_path / "made.db", tmp_path / "real.db"
    assert list(await asyncio.to_thread(lambda: list(prefill_log(prefilled, 50))))[-1] == 50
    before = rows(prefilled)
    log = SQLiteLog(prefilled)
    identity = await log.open()
    records = [stored async for stored in scan_all_records(log, unfinished_only=False)]
    unfinished = [stored async for stored in scan_all_records(log)]
    await log.close()
    assert len(records) == 50 and unfinished == []
    ages = [identity.created_ms - id_time_ms(stored.transaction) for stored in records]
    assert all(younger <= older for older, younger in pairwise(ages)) and max(ages) <= 0
    # Propose and finish the same decisions in a second log with the same identity.
    log = SQLiteLog(real)
    await log.open()
    await log.close()
    _copy_log_identity(real, str(identity.id), identity.created_ms)
    log = SQLiteLog(real)
    await log.open()
    for record in records:
        await log.propose(Proposal(record.transaction, record.decision))
        marks = [
            CompletionRecord(record.transaction, branch.id) for branch in record.decision.branches
        ]
        await log.finish(marks)
    await log.close()
    assert rows(real) == before


def _copy_log_identity(path: Path, log: str, created_ms: int) -> None:
    connection = apsw.Connection(str(path))
    horizon = bytes.fromhex(id_floor(created_ms).replace("-", ""))
    connection.execute(
        "UPDATE log SET id = ?, created_ms = ?, horizon = ?", (log, created_ms, horizon)
    )
    connection.close()


@pytest.mark.parametrize(("retention", "forgotten"), [(900.0, PAGE_SIZE + CHUNKS), (86_400.0, 0)])
async def test_sweep_purges_prefilled_records_older_than_retention(
    retention: float, forgotten: int, tmp_path: Path
) -> None:
    path = tmp_path / "log.db"
    count = PAGE_SIZE + CHUNKS
    await asyncio.to_thread(lambda: list(prefill_log(path, count)))
    settings = Settings(retention=retention)
    coordinator = Coordinator(f"sqlite:///{path}", cluster="old", settings=settings)
    await coordinator.open(sweep=False)
    # Generate an id as a transaction would: the horizon stays below the newest id.
    coordinator._require_engine().ids.generate()
    await coordinator.recover()
    await coordinator.close()
    assert len(rows(path)) == count - forgotten
