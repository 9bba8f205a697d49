"""The outcome table: the EndTxn v0 codes and branch outcomes for each transaction state."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec
import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import Branch, BranchOutcomeKind, Verdict
from syncpoint.participants.kafka.twophase.completion import KafkaBranchToken
from tests.integration.kafka import transaction_states
from tests.integration.kafka.transaction_states import BranchFactory, ended, get_producer

FINISHED = BranchOutcomeKind.FINISHED
HEURISTIC_COMMIT = BranchOutcomeKind.HEURISTIC_COMMIT
HEURISTIC_ROLLBACK = BranchOutcomeKind.HEURISTIC_ROLLBACK
HAZARD = BranchOutcomeKind.HEURISTIC_HAZARD
UNKNOWN = None


class Row(msgspec.Struct, frozen=True):
    """Expectations for one state of a transactional id.

    In order: the state and the epoch's increase over the saved one; the EndTxn v0 codes for commit
    and abort; the outcomes of a commit and a rollback; the verdicts as a last resource.
    """

    make: Callable[[BranchFactory], Awaitable[Branch]]
    state: tuple[str, int] | None
    codes: tuple[int, int]
    commit: BranchOutcomeKind
    roll_back: BranchOutcomeKind
    ask: tuple[Verdict | None, Verdict | None]


COMMITTED = (Verdict.COMMIT, Verdict.COMMIT)
ABORTED = (Verdict.ABORT, Verdict.ABORT)
ALWAYS_UNKNOWN = (UNKNOWN, UNKNOWN)

ROWS = {
    "open": Row(
        transaction_states.open_,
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
        transaction_states.timed_out,
        ("CompleteAbort", 1), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "fenced by us while it was open": Row(
        transaction_states.fenced_while_open,
        ("Empty", 2), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "fenced by us after an abort": Row(
        transaction_states.fenced_after_abort,
        ("Empty", 1), (47, 47), HEURISTIC_ROLLBACK, FINISHED, ABORTED,
    ),
    "another client initialized a producer": Row(
        transaction_states.taken_by_other_client,
        ("Empty", 2), (47, 47), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
    "another client's transaction": Row(
        transaction_states.foreign_transaction,
        ("Ongoing", 2), (47, 47), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
    "another client's commit": Row(
        transaction_states.foreign_commit,
        ("CompleteCommit", 2), (47, 47), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
    "never seen, or forgotten": Row(
        transaction_states.never_seen,
        None, (49, 49), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
    "another producer's commit": Row(
        transaction_states.committed_by_other_producer,
        ("CompleteCommit", 0), (49, 49), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
    "nothing was added": Row(
        transaction_states.nothing_added,
        ("Empty", 0), (48, 48), HAZARD, FINISHED, ALWAYS_UNKNOWN,
    ),
}  # fmt: skip

ACTIONS = (
    "commit code", "abort code", "commit", "roll back", "ask to commit", "ask to abort"
)  # fmt: skip


async def check(factory: BranchFactory, name: str, action: str) -> None:
    """Bring a new id into the state, perform the action and compare; repeat to test idempotence."""
    row = ROWS[name]
    branch = await row.make(factory)
    await _check_state(factory, branch, row)
    match action:
        case "commit code" | "abort code":
            commit = action == "commit code"
            assert await factory.end(branch, commit=commit) == row.codes[not commit]
        case "commit":
            for recent in (True, False):
                outcome = await factory.finisher.commit(branch, recent=recent)
                assert outcome.kind is row.commit, outcome
                _check_evidence(branch, outcome.kind, outcome.evidence)
        case "roll back":
            for _ in range(2):
                outcome = await factory.finisher.rollback(branch)
                assert outcome.kind is row.roll_back, outcome
                _check_evidence(branch, outcome.kind, outcome.evidence)
            if row.roll_back is FINISHED and row.state is not None:
                await _check_fenced(factory, branch)
        case "ask to commit" | "ask to abort":
            commit = action == "ask to commit"
            await _check_last_resource(factory, branch, row.ask[not commit], commit)


async def _check_state(factory: BranchFactory, branch: Branch, row: Row) -> None:
    description = await factory.cluster.describe(str(branch.xid))
    if row.state is None:
        assert description is None
    else:
        assert description is not None
        raised = description.producer.epoch - get_producer(branch).epoch
        assert (description.state, raised) == row.state


def _check_evidence(branch: Branch, kind: BranchOutcomeKind, evidence: str) -> None:
    assert bool(evidence) is (kind is not FINISHED)
    if evidence:
        token = KafkaBranchToken.decode(branch.token)
        assert token is not None and str(branch.xid) in evidence
        assert f"producer id {token.producer_id}, epoch {token.epoch}" in evidence


async def _check_last_resource(
    factory: BranchFactory, branch: Branch, expected: Verdict | None, commit: bool
) -> None:
    """Check that the first verdict is final, whichever outcome is requested later."""
    if expected is UNKNOWN:
        with pytest.raises(ConfigurationError, match="can no longer be determined") as caught:
            await factory.finisher.resolve_last_resource(branch, commit=commit)
        assert str(branch.xid) in str(caught.value)
        return
    for requested in (commit, not commit, commit):
        assert await factory.finisher.resolve_last_resource(branch, commit=requested) is expected
    if expected is Verdict.ABORT:
        await _check_fenced(factory, branch)


async def _check_fenced(factory: BranchFactory, branch: Branch) -> None:
    """Check that the branch's producer, which may only be paused, cannot start again."""
    description = await factory.settled(branch)
    assert description is not None and description.state != "Ongoing"
    producer = get_producer(branch)
    if producer.producer_id == description.producer.producer_id:
        assert await factory.add(branch.xid, producer) == 47
