"""Rules for which branches a sweep recovers, and when."""

from __future__ import annotations

from syncpoint.coordinator.engine.recovery_rules import InDoubtTracker
from syncpoint.coordinator.events import AbortRequested, Commit, Decided
from syncpoint.coordinator.log.base import DecisionRecord
from syncpoint.coordinator.members.base import Heartbeat, InFlightTransaction
from syncpoint.coordinator.model import ABORT, Branch, MemberId, TransactionId
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.protocol.values import ID, A, commit

OWNER = A.xid.member
TIMEOUT_MAX = 10.0


def judged(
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


def test_it_acts_on_what_it_saw_twice() -> None:
    """A branch must be observed twice, even if there is no other reason to wait."""
    watch = InDoubtTracker(0.0)
    assert judged(watch, 0.0) == []
    assert judged(watch, 0.1) == [ID]


def test_what_was_gone_in_between_was_not_seen_twice() -> None:
    watch = InDoubtTracker(0.0)
    assert judged(watch, 0.0) == []
    watch.select_cases(now=0.1, alive={}, seen=[], records={}, driven_here=())
    assert judged(watch, 0.2) == []


def test_what_a_dead_member_left_is_acted_on_at_once() -> None:
    """A dead member's branch is recovered without waiting for its deadline."""
    assert judged(InDoubtTracker(TIMEOUT_MAX), 0.0, beats=None) == [ID]


def test_a_standing_record_is_acted_on_at_once() -> None:
    """A recorded decision is applied at the second observation, whatever the deadline."""
    for record in (DecisionRecord(ID, commit(A)), DecisionRecord(ID, ABORT)):
        watch = InDoubtTracker(TIMEOUT_MAX)
        assert judged(watch, 0.0, left=5.0, record=record) == []
        assert judged(watch, 0.1, left=4.9, record=record) == [ID]


def test_it_is_live_until_its_deadline_by_the_own_clock_from_first_sight() -> None:
    """The deadline runs on the sweeper's monotonic clock, from the first observation."""
    watch = InDoubtTracker(TIMEOUT_MAX)
    assert judged(watch, 100.0, left=5.0) == []
    assert judged(watch, 104.9, left=5.0) == []  # whatever the member says now
    assert judged(watch, 105.0, left=5.0) == [ID]


def test_what_is_never_published_is_live_for_the_longest_deadline() -> None:
    watch = InDoubtTracker(TIMEOUT_MAX)
    assert judged(watch, 0.0) == []
    assert judged(watch, TIMEOUT_MAX - 0.1) == []
    assert judged(watch, TIMEOUT_MAX) == [ID]


def test_three_beats_without_it_say_that_its_member_has_ended_it() -> None:
    """A member whose heartbeats no longer list a transaction has ended it."""
    watch = InDoubtTracker(TIMEOUT_MAX)
    assert judged(watch, 0.0, beats=4) == []
    assert judged(watch, 0.2, beats=6) == []
    assert judged(watch, 0.3, beats=7) == [ID]


def test_what_this_process_drives_is_left_alone() -> None:
    watch = InDoubtTracker(0.0)
    for now in (0.0, 0.1, 0.2):
        cases = watch.select_cases(now=now, alive={}, seen=[A], records={}, driven_here=[ID])
        assert cases == []


def test_a_copy_of_a_database_has_the_branch_as_well() -> None:
    """A branch that exists in two databases is recovered in one of them at a time."""
    copied = Branch(A.xid, "a copy")
    watch = InDoubtTracker(TIMEOUT_MAX)
    (case,) = watch.select_cases(now=0.0, alive={}, seen=[A, copied], records={}, driven_here=())
    assert case.branches == (A,)
    core = TransactionStateMachine.in_doubt(ID, [copied])
    core.step(AbortRequested("found"))
    assert core.step(Decided(commit(A), ended=frozenset({A.id}))) == [Commit(copied)]
