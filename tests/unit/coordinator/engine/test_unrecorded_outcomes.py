"""Status of a one-phase transaction that has no log record but whose id is known.

Its own process reports the true outcome for the id, and no meaningless abort is recorded.
"""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import OutcomeUnknown, Status, TransactionAborted
from syncpoint.coordinator.engine import status
from syncpoint.coordinator.model import Branch, TransactionId, Verdict
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until
from tests.unit.scripted import EngineHarness, OnePhaseParticipant, SlowLog, open_engine

pytestmark = virtual_clock


class RejectsCommit(OnePhaseParticipant):
    async def commit_one_phase(self, branch: Branch) -> tuple[Verdict, str, bool]:
        await super().commit_one_phase(branch)
        return Verdict.ABORT, "a says no", False


async def work(
    bench: EngineHarness, a: OnePhaseParticipant, timeout: float = 5.0
) -> GlobalTransaction:
    async with bench.scope(timeout) as transaction:
        await transaction.enlist(a, one_phase=True)
    return transaction


async def query_status_and_abort(bench: EngineHarness, transaction: TransactionId) -> set[Status]:
    """Return the results of both queries."""
    return {
        await status.request_abort(bench.engine, transaction),
        await status.get_status(bench.engine, transaction),
    }


async def test_status_of_id_read_after_commit() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        transaction = await work(bench, a)
        assert await query_status_and_abort(bench, transaction.id) == {Status.COMMITTED}
        assert log.proposals == []


async def test_status_of_id_read_during_commit() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    release = a.hold("commit_one_phase")
    async with open_engine(a, log=log) as bench:
        begun: list[GlobalTransaction] = []

        async def body() -> None:
            async with bench.scope() as transaction:
                begun.append(transaction)
                await transaction.enlist(a, one_phase=True)

        running = asyncio.create_task(body())
        await until(lambda: a.calls)
        (seen_in_logs,) = bench.engine.drivers
        assert await query_status_and_abort(bench, seen_in_logs) == {Status.UNDECIDED}
        assert await query_status_and_abort(bench, begun[0].id) == {Status.UNDECIDED}
        release.set()
        await running
        assert await query_status_and_abort(bench, begun[0].id) == {Status.COMMITTED}
        assert log.proposals == []


async def test_status_after_database_rejects_commit() -> None:
    a, log = RejectsCommit("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        begun: list[GlobalTransaction] = []
        with pytest.raises(TransactionAborted, match="a says no"):
            async with bench.scope() as transaction:
                begun.append(transaction)
                await transaction.enlist(a, one_phase=True)
        assert await query_status_and_abort(bench, begun[0].id) == {Status.ABORTED}
        assert log.proposals == []


async def test_cancelled_caller_finds_id_in_exception_note() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    release = a.hold("commit_one_phase")
    async with open_engine(a, log=log) as bench:
        running = asyncio.create_task(work(bench, a))
        await until(lambda: a.calls)
        (transaction,) = bench.engine.drivers
        running.cancel()
        with pytest.raises(asyncio.CancelledError) as cancelled:
            await running
        assert f"transaction {transaction}: unknown" in cancelled.value.__notes__
        assert await query_status_and_abort(bench, transaction) == {Status.UNDECIDED}
        release.set()
        await until(lambda: not bench.engine.drivers)
        assert await query_status_and_abort(bench, transaction) == {Status.COMMITTED}
        assert log.proposals == []


async def test_timed_out_caller_learns_outcome_later() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    release = a.hold("commit_one_phase")
    async with open_engine(a, log=log) as bench:
        with pytest.raises(OutcomeUnknown) as unknown:
            await work(bench, a, timeout=0.01)
        transaction = unknown.value.transaction_id
        assert await query_status_and_abort(bench, transaction) == {Status.UNDECIDED}
        release.set()
        await until(lambda: not bench.engine.drivers)
        assert await query_status_and_abort(bench, transaction) == {Status.COMMITTED}
        assert log.proposals == []


async def test_status_when_database_lost_outcome() -> None:
    """The outcome can never be known, and an abort in the log would claim otherwise."""
    a, log = OnePhaseParticipant("a"), SlowLog()
    a.failures["commit_one_phase"] = 1
    async with open_engine(a, log=log) as bench:
        with pytest.raises(OutcomeUnknown) as unknown:
            await work(bench, a)
        assert not unknown.value.recorded and not bench.engine.drivers
        assert await query_status_and_abort(bench, unknown.value.transaction_id) == {
            Status.UNDECIDED
        }
        assert log.proposals == []


async def test_only_recent_outcomes_are_cached(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("syncpoint.coordinator.engine.engine.MAX_UNRECORDED", 2)
    a = OnePhaseParticipant("a")
    async with open_engine(a) as bench:
        ids = [(await work(bench, a)).id for _ in range(3)]
        await work(bench, a)  # its id is never read, so it uses no cache entry
        for transaction_id in ids[1:]:
            assert await status.get_status(bench.engine, transaction_id) is Status.COMMITTED
        assert await status.get_status(bench.engine, ids[0]) is Status.UNDECIDED
