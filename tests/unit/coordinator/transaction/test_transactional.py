"""Transactions from the caller's side: outcomes, deadlines, cancellation and nesting."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.errors import (
    ConfigurationError,
    HeuristicOutcome,
    OutcomeUnknown,
    TransactionAborted,
    TransactionError,
)
from syncpoint.coordinator.events import Published
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import (
    ABORT,
    BranchOutcome,
    BranchOutcomeKind,
    Verdict,
    Vote,
    VoteKind,
)
from syncpoint.coordinator.protocol import Phase
from syncpoint.coordinator.transaction.context import current
from tests.support.virtual_time import advance_clock, virtual_clock
from tests.support.waiting import until
from tests.unit.scripted import (
    OnePhaseParticipant,
    ScriptedParticipant,
    SlowLog,
    open_engine,
)

pytestmark = virtual_clock


async def test_return_commits_every_branch_after_one_record() -> None:
    a, b, log = ScriptedParticipant("a"), ScriptedParticipant("b"), SlowLog()
    async with open_engine(a, b, log=log) as bench:
        async with bench.scope() as transaction:
            assert current() is transaction
            await transaction.enlist(a)
            await transaction.enlist(b)
        assert current() is None
        assert a.calls == b.calls == ["prepare", "commit"]
        assert [p.decision.verdict for p in log.proposals] == [Verdict.COMMIT]
        named = {branch.participant for branch in log.proposals[0].decision.branches}
        assert named == {"a", "b"}


async def test_exception_aborts_and_propagates_unchanged() -> None:
    a, log = ScriptedParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        with pytest.raises(ZeroDivisionError) as raised:
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                raise ZeroDivisionError("mine")
        assert str(raised.value) == "mine"
        assert a.calls == ["rollback"]
        assert log.proposals == []


async def test_no_vote_rolls_back_all_branches_with_its_reason() -> None:
    no = Vote(VoteKind.ABORTED, reason="deferred constraint", retryable=False)
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b", vote=no)
    async with open_engine(a, b) as bench:
        with pytest.raises(TransactionAborted, match="deferred constraint") as raised:
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                await transaction.enlist(b)
        assert not raised.value.retryable
        assert "rollback" in a.calls and "rollback" in b.calls
        assert "commit" not in a.calls + b.calls


async def test_prepare_exception_is_retryable_no_vote() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    b.failures["prepare"] = 1
    async with open_engine(a, b) as bench:
        with pytest.raises(TransactionAborted, match="b does not answer prepare") as raised:
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                await transaction.enlist(b)
        assert raised.value.retryable


async def test_single_private_branch_commits_in_one_phase_without_record() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        async with bench.scope() as transaction:
            await transaction.enlist(a, one_phase=True)
        assert a.calls == ["commit_one_phase"]
        assert log.proposals == []


async def test_reading_id_forces_recorded_commit() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        async with bench.scope() as transaction:
            await transaction.enlist(a, one_phase=True)
            known = transaction.id
        assert a.calls == ["prepare", "commit"]
        assert [p.transaction for p in log.proposals] == [known]


async def test_id_older_than_one_second_is_published_and_commit_recorded() -> None:
    a, log = OnePhaseParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        async with bench.scope() as transaction:
            await transaction.enlist(a, one_phase=True)
            driver = next(iter(bench.engine.drivers.values()))
            driver.started_at -= 1.0
            await until(lambda: not driver.core.private)
            alive = await bench.engine.members.alive()
            in_flight = alive[bench.engine.member].in_flight
            assert [flight.transaction for flight in in_flight] == [driver.core.id]
        assert a.calls == ["prepare", "commit"]


async def test_deadline_cancels_body_and_is_reported() -> None:
    a = ScriptedParticipant("a")
    async with open_engine(a) as bench:
        with pytest.raises(TransactionAborted, match=r"deadline of 0\.02 s") as raised:
            async with bench.scope(timeout=0.02) as transaction:
                await transaction.enlist(a)
                await asyncio.Event().wait()
        assert raised.value.retryable
        assert a.calls == ["rollback"]


@pytest.mark.parametrize("says", ["this connection is over", ""])
async def test_deadline_is_reported_however_body_handles_cancellation(says: str) -> None:
    a = ScriptedParticipant("a")
    async with open_engine(a) as bench:
        with pytest.raises(TransactionAborted, match="deadline") as raised:
            async with bench.scope(timeout=0.02) as transaction:
                await transaction.enlist(a)
                try:
                    await asyncio.Event().wait()
                except asyncio.CancelledError:
                    if says:  # as when a connection is used in a `finally:` block
                        raise LookupError(says) from None
        assert raised.value.retryable
        assert str(raised.value.__cause__ or "") == says
        assert a.calls == ["rollback"]


async def test_deadline_is_reported_when_body_raises_before_cancellation() -> None:
    async with open_engine() as bench:
        with pytest.raises(TransactionAborted, match="deadline") as raised:
            async with bench.scope(timeout=0.02):
                advance_clock(0.03)
                raise LookupError
        assert raised.value.retryable and isinstance(raised.value.__cause__, LookupError)


async def test_deadline_ends_hanging_prepare() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    b.hold("prepare")
    async with open_engine(a, b) as bench:
        with pytest.raises(TransactionAborted, match="deadline"):
            async with bench.scope(timeout=0.02) as transaction:
                await transaction.enlist(a)
                await transaction.enlist(b)
        await until(lambda: "rollback" in a.calls and "rollback" in b.calls)


async def test_deadline_after_decision_still_returns_result() -> None:
    a = ScriptedParticipant("a")
    release = a.hold("commit")
    async with open_engine(a) as bench:
        async with bench.scope(timeout=0.02) as transaction:
            await transaction.enlist(a)
        assert a.prepared
        release.set()
        await until(lambda: not a.prepared)


async def test_unresponsive_log_gives_unknown_outcome_and_driver_continues() -> None:
    a, log = ScriptedParticipant("a"), SlowLog()
    log.unblocked = asyncio.Event()
    async with open_engine(a, log=log) as bench:
        with pytest.raises(OutcomeUnknown) as raised:
            async with bench.scope(timeout=0.02) as transaction:
                await transaction.enlist(a)
        assert raised.value.transaction_id in str(raised.value)
        assert "rollback" not in a.calls and a.prepared
        log.unblocked.set()
        await until(lambda: not a.prepared)
        reading = await log.read(raised.value.transaction_id)
        assert reading.record is not None
        committed = reading.record.decision.verdict is Verdict.COMMIT
        assert ("commit" in a.calls) is committed


async def test_lost_log_response_is_retried_and_compared() -> None:
    a, log = ScriptedParticipant("a"), SlowLog()
    log.responses_to_lose = 2
    async with open_engine(a, log=log) as bench:
        async with bench.scope() as transaction:
            await transaction.enlist(a)
        assert a.calls == ["prepare", "commit"]
        assert len(log.proposals) == 3


async def test_abort_recorded_by_another_member_is_applied() -> None:
    a, log = ScriptedParticipant("a"), SlowLog()
    async with open_engine(a, log=log) as bench:
        with pytest.raises(TransactionAborted, match="an abort was recorded first"):
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                await log.propose(Proposal(transaction.id, ABORT))
        assert a.calls == ["prepare", "rollback"]


async def test_phase_two_is_retried_until_it_succeeds() -> None:
    a = ScriptedParticipant("a")
    a.failures["commit"] = 7
    async with open_engine(a) as bench:
        async with bench.scope() as transaction:
            await transaction.enlist(a)
        assert a.calls.count("commit") == 8


async def test_cancel_before_decision_aborts() -> None:
    a = ScriptedParticipant("a")
    a.hold("prepare")
    async with open_engine(a) as bench:

        async def body() -> None:
            async with bench.scope() as transaction:
                await transaction.enlist(a)

        task = asyncio.create_task(body())
        await until(lambda: "prepare" in a.calls)
        task.cancel()
        with pytest.raises(asyncio.CancelledError) as raised:
            await task
        assert any("aborted" in note for note in raised.value.__notes__)
        await until(lambda: "rollback" in a.calls)


async def test_cancel_after_decision_does_not_stop_phase_two() -> None:
    a = ScriptedParticipant("a")
    release = a.hold("commit")
    async with open_engine(a) as bench:

        async def body() -> None:
            async with bench.scope() as transaction:
                await transaction.enlist(a)

        task = asyncio.create_task(body())
        await until(lambda: "commit" in a.calls)
        task.cancel()
        with pytest.raises(asyncio.CancelledError) as raised:
            await task
        assert any("committed" in note for note in raised.value.__notes__)
        release.set()
        await until(lambda: not a.prepared)


async def test_swallowed_exception_of_nested_function_marks_rollback_only() -> None:
    a = ScriptedParticipant("a")
    async with open_engine(a) as bench:

        async def inner() -> None:
            transaction = current()
            assert transaction is not None
            await transaction.enlist(a)
            raise LookupError("inner failed")

        async def outer() -> None:
            with pytest.raises(LookupError):
                await bench.transactional(inner)()

        with pytest.raises(TransactionAborted, match="inner failed") as raised:
            await bench.transactional(outer)()
        assert isinstance(raised.value.__cause__, LookupError)
        assert a.calls == ["rollback"]


async def test_abort_marks_rollback_only_and_rejects_further_work() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    async with open_engine(a, b) as bench:
        with pytest.raises(TransactionAborted, match="not today"):
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                transaction.abort("not today")
                with pytest.raises(TransactionAborted, match="not today"):
                    await transaction.enlist(b)
        assert a.calls == ["rollback"] and b.calls == []


async def test_abort_after_commit_is_rejected() -> None:
    async with open_engine(ScriptedParticipant("a")) as bench:
        async with bench.scope() as transaction:
            pass
        with pytest.raises(TransactionError, match="cannot be aborted any more"):
            transaction.abort()


async def test_enlist_after_commit_started_is_rejected() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    release = a.hold("prepare")
    async with open_engine(a, b) as bench:
        late: list[TransactionError] = []

        async def stray() -> None:
            transaction = current()
            assert transaction is not None
            await until(lambda: "prepare" in a.calls)
            try:
                await transaction.enlist(b)
            except TransactionError as error:
                late.append(error)
            release.set()

        async with bench.scope() as transaction:
            await transaction.enlist(a)
            task = asyncio.create_task(stray())
        await task
        assert "cannot take part any more" in str(late[0])
        assert b.calls == []


async def test_participant_of_another_coordinator_is_rejected() -> None:
    a, unregistered = ScriptedParticipant("a"), ScriptedParticipant("a")
    async with open_engine(a) as bench:
        with pytest.raises(ConfigurationError, match="not a participant of this coordinator"):
            async with bench.scope() as transaction:
                await transaction.enlist(unregistered)


async def test_transactions_of_two_coordinators_do_not_nest() -> None:
    async with open_engine() as one, open_engine() as two:
        with pytest.raises(ConfigurationError, match="another coordinator"):
            async with one.scope(), two.scope():
                pass


async def test_second_last_resource_is_rejected() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    async with open_engine(a, b) as bench:
        with pytest.raises(ConfigurationError, match="at most one"):
            async with bench.scope() as transaction:
                await transaction.enlist(a, last_resource=True)
                await transaction.enlist(b, last_resource=True)


async def test_heuristic_outcome_is_raised_and_stored_for_operator() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    a.endings["commit"] = BranchOutcome(
        BranchOutcomeKind.HEURISTIC_ROLLBACK, "a person rolled it back"
    )
    async with open_engine(a, b) as bench:
        with pytest.raises(HeuristicOutcome, match="a person rolled it back"):
            async with bench.scope() as transaction:
                await transaction.enlist(a)
                await transaction.enlist(b)
        incidents = await bench.log.incidents()
        assert [i.participant for i in incidents] == ["a"]
        assert b.calls == ["prepare", "commit"]


async def test_close_waits_for_phase_two_and_aborts_active_transactions() -> None:
    a, b = ScriptedParticipant("a"), ScriptedParticipant("b")
    release = a.hold("commit")
    async with open_engine(a, b) as bench:
        async with bench.scope(timeout=0.02) as transaction:
            await transaction.enlist(a)

        async def works() -> None:
            async with bench.scope() as transaction:
                await transaction.enlist(b)
                await until(lambda: transaction.is_over)

        working = asyncio.create_task(works())
        await until(lambda: len(bench.engine.drivers) == 2)
        stopping = asyncio.create_task(bench.engine.stop())
        with pytest.raises(TransactionAborted, match="closing"):
            await working
        assert not stopping.done()
        release.set()
        await stopping
        assert not a.prepared
        with pytest.raises(TransactionError, match="closing"):
            async with bench.scope():
                pass


async def test_published_event_is_rejected_only_in_one_phase() -> None:
    a = OnePhaseParticipant("a")
    release = a.hold("commit_one_phase")
    async with open_engine(a) as bench:

        async def body() -> None:
            async with bench.scope() as transaction:
                await transaction.enlist(a, one_phase=True)

        task = asyncio.create_task(body())
        await until(lambda: "commit_one_phase" in a.calls)
        driver = next(iter(bench.engine.drivers.values()))
        assert driver.core.phase is Phase.ONE_PHASE
        with pytest.raises(TransactionError):
            driver.post(Published())
        driver.started_at -= 5
        await bench.engine.members.send_heartbeat(bench.engine.cluster.build_heartbeat())
        alive = await bench.engine.members.alive()
        assert not alive[bench.engine.member].in_flight
        release.set()
        await task
