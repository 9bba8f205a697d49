"""Rules for which branches a sweep recovers, and when."""

from __future__ import annotations

from syncpoint.coordinator.engine.recovery.rules import InDoubtTracker
from syncpoint.coordinator.events import AbortRequested, Commit, Decided
from syncpoint.coordinator.log.base import DecisionRecord
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import ABORT, Branch, MemberId, TransactionId
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.unit.protocol.values import ID, A, commit

OWNER = A.xid.member
MAX_TIMEOUT = 10.0


def run_round(
    watch: InDoubtTracker,
    now: float,
    *,
    beats: int | None = 1,
    left: float | None = None,
    record: DecisionRecord | None = None,
) -> list[TransactionId]:
    """Run one round that observes branch A, and return the branches to recover.

    `beats` is None if the branch's member is dead.
    """
    flights = [] if left is None else [InFlightTransaction(ID, left, "preparing")]
    alive: dict[MemberId, Heartbeat] = {}
    if beats is not None:
        alive[OWNER] = Heartbeat(0, beats, flights)
    cases = watch.select_cases(
        now=now,
        alive=alive,
        seen=[A],
        records={} if record is None else {ID: record},
        driven_here=(),
    )
    return [case.transaction for case in cases]


def test_sweep_waits_for_second_observation() -> None:
    """A branch must be observed twice, even if there is no other reason to wait."""
    watch = InDoubtTracker(0.0)
    assert run_round(watch, 0.0) == []
    assert run_round(watch, 0.1) == [ID]


def test_sweep_requires_consecutive_observations() -> None:
    watch = InDoubtTracker(0.0)
    assert run_round(watch, 0.0) == []
    watch.select_cases(now=0.1, alive={}, seen=[], records={}, driven_here=())
    assert run_round(watch, 0.2) == []


def test_sweep_recovers_dead_member_immediately() -> None:
    """A dead member's branch is recovered without waiting for its deadline."""
    assert run_round(InDoubtTracker(MAX_TIMEOUT), 0.0, beats=None) == [ID]


def test_sweep_completes_recorded_decision_immediately() -> None:
    """A recorded decision is applied at the second observation, whatever the deadline."""
    for record in (DecisionRecord(ID, commit(A)), DecisionRecord(ID, ABORT)):
        watch = InDoubtTracker(MAX_TIMEOUT)
        assert run_round(watch, 0.0, left=5.0, record=record) == []
        assert run_round(watch, 0.1, left=4.9, record=record) == [ID]


def test_sweep_measures_deadline_from_first_observation() -> None:
    """The deadline runs on the sweeper's monotonic clock, from the first observation."""
    watch = InDoubtTracker(MAX_TIMEOUT)
    assert run_round(watch, 100.0, left=5.0) == []
    assert run_round(watch, 104.9, left=5.0) == []  # whatever the member says now
    assert run_round(watch, 105.0, left=5.0) == [ID]


def test_sweep_gives_unpublished_transaction_max_timeout() -> None:
    watch = InDoubtTracker(MAX_TIMEOUT)
    assert run_round(watch, 0.0) == []
    assert run_round(watch, MAX_TIMEOUT - 0.1) == []
    assert run_round(watch, MAX_TIMEOUT) == [ID]


def test_sweep_recovers_transaction_missing_from_three_heartbeats() -> None:
    """A member whose heartbeats no longer list a transaction has ended it."""
    watch = InDoubtTracker(MAX_TIMEOUT)
    assert run_round(watch, 0.0, beats=4) == []
    assert run_round(watch, 0.2, beats=6) == []
    assert run_round(watch, 0.3, beats=7) == [ID]


def test_sweep_skips_own_running_transactions() -> None:
    watch = InDoubtTracker(0.0)
    for now in (0.0, 0.1, 0.2):
        cases = watch.select_cases(now=now, alive={}, seen=[A], records={}, driven_here=[ID])
        assert cases == []


def test_sweep_recovers_cloned_branch_one_database_at_a_time() -> None:
    """A branch that exists in two databases is recovered in one of them at a time."""
    copied = Branch(A.xid, "a copy")
    watch = InDoubtTracker(MAX_TIMEOUT)
    (case,) = watch.select_cases(now=0.0, alive={}, seen=[A, copied], records={}, driven_here=())
    assert case.branches == (A,)
    core = TransactionStateMachine.in_doubt(ID, [copied])
    core.step(AbortRequested("found"))
    assert core.step(Decided(commit(A), ended=frozenset({A.id}))) == [Commit(copied)]
