"""Design rules for handling the log's responses. Each test's docstring states one rule."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import (
    AbortRequested,
    ClaimConflict,
    Commit,
    CommitRequested,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    Forget,
    ProposalRejected,
    ReportHeuristic,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from syncpoint.coordinator.model import (
    ABORT,
    BranchOutcome,
    BranchOutcomeKind,
    Claim,
    Decision,
    Outcome,
    Verdict,
)
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from tests.unit.protocol.values import (
    ID,
    OTHER_ID,
    PREPARED,
    READ_ONLY,
    A,
    B,
    K,
    commit,
    delegated,
    kinds,
    preparing,
    proposed,
    steps,
)

KEY = Claim("key", "order-7")


def test_recovery_proposes_abort_when_record_is_missing() -> None:
    """Recovery must propose abort, then apply the recorded decision."""
    recovery = TransactionStateMachine.in_doubt(ID, [A])
    with pytest.raises(ProtocolError):
        recovery.step(Finished(A.id))
    assert recovery.step(AbortRequested()) == [Decide(ABORT)]
    assert recovery.outcome is None


def test_rejected_proposal_is_not_abort() -> None:
    """A coordinator that may have committed reports unknown and touches no branch."""
    for transaction in (proposed(A), TransactionStateMachine.in_doubt(ID, [A])):
        steps(transaction, AbortRequested())
        assert transaction.step(ProposalRejected()) == []
        assert (transaction.phase, transaction.outcome) == (Phase.UNKNOWN, Outcome.UNKNOWN)


def test_rejected_proposal_with_handed_votes_is_unknown() -> None:
    """Only a coordinator that neither proposed commit nor handed on the votes reports aborted."""
    transaction = preparing(A, handed=True)
    assert transaction.step(AbortRequested()) == [Decide(ABORT)]
    assert transaction.step(ProposalRejected()) == []
    assert transaction.outcome is Outcome.UNKNOWN


def test_unknown_outcome_still_ends_read_only_session() -> None:
    """A branch that may be prepared is left alone; a read-only one need not stay open."""
    transaction = preparing(A, B)
    steps(transaction, Voted(A.id, PREPARED), Voted(B.id, READ_ONLY))
    assert transaction.step(ProposalRejected()) == [Rollback(B)]
    assert transaction.step(Finished(B.id)) == []
    assert transaction.phase is Phase.UNKNOWN
    assert kinds(transaction.step(Decided(commit(A)))) == ["Commit A"]


def test_unknown_outcome_leaves_handed_branches() -> None:
    """Handed branches are left alone, since another daemon may be committing them."""
    transaction = TransactionStateMachine(ID, votes_shared=True)
    steps(transaction, Enlisted(A, PREPARED), Enlisted(B, READ_ONLY), CommitRequested())
    assert transaction.step(ProposalRejected()) == []


def test_unknown_outcome_leaves_recovered_branches() -> None:
    """Recovery did not prepare the branches, so another process may be committing them."""
    transaction = TransactionStateMachine.in_doubt(ID, [A])
    steps(transaction, AbortRequested(), Voted(A.id, READ_ONLY))
    assert transaction.step(ProposalRejected()) == []


def test_abort_needs_no_record() -> None:
    """An abort needs no record as long as no commit was proposed and no votes were handed on."""
    transaction = preparing(A)
    assert transaction.step(AbortRequested()) == [Rollback(A)]
    assert transaction.outcome is Outcome.ABORTED


def test_commit_after_unrecorded_abort_is_rejected() -> None:
    """No process can commit after such an abort, so a recorded commit is a bug."""
    for standing in (commit(A), delegated(A)):
        transaction = preparing(A)
        steps(transaction, AbortRequested())
        with pytest.raises(ProtocolError):
            transaction.step(Decided(standing))


def test_abort_with_idempotency_key_is_recorded() -> None:
    """The next attempt starts only after the previous attempt's abort is recorded."""
    transaction = TransactionStateMachine(ID, claims=(KEY,))
    steps(transaction, Enlisted(A))
    assert Decide(ABORT) in transaction.step(AbortRequested())


def test_claim_conflict_rejects_commit() -> None:
    """A claim conflict rejects the proposal, but does not by itself abort the transaction."""
    transaction = TransactionStateMachine(ID, claims=(KEY,))
    assert steps(transaction, Enlisted(A), CommitRequested(), Voted(A.id, PREPARED)) == [
        Decide(commit(A), (KEY,))
    ]
    assert transaction.step(ClaimConflict(KEY, OTHER_ID)) == [Decide(ABORT)]
    assert transaction.outcome is None


def test_own_claim_is_not_a_conflict() -> None:
    """A claim that names this transaction means it committed, so abort is not proposed."""
    transaction = TransactionStateMachine(ID, claims=(KEY,))
    steps(transaction, Enlisted(A), CommitRequested(), Voted(A.id, PREPARED))
    with pytest.raises(ProtocolError):
        transaction.step(ClaimConflict(KEY, ID))


def test_attachment_is_recorded_with_decision() -> None:
    """An attachment is a few bytes that must be decided together with the outcome."""
    transaction = TransactionStateMachine(ID)
    steps(transaction, Enlisted(A, one_phase=True), CommitRequested(b"result"))
    assert transaction.step(Voted(A.id, PREPARED)) == [Decide(commit(A), (), b"result")]


# Branch outcomes, and the outcome reported to the caller.


def test_late_prepare_is_rolled_back_again() -> None:
    """A PREPARE that lands after its ROLLBACK leaves a branch that must be rolled back again."""
    transaction = preparing(A)
    steps(transaction, AbortRequested(), Finished(A.id))
    assert transaction.phase is Phase.ENDED
    assert transaction.step(Voted(A.id, PREPARED)) == [Rollback(A)]
    steps(transaction, Finished(A.id))
    assert transaction.phase is Phase.ENDED


def test_transaction_end_waits_for_second_rollback() -> None:
    """The response to a rollback that overtook its PREPARE does not end the transaction."""
    transaction = preparing(A)
    steps(transaction, AbortRequested(), Voted(A.id, PREPARED))
    phases = []
    for _ in range(2):
        steps(transaction, Finished(A.id))
        phases.append(transaction.phase)
    assert phases == [Phase.ROLLING_BACK, Phase.ENDED]


def test_prepared_branch_is_completed_despite_completion_record() -> None:
    """I7: no orphan branch, also after its database came back from a backup."""
    recovery = TransactionStateMachine.in_doubt(ID, [A])
    steps(recovery, AbortRequested())
    assert recovery.step(Decided(commit(A), frozenset({A.id}))) == [Commit(A)]


def test_completion_records_cover_only_named_branches() -> None:
    """I9: a commit record is deleted only when every named branch has acknowledged."""
    transaction = preparing(A, B)
    steps(transaction, Voted(A.id, PREPARED), Voted(B.id, READ_ONLY), Decided(commit(A)))
    assert transaction.step(Finished(B.id)) == []
    assert transaction.step(Finished(A.id)) == [Forget(A.id)]


def test_heuristic_outcome_is_not_acknowledged() -> None:
    """A branch that cannot complete safely is reported to an operator with the evidence."""
    transaction = proposed(A)
    steps(transaction, Decided(commit(A)))
    ending = BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, "pg_xact_status says aborted")
    assert transaction.step(Finished(A.id, ending)) == [ReportHeuristic(A, ending)]
    assert transaction.heuristic == ((A, ending),)
    assert (transaction.phase, transaction.outcome) == (Phase.ENDED, Outcome.COMMITTED)


def test_aborted_transaction_has_reason() -> None:
    """An abort by another process is reported as such, and is retryable."""
    transaction = proposed(A)
    steps(transaction, Decided(ABORT))
    assert transaction.reason
    assert transaction.retryable


def test_committed_transaction_has_no_reason() -> None:
    """An abort request that came too late leaves no reason on a committed transaction."""
    transaction = proposed(A)
    steps(transaction, AbortRequested("the deadline", retryable=True), Decided(commit(A)))
    assert (transaction.reason, transaction.retryable) == ("", False)


@pytest.mark.parametrize("verdict_of", [ResourceDecided, Resolved])
def test_last_resource_result_is_commit_or_abort(verdict_of: type) -> None:
    """The register holds one of three values; a last resource's result is one of two."""
    transaction = proposed(A, K)
    steps(transaction, Decided(delegated(A)))
    if verdict_of is Resolved:
        steps(transaction, ResourceDecided(Verdict.COMMIT))
    with pytest.raises(ProtocolError):
        transaction.step(verdict_of(Verdict.DELEGATED))


def test_last_resource_recorded_result_is_reused() -> None:
    """A result that another replica recorded is used without asking the last resource again."""
    transaction = proposed(A, K)
    steps(transaction, AbortRequested(), Decided(delegated(A)))
    assert transaction.step(Decided(delegated(A), answer=Verdict.COMMIT)) == [Commit(A)]
    assert transaction.step(ResourceDecided(Verdict.COMMIT)) == []


def test_last_resource_contradicting_result_is_rejected() -> None:
    """I3: the register and the last resource's result are each written once."""
    transaction = proposed(A, K)
    steps(
        transaction,
        Decided(delegated(A)),
        ResourceDecided(Verdict.COMMIT),
        Resolved(Verdict.COMMIT),
    )
    contradictions: list[Event] = [
        Decided(delegated(A), answer=Verdict.ABORT),
        ResourceDecided(Verdict.ABORT),
        Resolved(Verdict.ABORT),
        Decided(Decision(Verdict.COMMIT, (A,))),
    ]
    for event in contradictions:
        with pytest.raises(ProtocolError):
            transaction.step(event)
