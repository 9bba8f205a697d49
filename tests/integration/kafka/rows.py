"""The outcome table: for every state of an id, what EndTxn v0 answers and what is made of it."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import Branch, BranchOutcomeKind, Verdict
from syncpoint.participants.kafka.twophase.completion import KafkaBranchToken
from tests.integration.kafka import ids
from tests.integration.kafka.ids import Place, ended, producer_of

FINISHED = BranchOutcomeKind.FINISHED
HEURISTIC_COMMIT = BranchOutcomeKind.HEURISTIC_COMMIT
HEURISTIC_ROLLBACK = BranchOutcomeKind.HEURISTIC_ROLLBACK
HAZARD = BranchOutcomeKind.HEURISTIC_HAZARD
CANNOT_TELL = None


class Row(msgspec.Struct, frozen=True):
    """An id's state and how far its epoch is above the saved one; the codes of EndTxn v0 to commit
    and abort; then what becomes of a commit, a rollback, and of a last resource that is asked."""

    make: Callable[[Place], Awaitable[Branch]]
    state: tuple[str, int] | None
    codes: tuple[int, int]
    commit: BranchOutcomeKind
    roll_back: BranchOutcomeKind
    ask: tuple[Verdict | None, Verdict | None]


COMMITTED = (Verdict.COMMIT, Verdict.COMMIT)
ABORTED = (Verdict.ABORT, Verdict.ABORT)
NOBODY_KNOWS = (CANNOT_TELL, CANNOT_TELL)

ROWS = {
    "open": Row(
        ids.open_,
        ("Ongoing", 0), (0, 0), FINISHED, FINISHED, (Verdict.COMMIT, Verdict.ABORT),
    ),
    "committed": Row(
        ended(commit=True),
        ("CompleteCommit", 0), (0, 48), FINISHED, HEURISTIC_COMMIT, COMMITTED,
    ),
    "aborted": Row(
        ended(commit=False),
        ("CompleteAbort", 0), (48, 0), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "committed by EndTxn v5": Row(
        ended(commit=True, version=5),
        ("CompleteCommit", 1), (47, 47), FINISHED, HEURISTIC_COMMIT, COMMITTED,
    ),
    "aborted by EndTxn v5": Row(
        ended(commit=False, version=5),
        ("CompleteAbort", 1), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "timed out": Row(
        ids.timed_out,
        ("CompleteAbort", 1), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "fenced by us while it was open": Row(
        ids.fenced_while_open,
        ("Empty", 2), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "fenced by us after an abort": Row(
        ids.fenced_after_abort,
        ("Empty", 1), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "a stranger began a producer": Row(
        ids.taken_by_a_stranger,
        ("Empty", 2), (47, 47), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
    "a stranger's own transaction": Row(
        ids.strangers_own,
        ("Ongoing", 2), (47, 47), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
    "a stranger's own commit": Row(
        ids.strangers_own_committed,
        ("CompleteCommit", 2), (47, 47), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
    "never seen, or forgotten": Row(
        ids.never_seen,
        None, (49, 49), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
    "another producer's commit": Row(
        ids.of_another_producer,
        ("CompleteCommit", 0), (49, 49), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
    "nothing was added": Row(
        ids.nothing_added,
        ("Empty", 0), (48, 48), HAZARD, FINISHED, NOBODY_KNOWS,
    ),
}  # fmt: skip

ACTIONS = (
    "commit code", "abort code", "commit", "roll back", "ask to commit", "ask to abort"
)  # fmt: skip


async def check(place: Place, name: str, action: str) -> None:
    """Bring a fresh id into the state, act, and compare; twice, since everything is repeatable."""
    row = ROWS[name]
    branch = await row.make(place)
    await _check_state(place, branch, row)
    match action:
        case "commit code" | "abort code":
            commit = action == "commit code"
            assert await place.end(branch, commit=commit) == row.codes[not commit]
        case "commit":
            for recent in (True, False):
                ending = await place.finisher.commit(branch, recent=recent)
                assert ending.kind is row.commit, ending
                _check_evidence(branch, ending.kind, ending.evidence)
        case "roll back":
            for _ in range(2):
                ending = await place.finisher.rollback(branch)
                assert ending.kind is row.roll_back, ending
                _check_evidence(branch, ending.kind, ending.evidence)
            if row.roll_back is FINISHED and row.state is not None:
                await _check_fenced(place, branch)
        case "ask to commit" | "ask to abort":
            commit = action == "ask to commit"
            await _check_answers(place, branch, row.ask[not commit], commit)


async def _check_state(place: Place, branch: Branch, row: Row) -> None:
    found = await place.cluster.describe(str(branch.xid))
    if row.state is None:
        assert found is None
    else:
        assert found is not None
        raised = found.producer.epoch - producer_of(branch).epoch
        assert (found.state, raised) == row.state


def _check_evidence(branch: Branch, kind: BranchOutcomeKind, evidence: str) -> None:
    assert bool(evidence) is (kind is not FINISHED)
    if evidence:
        token = KafkaBranchToken.decode(branch.token)
        assert token is not None and str(branch.xid) in evidence
        assert f"producer id {token.producer_id}, epoch {token.epoch}" in evidence


async def _check_answers(
    place: Place, branch: Branch, expected: Verdict | None, commit: bool
) -> None:
    """Once it has answered, every later answer is the same, whatever is asked for."""
    if expected is CANNOT_TELL:
        with pytest.raises(ConfigurationError, match="cannot be told any more") as caught:
            await place.finisher.resolve_last_resource(branch, commit=commit)
        assert str(branch.xid) in str(caught.value)
        return
    for each in (commit, not commit, commit):
        assert await place.finisher.resolve_last_resource(branch, commit=each) is expected
    if expected is Verdict.ABORT:
        await _check_fenced(place, branch)


async def _check_fenced(place: Place, branch: Branch) -> None:
    """The producer that wrote the branch cannot begin anew: it may only have been paused."""
    found = await place.settled(branch)
    assert found is not None and found.state != "Ongoing"
    producer = producer_of(branch)
    if producer.producer_id == found.producer.producer_id:
        assert await place.add(branch.xid, producer) == 47
