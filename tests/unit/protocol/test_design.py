"""Design rules of the transaction state machine. Each test's docstring states one rule."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.events import (
    AbortRequested,
    AskLastResource,
    Commit,
    CommitOnePhase,
    CommitRequested,
    Decide,
    Decided,
    Enlisted,
    Event,
    Prepare,
    Published,
    RecordAnswer,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from syncpoint.coordinator.model import ABORT, Branch, Claim, Outcome, Verdict, Vote, VoteKind
from syncpoint.coordinator.protocol import Phase, TransactionStateMachine
from tests.unit.protocol.values import (
    ID,
    OTHER_ID,
    PREPARED,
    READ_ONLY,
    A,
    B,
    K,
    branch,
    commit,
    delegated,
    kinds,
    preparing,
    proposed,
    start,
    steps,
)

KEY = Claim("key", "order-7")


def test_abort_during_commit_proposal_does_not_roll_back() -> None:
    """An AbortRequested while a commit proposal is out yields only Decide, never Rollback."""
    assert proposed(A).step(AbortRequested()) == [Decide(ABORT)]


def test_abort_is_proposed_once() -> None:
    """Decide means: propose until the log responds. A second abort request adds nothing."""
    transaction = proposed(A)
    steps(transaction, AbortRequested("first"))
    assert transaction.step(AbortRequested("second")) == []
    assert transaction.reason == "first"


def test_delegation_is_a_register_value() -> None:
    """Delegation is a third value of the register, not separate metadata."""
    transaction = preparing(A, K)
    steps(transaction, Voted(K.id, PREPARED))
    assert transaction.step(Voted(A.id, PREPARED)) == [Decide(delegated(A))]


def test_delegation_is_recorded_before_last_resource_commits() -> None:
    """The delegation is recorded before EndTxn(commit) is sent."""
    assert proposed(A, K).step(Decided(delegated(A))) == [AskLastResource(K, commit=True)]


def test_last_resource_result_is_recorded_before_second_phase() -> None:
    """The last resource's result is recorded before any other branch is completed."""
    transaction = proposed(A, K)
    steps(transaction, Decided(delegated(A)))
    assert transaction.step(ResourceDecided(Verdict.COMMIT)) == [RecordAnswer(Verdict.COMMIT)]
    assert transaction.step(Resolved(Verdict.COMMIT)) == [Commit(A)]


def test_last_resource_recorded_result_wins() -> None:
    """The first recorded result wins: coordinators apply it, not the response they received."""
    transaction = proposed(A, K)
    steps(transaction, Decided(delegated(A)), ResourceDecided(Verdict.ABORT))
    assert transaction.step(Resolved(Verdict.COMMIT)) == [Commit(A)]


def test_recovery_asks_last_resource_to_abort() -> None:
    """After a delegation, only its proposer asks the last resource to commit."""
    recovery = TransactionStateMachine.in_doubt(ID, [A])
    steps(recovery, AbortRequested())
    assert recovery.step(Decided(delegated(A))) == [AskLastResource(K, commit=False)]


def test_last_resource_is_not_rolled_back_after_its_result() -> None:
    """A last resource with a result is not completed again, which could erase that result."""
    transaction = proposed(A, K)
    steps(
        transaction, Decided(delegated(A)), ResourceDecided(Verdict.ABORT, "fenced", retryable=True)
    )
    assert transaction.step(Resolved(Verdict.ABORT)) == [Rollback(A)]
    assert (transaction.reason, transaction.retryable) == ("fenced", True)


def test_last_resource_late_vote_is_ignored() -> None:
    """A last resource that may commit is not touched, since its commit is the decision."""
    transaction = preparing(A, K, handed=True)
    steps(transaction, Voted(A.id, PREPARED), AbortRequested(), Decided(delegated(A)))
    steps(transaction, ResourceDecided(Verdict.COMMIT), Resolved(Verdict.COMMIT))
    assert transaction.step(Voted(K.id, PREPARED)) == []


def test_read_only_branch_completes_after_decision() -> None:
    """A read-only branch takes no part in the record and is ended after the decision."""
    transaction = preparing(A, B)
    steps(transaction, Voted(B.id, READ_ONLY))
    assert transaction.step(Voted(A.id, PREPARED)) == [Decide(commit(A))]
    assert kinds(transaction.step(Decided(commit(A)))) == ["Commit A", "Commit B"]


def test_one_phase_commit_for_single_private_branch() -> None:
    """A single unprepared local branch commits in one phase if the id is private."""
    transaction = TransactionStateMachine(ID)
    steps(transaction, Enlisted(A, one_phase=True))
    assert transaction.step(CommitRequested()) == [CommitOnePhase(A)]
    with pytest.raises(ProtocolError):
        transaction.step(Published())
    assert transaction.step(ResourceDecided(Verdict.COMMIT)) == []
    assert (transaction.phase, transaction.outcome) == (Phase.ENDED, Outcome.COMMITTED)


@pytest.mark.parametrize(
    ("transaction", "before", "request_"),
    [
        (
            TransactionStateMachine(ID),
            [Enlisted(A, one_phase=True), Published()],
            CommitRequested(),
        ),
        (
            TransactionStateMachine(ID),
            [Published(), Enlisted(A, one_phase=True)],
            CommitRequested(),
        ),
        (
            TransactionStateMachine(ID, private=False),
            [Enlisted(A, one_phase=True)],
            CommitRequested(),
        ),
        (
            TransactionStateMachine(ID, claims=(KEY,)),
            [Enlisted(A, one_phase=True)],
            CommitRequested(),
        ),
        (
            TransactionStateMachine(ID, votes_shared=True),
            [Enlisted(A, one_phase=True)],
            CommitRequested(),
        ),
        (TransactionStateMachine(ID), [Enlisted(A, one_phase=True)], CommitRequested(b"result")),
        (
            TransactionStateMachine(ID),
            [Enlisted(A, one_phase=True)],
            CommitRequested(sagas=(start("7"),)),
        ),
        (TransactionStateMachine(ID), [Enlisted(A)], CommitRequested()),
        (
            TransactionStateMachine(ID),
            [Enlisted(A, one_phase=True), Enlisted(B, one_phase=True)],
            CommitRequested(),
        ),
    ],
    ids=[
        "published",
        "published-first",
        "known",
        "claims",
        "handed",
        "attachment",
        "saga",
        "cannot",
        "two",
    ],
)
def test_commit_is_recorded_unless_one_phase_applies(
    transaction: TransactionStateMachine, before: list[Event], request_: CommitRequested
) -> None:
    """No header sent, nothing published, no idempotency key, no saga step, not Kafka."""
    steps(transaction, *before)
    assert all(isinstance(action, Prepare) for action in transaction.step(request_))


def test_one_phase_excludes_remote_branch() -> None:
    """A sole writing branch that is remote is prepared already."""
    with pytest.raises(ProtocolError):
        TransactionStateMachine(ID).step(Enlisted(A, PREPARED, one_phase=True))


def test_last_resource_is_limited_to_one() -> None:
    """Its own commit is the decision, and there is one decision."""
    transaction = TransactionStateMachine(ID)
    steps(transaction, Enlisted(K, last_resource=True))
    with pytest.raises(ProtocolError):
        transaction.step(Enlisted(branch("L"), last_resource=True))


def test_kafka_never_commits_in_one_phase() -> None:
    """Kafka never commits in one phase."""
    with pytest.raises(ProtocolError):
        TransactionStateMachine(ID).step(Enlisted(K, one_phase=True, last_resource=True))


def test_commit_covers_only_named_branches() -> None:
    """A prepared branch of a committed transaction that the record does not name is rolled back."""
    sweep = TransactionStateMachine.in_doubt(ID, [B])
    steps(sweep, AbortRequested())
    assert kinds(sweep.step(Decided(commit(A), frozenset({A.id})))) == ["Rollback B"]


def test_commit_record_has_tokens_for_recovery() -> None:
    """A commit record lists its branches with the tokens that another process needs."""
    transaction = preparing(A)
    with_token = Branch(A.xid, A.participant, b"xid8 7711")
    vote = Vote(VoteKind.PREPARED, token=b"xid8 7711")
    assert transaction.step(Voted(A.id, vote)) == [Decide(commit(with_token))]


def test_foreign_branch_is_rejected() -> None:
    """I8: never touch a branch that is not ours."""
    foreign_branch = branch("A", transaction=OTHER_ID)
    with pytest.raises(ProtocolError):
        TransactionStateMachine(ID).step(Enlisted(foreign_branch))
    with pytest.raises(ProtocolError):
        TransactionStateMachine.in_doubt(ID, [foreign_branch])
