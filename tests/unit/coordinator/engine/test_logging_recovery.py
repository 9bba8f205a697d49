"""Logging of idempotency keys and of recovery."""

from __future__ import annotations

import asyncio
import logging

import pytest

from syncpoint import AlreadyDecided
from syncpoint.coordinator.engine.recovery.sweeps import RecoveryLoop
from syncpoint.coordinator.log.base import (
    KeyAttempt,
    LogIdentity,
    Proposal,
    ReadResult,
    RecordUnreadable,
)
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    Claim,
    LogId,
    MemberId,
    TransactionId,
    Xid,
    id_floor,
)
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.coordinator.log_records import CapturedRecords
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.scripted import ScriptedParticipant, open_engine

pytestmark = virtual_clock

DEAD = MemberId("d" * 16)
FIRST = BranchId("1" * 16)


@pytest.fixture
def shop() -> RecordingShop:
    return RecordingShop()


async def test_idempotency_key_attempts_are_logged(
    shop: RecordingShop, records: CapturedRecords
) -> None:
    async with shop.coordinator:
        engine = shop.coordinator._require_engine()
        dead = engine.ids.generate()
        attempt = KeyAttempt(dead, 60_000, DEAD)
        await engine.log.name_attempt(Claim("key", "order-1"), attempt, None)
        async with shop.coordinator.transaction(key="order-1") as transaction:
            shop.id = transaction.id
            await shop.stock.put("sold", 1)
        with pytest.raises(AlreadyDecided):
            async with shop.coordinator.transaction(key="order-1"):
                pass
    assert records.whats(dead) == ["awaited", "superseded"]
    assert records.whats(shop.id)[0] == "attempt" and records.whats(shop.id)[-1] == "repeated"
    assert {records.one(w).key for w in ("attempt", "awaited", "superseded", "repeated")} == {
        "order-1"
    }
    assert records.one("begun", shop.id).key == "order-1"
    heard = ("committed", None)
    assert records.summarize(shop.id) == shop.truth(
        ["commit"], [("commit", True)], "committed", heard
    )


async def test_cases_that_need_operator_are_logged(records: CapturedRecords) -> None:
    a = ScriptedParticipant("a")
    hour_ago = now_ms() - 3_600_000
    log = MemoryLog(LogState(LogIdentity(LogId("c" * 16), hour_ago)))
    async with open_engine(a, log=log) as bench:
        old, done = id_floor(hour_ago + 1_000), id_floor(hour_ago + 2_000)
        await log.propose(Proposal(done, ABORT))
        bench.engine.ids.newest = bench.engine.ids.generate()
        recovery = RecoveryLoop(bench.engine, {})
        await recovery.sweep()
        xid = Xid(bench.engine.identity.id, DEAD, old, FIRST)
        a.prepared[str(xid)] = Branch(xid, "a")
        await recovery.sweep()
    assert records.one("horizon").horizon == bench.engine.ids.horizon
    assert records.one("forgotten").count == 1
    assert records.whats(old) == ["seen", "driven", "proposed", "refused", "quarantined"]
    quarantined = records.one("quarantined")
    assert (quarantined.participant, quarantined.branch) == ("a", "1" * 16)
    assert quarantined.levelno == logging.ERROR


async def test_recovery_obstacle_is_logged_once(records: CapturedRecords) -> None:
    a = ScriptedParticipant("a")
    async with open_engine(a) as bench:
        xid = Xid(bench.engine.identity.id, DEAD, bench.engine.ids.generate(), FIRST)
        a.prepared[str(xid)] = Branch(xid, "a")
        a.failures["rollback"] = 3
        recovery = RecoveryLoop(bench.engine, {})
        for _ in range(4):
            await recovery.sweep()
        a.failures["recover"] = 2
        await recovery.sweep()
        await recovery.sweep()
    complaint, of_participant = (e for e in records.all if getattr(e, "what", "") == "complaint")
    assert vars(complaint)["transaction"] == xid.transaction
    assert "a does not answer rollback" in vars(complaint)["reason"]
    assert vars(of_participant)["participant"] == "a"
    assert complaint.levelno == of_participant.levelno == logging.WARNING
    assert records.whats(xid.transaction).count("seen") == 1
    assert records.whats(xid.transaction).count("driven") == 4
    assert records.whats(xid.transaction)[-1] == "recovered"


async def test_unreadable_record_is_logged(records: CapturedRecords) -> None:
    class Damaged(MemoryLog):
        damaged = TransactionId("")

        async def read(self, transaction: TransactionId) -> ReadResult:
            if transaction == self.damaged:
                raise RecordUnreadable("a record stands that cannot be read")
            return await super().read(transaction)

    a, log = ScriptedParticipant("a"), Damaged()
    async with open_engine(a, log=log) as bench:
        engine = bench.engine
        xid = Xid(engine.identity.id, DEAD, engine.ids.generate(), FIRST)
        log.damaged = xid.transaction
        a.prepared[str(xid)] = Branch(xid, "a")
        recovery = RecoveryLoop(engine, {})
        await recovery.sweep()
    complaint = records.one("complaint")
    assert complaint.transaction == xid.transaction and "cannot be read" in complaint.reason


async def test_failed_sweep_is_logged(
    records: CapturedRecords, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise RuntimeError("a bug")

    monkeypatch.setattr(RecoveryLoop, "_drive_one", fail)
    a = ScriptedParticipant("a")
    async with open_engine(a) as bench:
        engine = bench.engine
        xid = Xid(engine.identity.id, DEAD, engine.ids.generate(), FIRST)
        a.prepared[str(xid)] = Branch(xid, "a")
        recovery = RecoveryLoop(engine, {})
        await recovery.sweep()
        assert "cannot be driven: a bug" in records.one("complaint").reason
        assert records.one("complaint").transaction == xid.transaction
        records.all.clear()
        engine.cluster._members = None  # type: ignore[assignment]
        sweep = asyncio.create_task(recovery.run())
        await until(lambda: any(record.what == "sweep-failed" for record in records.all))
        engine.cluster._members = engine.members
        engine.log = engine.ids.log = UnresponsiveLog()
        await until(lambda: any(record.what == "complaint" for record in records.all))
        sweep.cancel()
        engine.log = engine.ids.log = bench.log
    assert records.one("sweep-failed").levelno == logging.ERROR
    assert records.one("sweep-failed").exc_info is not None
    assert records.one("complaint").getMessage().startswith("the log: ")


class UnresponsiveLog(MemoryLog):
    """Log that was never opened, so it does not respond."""
