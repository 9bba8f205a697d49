"""An open last resource commits only after the log has excluded an abort, in any event order."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.events import (
    Commit,
    CommitOnePhase,
    CommitRequested,
    Decided,
    Enlisted,
    Published,
    Rollback,
    Voted,
)
from syncpoint.coordinator.model import ABORT, Verdict
from syncpoint.coordinator.protocol import TransactionStateMachine
from tests.unit.protocol.explore import EVENTS, _fingerprint, _take
from tests.unit.protocol.values import ID, PREPARED, A, delegated, steps

DELEGATION = Decided(delegated(to=A))
POSSIBLE_EVENTS = [
    *(event for event in EVENTS if not isinstance(event, Decided)),
    DELEGATION,
    Decided(ABORT),
    Decided(delegated(to=A), answer=Verdict.ABORT),
]


def count_checked_commits() -> int:
    """Try every order of events, and fail if the branch commits without its delegation."""
    start = TransactionStateMachine(ID)
    steps(start, Enlisted(A, one_phase=True), Published(by_heartbeat=True), CommitRequested())
    start.step(Voted(A.id, PREPARED, as_last_resource=True))
    frontier = [(start, False)]
    visited = set()
    commits = 0
    while frontier:
        before, has_ended = frontier.pop()
        for event in POSSIBLE_EVENTS:
            step = _take(before, event)
            if step.actions is None:
                continue
            kinds = set(map(type, step.actions))
            assert Commit not in kinds, step
            if CommitOnePhase in kinds:
                commits += 1
                assert event == DELEGATION and not has_ended, f"{step.actions} on {event}"
            ends = has_ended or bool(kinds & {CommitOnePhase, Rollback})
            if (state := (_fingerprint(step.after), ends)) not in visited:
                visited.add(state)
                frontier.append((step.after, ends))
    return commits


def test_open_last_resource_commits_only_on_its_delegation() -> None:
    assert count_checked_commits()


def test_search_finds_commit_that_ignores_a_recorded_abort(monkeypatch) -> None:
    def ignore_answer(machine, event, step=TransactionStateMachine.step):
        is_answered = isinstance(event, Decided) and event.answer is not None
        return step(machine, DELEGATION if is_answered else event)

    monkeypatch.setattr(TransactionStateMachine, "step", ignore_answer)
    with pytest.raises(AssertionError, match="CommitOnePhase"):
        count_checked_commits()
