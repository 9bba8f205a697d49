"""Recovery rounds on the real engine: what they resolve, skip, quarantine and purge."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Sequence
from typing import Any

import pytest

from syncpoint.coordinator.engine.engine import TransactionEngine, generate_member_id, now_ms
from syncpoint.coordinator.engine.recovery import RecoveryLoop, read_record
from syncpoint.coordinator.engine.recovery_rules import RecoveryCase
from syncpoint.coordinator.errors import LogUnavailable, ProtocolError
from syncpoint.coordinator.log.base import (
    CompletionMark,
    DecisionRecord,
    LogIdentity,
    Proposal,
    ReadResult,
    RecordUnreadable,
    RegisteredResource,
    scan_all_records,
)
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import (
    ABORT,
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    BranchOutcomeKind,
    Decision,
    LogId,
    MemberId,
    TransactionId,
    Verdict,
    Xid,
    id_floor,
)
from tests.unit.scripted import Bench, Scripted, engine_with

DEAD = MemberId("d" * 16)
OTHER = MemberId("e" * 16)
_numbers = itertools.count()


def drawn(ago_ms: int = -10) -> TransactionId:
    """Generate an id slightly above a new log's horizon, unless an older one is requested."""
    return id_floor(now_ms() - ago_ms)


def leave_prepared(
    bench: Bench, participant: Scripted, transaction: TransactionId, member: MemberId = DEAD
) -> Branch:
    """Leave a prepared branch in a participant, as a dead or slow coordinator would."""
    number = BranchId(f"{next(_numbers):016x}")
    xid = Xid(bench.engine.identity.id, member, transaction, number)
    branch = Branch(xid, participant.name)
    participant.prepared[str(xid)] = branch
    return branch


async def record(bench: Bench, transaction: TransactionId, *branches: Branch) -> None:
    decision = Decision(Verdict.COMMIT, branches)
    await bench.log.propose(Proposal(transaction, decision))


async def settle(
    bench: Bench, participant: Scripted, transaction: TransactionId
) -> DecisionRecord | None:
    return (await bench.log.read(transaction)).record


async def test_what_a_dead_member_left_undecided_is_aborted_at_first_sight() -> None:
    a, b = Scripted("a"), Scripted("b")
    async with engine_with(a, b) as bench:
        transaction = drawn()
        leave_prepared(bench, a, transaction)
        leave_prepared(bench, b, transaction)
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert (round_.aborted, round_.committed, round_.clean) == (1, 0, True)
        assert not a.prepared and not b.prepared
        standing = await settle(bench, a, transaction)
        assert standing is not None and standing.decision == ABORT


async def test_a_recorded_commit_is_finished_and_its_unnamed_branch_rolled_back() -> None:
    a, b = Scripted("a"), Scripted("b")
    async with engine_with(a, b) as bench:
        transaction = drawn()
        named = leave_prepared(bench, a, transaction)
        leave_prepared(bench, b, transaction)
        await record(bench, transaction, named)
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert (round_.committed, round_.clean) == (1, True)
        assert a.calls == ["recover", "commit"] and b.calls == ["recover", "rollback"]


async def test_a_branch_of_a_living_member_waits_for_its_published_deadline() -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        transaction = drawn()
        leave_prepared(bench, a, transaction, OTHER)
        flights = [InFlightTransaction(transaction, 0.05, "preparing")]
        bench.other_member_beats(OTHER, Heartbeat(now_ms(), 1, flights))
        recovery = RecoveryLoop(bench.engine, {})
        for _ in range(3):
            round_ = await recovery.sweep()
            assert round_.in_doubt == {transaction} and not round_.cases
        async with asyncio.timeout(5):
            while a.prepared:
                await recovery.sweep()
        assert a.calls[-1] == "rollback"


async def test_an_orphan_of_a_member_that_beats_without_it_is_ended() -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        leave_prepared(bench, a, drawn(), OTHER)
        bench.other_member_beats(OTHER, Heartbeat(now_ms(), 1))
        recovery = RecoveryLoop(bench.engine, {})
        for count in (1, 2, 3):
            bench.other_member_beats(OTHER, Heartbeat(now_ms(), count))
            assert not (await recovery.sweep()).cases
        bench.other_member_beats(OTHER, Heartbeat(now_ms(), 4))
        assert (await recovery.sweep()).aborted == 1


async def test_what_this_process_drives_is_left_alone() -> None:
    a = Scripted("a")
    gate = a.hold("commit")
    async with engine_with(a) as bench:
        async with bench.scope(timeout=0.02) as transaction:
            await transaction.enlist(a)
        recovery = RecoveryLoop(bench.engine, {})
        for _ in range(3):
            assert not (await recovery.sweep()).cases
        gate.set()


async def test_one_dead_participant_holds_up_nobody_else() -> None:
    a, b = Scripted("a"), Scripted("b")
    b.failures["recover"] = b.failures["commit"] = 1000
    async with engine_with(a, b) as bench:
        first, second = drawn(-20), drawn(-30)
        both = leave_prepared(bench, a, first), leave_prepared(bench, b, first)
        await record(bench, first, *both)
        leave_prepared(bench, a, second)
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert not a.prepared and b.prepared
        assert list(round_.unreachable) == ["b"] and not round_.clean
        assert round_.in_doubt == {first}
        await bench.engine.flush_completions()
        standing = await settle(bench, a, first)
        assert standing is not None and standing.ended == {both[0].id} and not standing.finished


async def test_a_participant_that_is_not_here_leaves_its_commit_to_others() -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        transaction = drawn()
        xid = Xid(bench.engine.identity.id, DEAD, transaction, BranchId("b" * 16))
        await record(bench, transaction, leave_prepared(bench, a, transaction), Branch(xid, "gone"))
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert not a.prepared
        assert round_.in_doubt == {transaction}


async def test_a_branch_below_the_horizon_is_quarantined_and_shown_once() -> None:
    a = Scripted("a")
    log = MemoryLog(LogState(LogIdentity(LogId("c" * 16), now_ms())))
    async with engine_with(a, log=log) as bench:
        branch = leave_prepared(bench, a, drawn(ago_ms=60_000))
        recovery = RecoveryLoop(bench.engine, {})
        first = await recovery.sweep()
        assert first.quarantined == 1
        second = await recovery.sweep()
        assert (second.quarantined, second.cases) == (0, [])
        assert [i.gid for i in first.incidents] == [i.gid for i in second.incidents]
        assert list(a.prepared.values()) == [branch] and "rollback" not in a.calls
        assert [i.gid for i in await bench.log.incidents()] == [str(branch.xid)]


async def test_a_refused_branch_that_is_gone_at_the_second_look_is_no_incident() -> None:
    class Vanishing(Scripted):
        async def recover(self) -> list[Branch]:
            found = list(await super().recover())
            self.prepared.clear()
            return found

    a = Vanishing("a")
    log = MemoryLog(LogState(LogIdentity(LogId("c" * 16), now_ms())))
    async with engine_with(a, log=log) as bench:
        leave_prepared(bench, a, drawn(ago_ms=60_000))
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert (round_.quarantined, round_.incidents) == (0, [])


async def test_a_heuristic_branch_waits_for_a_person_and_keeps_its_record() -> None:
    a = Scripted("a")
    a.endings["commit"] = BranchOutcome(
        BranchOutcomeKind.HEURISTIC_ROLLBACK, "a person rolled it back"
    )
    async with engine_with(a) as bench:
        transaction = drawn()
        branch = leave_prepared(bench, a, transaction)
        await record(bench, transaction, branch)
        recovery = RecoveryLoop(bench.engine, {})
        await recovery.sweep()
        again = await recovery.sweep()
        assert again.cases == []
        assert [(i.participant, i.kind, i.evidence) for i in again.incidents] == [
            ("a", BranchOutcomeKind.HEURISTIC_ROLLBACK, "a person rolled it back")
        ]
        a.endings["commit"] = FINISHED
        assert await bench.log.acknowledge(str(branch.xid))
        standing = await settle(bench, a, transaction)
        assert standing is not None and standing.finished


async def test_a_dry_run_tells_and_changes_nothing() -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        transaction = drawn()
        leave_prepared(bench, a, transaction)
        round_ = await RecoveryLoop(bench.engine, {}).sweep(dry_run=True)
        assert [case.transaction for case in round_.cases] == [transaction]
        assert a.calls == ["recover"]
        assert await settle(bench, a, transaction) is None


async def test_a_silent_log_presumes_nothing() -> None:
    class Silent(MemoryLog):
        async def scan(self, *_: object, **__: object) -> object:  # type: ignore[override]
            raise LogUnavailable("no answer")

    a = Scripted("a")
    async with engine_with(a, log=Silent()) as bench:
        leave_prepared(bench, a, drawn())
        with pytest.raises(LogUnavailable):
            await RecoveryLoop(bench.engine, {}).sweep()
        assert a.prepared


class Damaged(MemoryLog):
    """Log in which some stored records are unreadable. With `silent` it does not respond."""

    def __init__(self) -> None:
        super().__init__()
        self.damaged: set[TransactionId] = set()
        self.silent = False

    async def read(self, transaction: TransactionId) -> ReadResult:
        if self.silent:
            raise LogUnavailable("no answer")
        if transaction in self.damaged:
            raise RecordUnreadable("a record stands that cannot be read")
        return await super().read(transaction)

    async def resources(self) -> Sequence[RegisteredResource]:
        if self.silent:
            raise LogUnavailable("no answer")
        return await super().resources()


async def test_a_finished_record_that_cannot_be_read_parks_its_own_transaction_only() -> None:
    """A scan of unfinished records misses it; it is found through its prepared branch."""
    a = Scripted("a")
    log = Damaged()
    async with engine_with(a, log=log) as bench:
        damaged, sound = drawn(-20), drawn(-30)
        left = leave_prepared(bench, a, damaged)
        leave_prepared(bench, a, sound)
        log.damaged = {damaged}
        for _ in range(2):
            round_ = await RecoveryLoop(bench.engine, {}).sweep()
            assert list(round_.unreadable) == [damaged] and not round_.clean
            assert list(a.prepared.values()) == [left]
        standing = await settle(bench, a, sound)
        assert standing is not None and standing.decision == ABORT
        log.silent = True
        with pytest.raises(LogUnavailable, match="no answer"):
            await read_record(log, sound)
        log.silent = False


async def test_finished_records_below_the_horizon_are_forgotten_and_unfinished_kept() -> None:
    a = Scripted("a")
    hour_ago = now_ms() - 3_600_000
    log = MemoryLog(LogState(LogIdentity(LogId("c" * 16), hour_ago)))
    async with engine_with(a, log=log) as bench:
        old, older = id_floor(hour_ago + 2000), id_floor(hour_ago + 1000)
        gone = Branch(Xid(bench.engine.identity.id, DEAD, older, BranchId("1" * 16)), "elsewhere")
        done = Branch(Xid(bench.engine.identity.id, DEAD, old, BranchId("2" * 16)), "a")
        await record(bench, older, gone)
        await record(bench, old, done)
        await bench.log.finish([CompletionMark(old, done.id)])
        bench.engine.newest_id = drawn()
        await RecoveryLoop(bench.engine, {}).sweep()
        assert await settle(bench, a, older) is not None
        reading = await bench.log.read(old)
        assert reading.record is None and old < reading.horizon
        assert bench.engine.horizon == reading.horizon


async def test_a_sweep_is_timed_by_the_smallest_clock_of_the_living() -> None:
    """A member that is an hour behind generates old ids, which no scan may count as clear."""
    async with engine_with(Scripted("a")) as bench:
        behind = now_ms() - 3_600_000
        bench.other_member_beats(OTHER, Heartbeat(behind, 1))
        await RecoveryLoop(bench.engine, {}).sweep()
        (swept,) = await bench.log.resources()
        assert swept.swept_ms == behind
        assert swept.clear == id_floor(behind - int(bench.engine.settings.retention * 1000))


async def test_a_round_forgets_more_than_a_page(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a log with more than a page of transactions per round grows indefinitely."""
    monkeypatch.setattr("syncpoint.coordinator.engine.recovery.PAGE_SIZE", 3)
    a = Scripted("a")
    hour_ago = now_ms() - 3_600_000
    log = MemoryLog(LogState(LogIdentity(LogId("c" * 16), hour_ago)))
    async with engine_with(a, log=log) as bench:
        old = [id_floor(hour_ago + 1000 + number) for number in range(10)]
        for number, item in enumerate(old):
            xid = Xid(bench.engine.identity.id, DEAD, item, BranchId(f"{number:016x}"))
            await record(bench, item, Branch(xid, "a"))
            await bench.log.finish([CompletionMark(item, xid.branch)])
        bench.engine.newest_id = drawn()
        await RecoveryLoop(bench.engine, {}).sweep()
        assert [await settle(bench, a, item) for item in old] == [None] * len(old)


async def test_who_would_draw_an_id_near_the_horizon_refuses_to_begin() -> None:
    async with engine_with() as bench:
        engine: TransactionEngine = bench.engine
        engine.horizon = id_floor(now_ms() + 5_000)
        with pytest.raises(LogUnavailable, match="clocks is wrong"):
            engine.begin(1.0)
        assert not engine.drivers


async def test_thousands_left_behind_are_ended_in_pages() -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        started = now_ms()
        for number in range(2_500):
            transaction = id_floor(started + number)
            branch = leave_prepared(bench, a, transaction)
            await record(bench, transaction, branch)
        told: list[tuple[int, int]] = []
        round_ = await RecoveryLoop(bench.engine, {}).sweep(
            lambda done, of: told.append((done, of))
        )
        assert round_.committed == 2_500 and not a.prepared
        assert told[-1] == (2_500, 2_500)


async def test_a_case_that_cannot_be_driven_stops_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    a = Scripted("a")
    async with engine_with(a) as bench:
        broken, sound = drawn(-20), drawn(-30)
        for transaction in (broken, sound):
            leave_prepared(bench, a, transaction)
        recover = bench.engine.recover

        async def fails_once(case: RecoveryCase, *arguments: Any, **options: Any) -> Any:
            if case.transaction == broken:
                raise ProtocolError("planted")
            return await recover(case, *arguments, **options)

        monkeypatch.setattr(bench.engine, "recover", fails_once)
        round_ = await RecoveryLoop(bench.engine, {}).sweep()
        assert round_.aborted == 1 and round_.in_doubt == {broken}


async def test_a_branch_that_a_copy_of_the_database_has_too_is_ended_in_both() -> None:
    a, b = Scripted("a"), Scripted("b")
    async with engine_with(a, b) as bench:
        for number, commits in enumerate((False, True)):
            branch = leave_prepared(bench, a, drawn(-20 - number))
            b.prepared[str(branch.xid)] = Branch(branch.xid, "b")
            if commits:
                await record(bench, branch.xid.transaction, branch)
            recovery = RecoveryLoop(bench.engine, {})
            assert not (await recovery.sweep()).clean and b.prepared and not a.prepared
            while not (await recovery.sweep()).clean:
                pass
            assert not b.prepared


def test_member_ids_differ() -> None:
    assert generate_member_id() != generate_member_id()


async def test_a_clock_that_was_set_back_begins_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Our earlier heartbeats may have let the horizon rise above the current ids."""
    async with engine_with(Scripted("a")) as bench:
        engine = bench.engine
        ahead_ms = int(time.time() * 1000) + int(engine.settings.retention * 1000)
        with monkeypatch.context() as patched:
            patched.setattr("syncpoint.coordinator.engine.engine.now_ms", lambda: ahead_ms)
            engine._build_heartbeat()
        with pytest.raises(LogUnavailable, match="has said"):
            engine.generate_id()
        assert not engine.drivers


async def test_every_record_is_read_page_by_page(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("syncpoint.coordinator.log.base.PAGE_SIZE", 2)
    async with engine_with(Scripted("a")) as bench:
        ids = [bench.engine.generate_id() for _ in range(5)]
        for item in reversed(ids):
            await bench.log.propose(Proposal(item, ABORT))
        read = [
            item.transaction async for item in scan_all_records(bench.log, unfinished_only=False)
        ]
        assert read == sorted(ids)
        assert [item async for item in scan_all_records(bench.log)] == []
