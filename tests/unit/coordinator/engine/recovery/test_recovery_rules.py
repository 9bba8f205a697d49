"""Pure recovery rules: the low watermark of a scan, and how far the horizon may rise."""

from __future__ import annotations

from syncpoint.coordinator.engine.recovery.rules import (
    horizon_candidate,
    low_watermark,
    smallest_clock_ms,
)
from syncpoint.coordinator.log.base import DecisionRecord, RegisteredResource
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import (
    ABORT,
    Branch,
    BranchId,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)

MEMBER = MemberId("a" * 16)
SCAN_MS = 1_000_000
RETENTION_MS = 100
CLEAR = id_floor(SCAN_MS - 100)
OLD = id_floor(SCAN_MS - 500)


def branch(transaction: TransactionId, number: int) -> Branch:
    return Branch(Xid(LogId("c" * 16), MEMBER, transaction, BranchId(f"{number:016x}")), "accounts")


def watermark_after(
    seen: list[Branch],
    record: DecisionRecord | None = None,
    alive: dict[MemberId, Heartbeat] | None = None,
) -> TransactionId:
    records = {} if record is None else {record.transaction: record}
    return low_watermark(
        started_ms=SCAN_MS,
        retention_ms=RETENTION_MS,
        alive=alive or {},
        seen=seen,
        records=records,
    )


def test_empty_scan_clears_only_ids_that_can_no_longer_prepare() -> None:
    """A transaction younger than the retention may still prepare after the scan."""
    assert watermark_after([]) == CLEAR


def test_sweep_times_use_slowest_clock() -> None:
    heartbeats = {
        MEMBER: Heartbeat(SCAN_MS - 3_600_000, 1),
        MemberId("b" * 16): Heartbeat(SCAN_MS + 5, 1),
    }
    assert smallest_clock_ms(heartbeats, SCAN_MS) == SCAN_MS - 3_600_000
    assert smallest_clock_ms({}, SCAN_MS) == SCAN_MS, "one that has not joined is alone"


def test_undecided_running_transaction_holds_watermark_back() -> None:
    for phase, mark in (("preparing", OLD), ("rolling back", OLD), ("committing", CLEAR)):
        heartbeat = Heartbeat(SCAN_MS, 1, [InFlightTransaction(OLD, 1.0, phase)])
        assert watermark_after([], alive={MEMBER: heartbeat}) == mark


def test_branch_without_record_holds_watermark_back() -> None:
    assert watermark_after([branch(id_floor(SCAN_MS - 110), 1), branch(OLD, 2)]) == OLD


def test_branch_listed_in_commit_does_not_hold_watermark_back() -> None:
    """Its record is retained anyway, so one dead database never blocks purging."""
    named = branch(OLD, 1)
    record = DecisionRecord(OLD, Decision(Verdict.COMMIT, (named,)))
    assert watermark_after([named], record) == CLEAR


def test_branch_not_listed_in_commit_holds_watermark_back() -> None:
    record = DecisionRecord(OLD, Decision(Verdict.COMMIT, (branch(OLD, 1),)))
    assert watermark_after([branch(OLD, 2)], record) == OLD


def test_delegated_branch_holds_watermark_back_until_committed() -> None:
    """If the outcome is abort, the record may be purged while the branch is still prepared."""
    named, last = branch(OLD, 1), branch(OLD, 2)
    delegation = Decision(Verdict.DELEGATED, (named,), last)
    for verdict, mark in ((None, OLD), (Verdict.ABORT, OLD), (Verdict.COMMIT, CLEAR)):
        assert watermark_after([named], DecisionRecord(OLD, delegation, answer=verdict)) == mark


def test_reappeared_branch_holds_watermark_back() -> None:
    """A restored database brings the branch back, while its record counts as finished."""
    named = branch(OLD, 1)
    record = DecisionRecord(OLD, Decision(Verdict.COMMIT, (named,)), ended=frozenset({named.id}))
    assert watermark_after([named], record) == OLD


def test_branch_of_recorded_abort_holds_watermark_back() -> None:
    assert watermark_after([branch(OLD, 1)], DecisionRecord(OLD, ABORT)) == OLD


def candidate(
    *,
    clock_ms: int = SCAN_MS,
    newest: TransactionId | None = None,
    flying: TransactionId | None = None,
    phase: str = "preparing",
    clear: TransactionId | None = None,
    swept_ms: int = SCAN_MS,
) -> TransactionId:
    flights = [] if flying is None else [InFlightTransaction(flying, 1.0, phase)]
    mark = id_floor(SCAN_MS) if clear is None else clear
    return horizon_candidate(
        retention_ms=RETENTION_MS,
        absence_limit_ms=10_000,
        now_ms=SCAN_MS,
        alive={MEMBER: Heartbeat(clock_ms, 1, flights)},
        newest_seen=id_floor(SCAN_MS) if newest is None else newest,
        resources=[RegisteredResource("accounts", "an identity", mark, swept_ms)],
    )


def test_horizon_respects_every_bound() -> None:
    assert candidate() == id_floor(SCAN_MS - 100)
    assert candidate(clock_ms=SCAN_MS - 300) == id_floor(SCAN_MS - 400)
    assert candidate(newest=OLD) == OLD
    assert candidate(flying=OLD) == OLD
    decided = candidate(flying=OLD, phase="committing")
    assert decided == candidate(), "a database that is dead for hours holds up no forgetting"
    assert candidate(clear=OLD) == OLD


def test_resource_absent_too_long_no_longer_holds_horizon() -> None:
    assert candidate(clear=OLD, swept_ms=SCAN_MS - 10_000) == OLD
    assert candidate(clear=OLD, swept_ms=SCAN_MS - 10_001) == id_floor(SCAN_MS - 100)


def test_sweep_with_clock_far_ahead_does_not_stop_purging() -> None:
    """The log treats all other scans as older, so that watermark stays until its time comes."""
    far_ahead = SCAN_MS + 10_001
    assert candidate(clear=OLD, swept_ms=far_ahead) == id_floor(SCAN_MS - 100)
    assert candidate(clear=OLD, swept_ms=far_ahead - 1) == OLD, "an hour is waited for"


def test_absence_is_measured_by_slowest_clock() -> None:
    """A sweeper whose clock is ahead must not consider a resource absent."""
    behind = SCAN_MS - 5_000
    assert candidate(clear=OLD, swept_ms=behind - 10_000, clock_ms=behind) == min(
        OLD, id_floor(behind - 100)
    )
    long_ago = id_floor(behind - 5_000)
    assert candidate(clear=long_ago, swept_ms=behind - 10_000, clock_ms=behind) == long_ago
