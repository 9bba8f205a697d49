"""An unreadable record parks only its own transaction; a damaged file is reported with the fix.

Each check runs with each kind of damage, and must detect the bugs planted for it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import apsw
import pytest

from syncpoint import Coordinator, Settings, TransactionAborted
from syncpoint._operations.admin.collect import take_snapshot
from syncpoint._operations.admin.transaction_views import TransactionViewState, iter_all_views
from syncpoint.coordinator.engine.recovery import sweeps
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import (
    CompletionRecord,
    DecisionRecord,
    Proposal,
    RecordUnreadable,
    UndecodableRecord,
)
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    Decision,
    TransactionId,
    Verdict,
    Xid,
)
from syncpoint.participants.memory import Memory, MemoryStore
from tests.integration.conformance.log_suite import (
    KEY,
    MEMBER,
    OTHER_KEY,
    LogHarness,
    assert_recorded,
    purge,
)
from tests.integration.sqlite.log_files import create_log, edit, id_above_all, query_file, with_log
from tests.integration.sqlite.planted_damage_bugs import BUGS, Bug
from tests.support.waiting import PATIENCE

COMMITS, ABORTS = 3, 3

DAMAGES = {
    "one changed bit": "decision = changed(decision, 30)",
    "one changed bit of its verdict": "decision = changed(decision, 4)",
    "cut off": "decision = substr(decision, 1, 8)",
    "nothing left": "decision = x''",
    "zeroes": "decision = zeroblob(length(decision))",
    "the bytes of another record": "decision = (SELECT decision FROM record ORDER BY id LIMIT 1)",
    "open branches of another": "unmarked = x'00112233445566778899aabbccddeeff'",
    "half an open branch": "unmarked = x'00112233'",
    "an answer that it cannot have": "answer = 'commit'",
    "an answer that is no text": "answer = CAST(x'e36f' AS TEXT)",
    "text instead of bytes": "decision = CAST(decision || x'96' AS TEXT)",
    "text instead of open branches": "unmarked = CAST(x'96' AS TEXT)",
}


class IntactLog(NamedTuple):
    """A log with commits and aborts, as bytes."""

    ids: list[TransactionId]
    content: bytes


@pytest.fixture(scope="module")
def intact(tmp_path_factory: pytest.TempPathFactory) -> IntactLog:
    path = tmp_path_factory.mktemp("sound") / "log.db"
    ids = create_log(path, COMMITS, ABORTS)
    return IntactLog(ids, path.read_bytes())


class DamagedLog:
    """A log with a commit and an abort that cannot be read, among others that can."""

    def __init__(self, path: Path, sound: IntactLog, damage: str) -> None:
        self.path, self.ids = path, sound.ids
        path.write_bytes(sound.content)
        self.commit, self.abort = self.ids[1], self.ids[COMMITS]
        self.bad = {self.commit, self.abort}
        connection = apsw.Connection(str(path))
        connection.create_scalar_function("changed", flip_bit)
        for transaction in self.bad:
            connection.execute(f"UPDATE record SET {damage} WHERE id = ?", (packed(transaction),))
        connection.close()
        self.bytes = self.stored()

    def stored(self) -> list[object]:
        return [
            query_file(
                self.path,
                f"SELECT hex(decision) FROM record WHERE id = x'{packed(transaction).hex()}'",
            )
            for transaction in sorted(self.bad)
        ]


def packed(transaction: TransactionId) -> bytes:
    return bytes.fromhex(transaction.replace("-", ""))


def flip_bit(data: bytes, index: int) -> bytes:
    index %= len(data)
    return data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :]


Check = Callable[[DamagedLog, LogHarness, SQLiteLog], Awaitable[None]]
CHECKS: dict[str, Check] = {}


def check(function: Check) -> Check:
    CHECKS[function.__name__] = function
    return function


@check
async def unreadable_record_is_never_decided_again(
    damaged: DamagedLog, harness: LogHarness, log: SQLiteLog
) -> None:
    for horizon in (None, await id_above_all(log)):
        if horizon is not None:
            await log.raise_horizon(horizon)
        for transaction in damaged.bad:
            commit = harness.commit(transaction, "orders")
            for proposal in (
                Proposal(transaction, ABORT),
                Proposal(transaction, commit),
                Proposal(transaction, commit, (OTHER_KEY,)),
                Proposal(transaction, commit, (KEY,)),
            ):
                with pytest.raises(RecordUnreadable, match=transaction):
                    await log.propose(proposal)
    assert (await log.read_key(OTHER_KEY)).holder is None
    for transaction in set(damaged.ids) - damaged.bad:
        assert not assert_recorded(await log.propose(Proposal(transaction, ABORT))).created


@check
async def unreadable_record_is_an_error_and_not_absent(
    damaged: DamagedLog, harness: LogHarness, log: SQLiteLog
) -> None:
    for transaction in damaged.ids:
        if transaction in damaged.bad:
            with pytest.raises(RecordUnreadable, match=transaction):
                await log.read(transaction)
        else:
            assert (await log.read(transaction)).record is not None


@check
async def scans_include_unreadable_record(
    damaged: DamagedLog, harness: LogHarness, log: SQLiteLog
) -> None:
    page = await log.scan(None, 100, unfinished_only=False)
    assert [record.transaction for record in page.records] == damaged.ids
    unreadable = [record for record in page.records if isinstance(record, UndecodableRecord)]
    assert {record.transaction for record in unreadable} == damaged.bad
    assert all(record.transaction in record.reason for record in unreadable)
    unfinished = (await log.scan(None, 100)).records
    assert [record.transaction for record in unfinished] == damaged.ids[:COMMITS]


@check
async def purge_skips_unreadable_record(
    damaged: DamagedLog, harness: LogHarness, log: SQLiteLog
) -> None:
    records = (await log.scan(None, 100)).records
    marks = [
        CompletionRecord(record.transaction, branch.id)
        for record in records
        if isinstance(record, DecisionRecord)
        for branch in record.decision.branches
    ]
    await log.finish(marks)
    horizon = await id_above_all(log)
    assert await log.raise_horizon(horizon) == horizon, "it holds up no horizon"
    readable = len(damaged.ids) - len(damaged.bad)
    forgotten = [await purge(log, 1, keys_before_ms=1 << 46) for _ in range(readable + 1)]
    assert sum(forgotten) == readable, "the damaged abort is among the oldest"
    page = await log.scan(None, 100)
    assert {record.transaction for record in page.records} == damaged.bad, "it is shown from now on"
    await log.register("billing", "system 9", 1)


@pytest.mark.parametrize("damage", list(DAMAGES))
def test_unreadable_record_is_isolated(tmp_path: Path, intact: IntactLog, damage: str) -> None:
    for name, function in CHECKS.items():
        damaged = DamagedLog(tmp_path / f"{name}.db", intact, DAMAGES[damage])
        with_log(damaged.path, lambda harness, log: function(damaged, harness, log))  # noqa: B023
        assert damaged.stored() == damaged.bytes, "nothing was written over it"


@pytest.mark.parametrize("bug", list(BUGS))
def test_damage_checks_detect_planted_bug(
    tmp_path: Path, intact: IntactLog, bug: Bug, monkeypatch: pytest.MonkeyPatch
) -> None:
    wrong = {"accepts_foreign_marks": "open branches of another"}
    damage = DAMAGES[wrong.get(bug.__name__, "one changed bit")]
    damaged = DamagedLog(tmp_path / "log.db", intact, damage)
    function = CHECKS[BUGS[bug]]
    bug(monkeypatch)
    with pytest.raises((AssertionError, LogUnavailable, pytest.fail.Exception)):
        with_log(damaged.path, lambda harness, log: function(damaged, harness, log))


class Leftovers:
    """Prepared branches of a dead service: decided commits, and one that outlived its abort."""

    def __init__(self, path: Path, retention: float) -> None:
        self.path = path
        self.retention = retention
        self.store = MemoryStore()
        self.ids: list[TransactionId] = []

    def coordinator(self) -> Coordinator:
        return Coordinator(
            f"sqlite:///{self.path}",
            cluster="shop",
            participants=[Memory("orders", self.store)],
            # timing: these allow a short retention, and no transaction has to finish
            settings=Settings(timeout=0.01, max_timeout=0.01, retention=self.retention),
        )

    async def leave(self) -> None:
        coordinator = self.coordinator()
        await coordinator.open(sweep=False)
        engine = coordinator._require_engine()
        for number in range(4):
            transaction = engine.ids.generate()
            xid = Xid(engine.identity.id, MEMBER, transaction, BranchId(f"{number:016x}"))
            self.store.prepared[xid.branch] = (xid, {f"order {number}": number})
            commit = Decision(Verdict.COMMIT, (Branch(xid, "orders", b"\x01"),))
            await engine.log.propose(Proposal(transaction, ABORT if number == 3 else commit))
            self.ids.append(transaction)
        await coordinator.close()

    def damage(self, *which: int) -> set[TransactionId]:
        bad = {self.ids[number] for number in which}
        for transaction in bad:
            where = f"id = x'{packed(transaction).hex()}'"
            edit(self.path, f"UPDATE record SET decision = x'01ff' WHERE {where}")
        return bad


async def test_recovery_and_list_continue_past_unreadable_records(tmp_path: Path) -> None:
    leftovers = Leftovers(tmp_path / "log.db", retention=900.0)  # no record is purged
    await leftovers.leave()
    bad = leftovers.damage(1, 3)
    coordinator = leftovers.coordinator()
    await coordinator.open(sweep=False)
    try:
        for _ in range(2):
            report = await coordinator.recover()
            assert report.unreadable.keys() == bad and not report.clean
        assert leftovers.store.committed == {"order 0": 0, "order 2": 2}
        still = {xid.transaction for xid, _ in leftovers.store.prepared.values()}
        assert still == bad, "their decisions are unknown"
        for transaction in bad:
            for call in (coordinator.status(transaction), coordinator.abort(transaction)):
                with pytest.raises(LogUnavailable, match=transaction):
                    await call
        with suppress(TransactionAborted):
            # timing: only starting it matters, and it may time out
            async with coordinator.transaction(timeout=0.01):
                pass
    finally:
        await coordinator.close()
    coordinator = leftovers.coordinator()
    async with coordinator:
        snapshot = await take_snapshot(coordinator, include_finished=True)
        views = iter_all_views(coordinator._require_engine().log, snapshot, backwards=False)
        states = {view.transaction: (view.state, view.phase) async for view in views}
    assert {states[transaction] for transaction in bad} == {
        (TransactionViewState.NEEDS_PERSON, "unreadable")
    }
    assert {states[transaction][0] for transaction in set(leftovers.ids) - bad} == {
        TransactionViewState.FINISHED
    }


def test_damaged_file_error_names_restore_command(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    create_log(path)
    sound = path.read_bytes()
    for broken in (
        b"\xff" * 100 + sound[100:],  # no header
        sound[:4096] + b"\xff" * 4096 + sound[8192:],  # a page of nonsense
        sound[:-4096],  # cut off
    ):
        path.write_bytes(broken)
        with pytest.raises(ConfigurationError) as caught:
            with_log(path, lambda harness, log: log.open())
        message = str(caught.value)
        assert str(path) in message and "syncpoint log restore FILE --force" in message
        assert "\n" not in message and path.read_bytes() == broken
    path.write_bytes(sound)
    edit(path, "UPDATE log SET horizon = x'00'")
    with pytest.raises(ConfigurationError, match=r"horizon cannot be read.*log restore"):
        with_log(path, lambda harness, log: log.open())


def test_file_damaged_while_open_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "log.db"
    create_log(path, commits=300)

    async def use(harness: LogHarness, log: SQLiteLog) -> None:
        edit(path, "DELETE FROM incident")  # so that no page is kept in memory any more
        with path.open("r+b") as opened:
            opened.seek(4096)
            while opened.tell() < path.stat().st_size:
                opened.write(b"\xff" * 4096)
        for _ in range(2):
            with pytest.raises(LogUnavailable) as caught:
                await log.scan(None, 1_000)
            message = str(caught.value)
            assert (
                str(path) in message and "restart this process" in message and "\n" not in message
            )
            assert "syncpoint log restore FILE" in message
        with pytest.raises(LogUnavailable, match="restart this process"):
            await log.propose(Proposal(harness.draw(), ABORT))

    with_log(path, use)
    with pytest.raises(ConfigurationError, match="restart this process"):
        with_log(path, lambda harness, log: log.open())


async def test_horizon_advances_past_unreadable_record(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record is kept below the horizon, so the transaction cannot be decided again."""
    leftovers = Leftovers(tmp_path / "log.db", retention=0.05)
    await leftovers.leave()
    monkeypatch.setattr(sweeps, "HOUSEKEEPING_SECONDS", 0.0)
    bad = leftovers.damage(1, 3)
    coordinator = leftovers.coordinator()
    await coordinator.open(sweep=False)
    try:
        log = coordinator._require_engine().log
        remaining = set(leftovers.ids)
        async with asyncio.timeout(PATIENCE):
            while remaining != bad:
                coordinator._require_engine().ids.generate()
                await coordinator.recover()
                page = await log.scan(None, 10, unfinished_only=False)
                remaining = {record.transaction for record in page.records}
        assert (await log.read(leftovers.ids[0])).horizon > min(bad)
        assert {xid.transaction for xid, _ in leftovers.store.prepared.values()} == bad
        assert await log.incidents() == (), "it is parked and not quarantined"
    finally:
        await coordinator.close()
