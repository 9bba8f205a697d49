"""The coordinator's counters and timings, and their overhead."""

from __future__ import annotations

import asyncio
import gc
import sys
import warnings
from collections import Counter
from types import FrameType
from typing import Any

import msgspec
import pytest

from syncpoint import HeuristicOutcome, LogUnavailable, OutcomeUnknown, TransactionAborted
from syncpoint.coordinator.engine.statistics import stats
from syncpoint.coordinator.engine.statistics.stats import BUCKET_BOUNDS, CoordinatorStats
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.model import ABORT, BranchOutcome, BranchOutcomeKind, Outcome, id_floor
from syncpoint.coordinator.protocol import Phase
from syncpoint.testing import assert_atomic, crash_at, unreachable
from tests.support.coordinator.recording_shop import RecordingShop
from tests.support.virtual_time import virtual_clock
from tests.unit.scripted import FAST_SETTINGS, OnePhaseParticipant, ScriptedParticipant, open_engine

MAX_CALLS = 12
MAX_INSTRUCTIONS = 400


@pytest.fixture
def shop() -> RecordingShop:
    return RecordingShop()


def phases(measured: CoordinatorStats) -> dict[str, int]:
    return {str(phase): times.count for phase, times in measured.phases.items()}


async def test_commit_is_counted_and_its_phases_are_timed(shop: RecordingShop) -> None:
    async with shop.coordinator:
        await shop.sell(work=0.02)
    measured = shop.coordinator.measures
    assert measured.ended == {Outcome.COMMITTED: 1}
    assert phases(measured) == {
        "active": 1, "preparing": 1, "commit proposed": 1, "committing": 1,
    }  # fmt: skip
    work = measured.phases[Phase.ACTIVE]
    assert work.seconds >= 0.02 and not any(work.counts[: BUCKET_BOUNDS.index(0.01) + 1])
    assert measured.log["decide"].count == 1


async def test_request_cancelled_before_start_leaves_no_warning() -> None:
    log = MemoryLog()
    identity = await log.open()
    measured = CoordinatorStats()
    log.watch = measured.time_log_request
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        request = asyncio.ensure_future(log.propose(Proposal(id_floor(identity.created_ms), ABORT)))
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request
        del request
        gc.collect()
    assert not caught
    assert not measured.log["decide"].count and not measured.log_failures["decide"]


async def test_abort_and_one_phase_commit_are_counted(shop: RecordingShop) -> None:
    async with shop.coordinator:
        shop.ledger.refuses = True
        with pytest.raises(TransactionAborted):
            await shop.sell()
        async with shop.coordinator.transaction():
            await shop.stock.put("sold", 2)
    measured = shop.coordinator.measures
    assert measured.ended == {Outcome.ABORTED: 1, Outcome.COMMITTED: 1}
    assert phases(measured)["rolling back"] == phases(measured)["one phase"] == 1


async def test_stats_survive_reopening_and_count_recovery(
    shop: RecordingShop,
) -> None:
    await shop.coordinator.open(sweep=False)
    async with crash_at(shop.coordinator, "decide:after"):
        await shop.sell()
    await assert_atomic(shop.coordinator)
    async with shop.coordinator:
        await shop.sell()
    measured = shop.coordinator.measures
    assert measured.recovered == {Outcome.COMMITTED: 1}
    assert measured.ended == {Outcome.COMMITTED: 1}


@virtual_clock
async def test_unfinished_transactions_are_counted_at_close_if_known(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("syncpoint.coordinator.transaction.transaction.GRACE_SECONDS", 0.02)
    decided, silent = ScriptedParticipant("decided"), OnePhaseParticipant("silent")
    decided.hold("commit")
    silent.hold("commit_one_phase")
    settings = msgspec.structs.replace(FAST_SETTINGS, drain_timeout=0.02)
    async with open_engine(decided, silent, settings=settings) as bench:
        async with bench.scope(timeout=0.02) as transaction:
            await transaction.enlist(decided)
        with pytest.raises(OutcomeUnknown):
            async with bench.scope(timeout=0.02) as transaction:
                await transaction.enlist(silent, one_phase=True)
        assert not bench.engine.stats.ended
    assert bench.engine.stats.ended == {Outcome.COMMITTED: 1, Outcome.UNKNOWN: 1}


async def test_heuristic_branch_is_counted(shop: RecordingShop) -> None:
    shop.ledger.ending = BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "by hand")
    async with shop.coordinator:
        with pytest.raises(HeuristicOutcome):
            await shop.sell()
    counted = shop.coordinator.measures.heuristics
    assert counted == {("ledger", BranchOutcomeKind.HEURISTIC_ROLLBACK): 1}


async def test_log_timeout_is_counted_but_not_timed() -> None:
    log = MemoryLog()
    identity = await log.open()
    ticks = iter(range(100))
    measured = CoordinatorStats(clock=lambda: next(ticks))
    log.watch = measured.time_log_request
    proposal = Proposal(id_floor(identity.created_ms), ABORT)
    await log.close()
    with pytest.raises(LogUnavailable):
        await log.propose(proposal)
    await log.open()
    await log.propose(proposal)
    await log.incidents()
    assert measured.log_failures == {"decide": 1, "read": 0, "keep": 0}
    assert {work: (each.count, each.seconds) for work, each in measured.log.items()} == {
        "decide": (1, 1), "read": (1, 1), "keep": (0, 0),
    }  # fmt: skip


async def test_sweep_without_log_counts_as_failed(shop: RecordingShop) -> None:
    await shop.coordinator.open(sweep=False)
    await shop.coordinator.recover()
    with unreachable(shop.coordinator), pytest.raises(LogUnavailable):
        await shop.coordinator.recover()
    await shop.coordinator.close()
    measured = shop.coordinator.measures
    assert (measured.sweeps.count, measured.sweep_failures) == (1, 1)


async def test_stats_add_few_instructions_per_commit(shop: RecordingShop) -> None:
    """Instructions are counted instead of seconds, so that a busy machine changes nothing."""
    calls, instructions = 0, Counter[bool]()
    counted = []

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal calls
        frame.f_trace_opcodes, frame.f_trace_lines = True, False
        ours = frame.f_code.co_filename == stats.__file__
        calls += ours

        def step(frame: FrameType, event: str, argument: Any) -> Any:
            instructions[ours] += event == "opcode"
            return step

        return step

    await shop.coordinator.open(sweep=False)
    await shop.sell()
    former = sys.gettrace()
    sys.settrace(trace)
    try:
        for _ in range(3):
            calls, instructions = 0, Counter()
            await shop.sell()
            counted.append((calls, instructions))
    finally:
        sys.settrace(former)
    await shop.coordinator.close()
    # Take the minimum: a heartbeat or other background work may run during a sale.
    calls, instructions = min(counted, key=lambda each: each[0])
    assert 0 < calls <= MAX_CALLS
    assert 0 < instructions[True] <= MAX_INSTRUCTIONS
    assert instructions[False] > 20 * instructions[True]
