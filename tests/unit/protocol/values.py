"""Constants and helpers shared by the protocol tests."""

from __future__ import annotations

from collections.abc import Sequence

from syncpoint.coordinator.events import (
    Action,
    AskLastResource,
    Commit,
    CommitOnePhase,
    CommitRequested,
    CommitWithDecision,
    Decide,
    Decided,
    Enlisted,
    Event,
    Finished,
    Forget,
    Prepare,
    RecordAnswer,
    ReportHeuristic,
    Resolved,
    ResourceDecided,
    Rollback,
    Voted,
)
from syncpoint.coordinator.model import (
    Branch,
    BranchId,
    Decision,
    HeldLock,
    LogId,
    MemberId,
    RunId,
    SagaStart,
    TransactionId,
    Verdict,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.protocol import TransactionStateMachine

ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11")
OTHER_ID = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a12")

PREPARED = Vote(VoteKind.PREPARED)
READY = Vote(VoteKind.READY)
READ_ONLY = Vote(VoteKind.READ_ONLY)
ABORTED = Vote(VoteKind.ABORTED, reason="duplicate key", retryable=False)


def branch(name: str, *, transaction: TransactionId = ID) -> Branch:
    """Return the branch called `name`. The same name always gives the same branch id."""
    digits = name.encode().hex().rjust(16, "0")[-16:]
    return Branch(
        Xid(LogId("10" * 8), MemberId("20" * 8), transaction, BranchId(digits)), participant=name
    )


A, B, K = branch("A"), branch("B"), branch("K")


def start(saga: str) -> SagaStart:
    """Return a deterministic start record for a saga id."""
    return SagaStart(saga, RunId(OTHER_ID), "place_order", b"")


def lock(name: str) -> HeldLock:
    """Return a lock with a deterministic ticket."""
    return HeldLock(name, OTHER_ID)


def commit(*branches: Branch) -> Decision:
    return Decision(Verdict.COMMIT, branches)


def delegated(*branches: Branch, to: Branch = K) -> Decision:
    return Decision(Verdict.DELEGATED, branches, to)


def steps(transaction: TransactionStateMachine, *events: Event) -> list[Action]:
    """Apply the events in order and return the actions of the last one."""
    actions: list[Action] = []
    for event in events:
        actions = transaction.step(event)
    return actions


def preparing(*branches: Branch, handed: bool = False) -> TransactionStateMachine:
    """A transaction whose branches have been asked to prepare."""
    transaction = TransactionStateMachine(ID, votes_shared=handed)
    steps(transaction, *(Enlisted(item, last_resource=item == K) for item in branches))
    steps(transaction, CommitRequested())
    return transaction


def proposed(*branches: Branch) -> TransactionStateMachine:
    """A transaction whose commit, or delegation, has been proposed."""
    transaction = preparing(*branches)
    steps(transaction, *(Voted(item.id, PREPARED) for item in branches))
    return transaction


def snapshot_state(transaction: TransactionStateMachine) -> dict[str, object]:
    """Return a deep snapshot of a transaction's state, for comparison after a later step."""
    held: dict[str, object] = {}
    for slot in TransactionStateMachine.__slots__:
        value = getattr(transaction, slot)
        held[slot] = dict(value) if isinstance(value, dict) else value
    return held


def describe_decision(decision: Decision) -> str:
    named = " ".join(item.participant for item in decision.branches)
    words = [str(decision.verdict), named]
    if decision.last_resource is not None:
        words.append(f"to {decision.last_resource.participant}")
    return " ".join(word for word in words if word)


def describe(action: Action, names: dict[BranchId, str]) -> str:
    """Format an action for a transcript."""
    match action:
        case Decide(decision, claims, attachment, sagas, locks):
            held = f", claiming {' '.join(claim.key for claim in claims)}" if claims else ""
            noted = f", with {attachment.decode()!r}" if attachment else ""
            begun = f", starting {' '.join(start.saga for start in sagas)}" if sagas else ""
            under = f", under {' '.join(lock.name for lock in locks)}" if locks else ""
            return f"Decide {describe_decision(decision)}{held}{noted}{begun}{under}"
        case CommitWithDecision(target, decision):
            return f"CommitWithDecision {target.participant}: {describe_decision(decision)}"
        case Prepare(target, may_delegate=True):
            return f"Prepare {target.participant}, or be the last resource"
        case Prepare(target, carries=True):
            return f"Prepare {target.participant}, or stay open"
        case AskLastResource(last_resource, commit):
            return (
                f"AskLastResource {last_resource.participant} to {'commit' if commit else 'abort'}"
            )
        case RecordAnswer(verdict):
            return f"RecordAnswer {verdict}"
        case Forget(branch_id):
            return f"Forget {names.get(branch_id, branch_id)}"
        case ReportHeuristic(reported, ending):
            return f"Report {reported.participant}: {ending.kind} ({ending.evidence})"
        case Prepare(target) | CommitOnePhase(target) | Commit(target) | Rollback(target):
            return f"{type(action).__name__} {target.participant}"


def describe_event(event: Event) -> str:
    """Format an event for a transcript."""
    match event:
        case Enlisted(enlisted, vote):
            text = f" {vote.kind}" if vote is not None else ""
            return f"Enlisted {enlisted.participant}{text}"
        case Voted(branch_id, vote):
            return f"Voted {_name(branch_id)} {vote.kind}"
        case Finished(branch_id, ending):
            return f"Finished {_name(branch_id)} {ending.kind}"
        case Decided(decision, _, answer):
            answered = f", answered {answer}" if answer is not None else ""
            return f"Decided {describe_decision(decision)}{answered}"
        case ResourceDecided(verdict) | Resolved(verdict):
            return f"{type(event).__name__} {verdict}"
    return type(event).__name__


def _name(branch_id: BranchId) -> str:
    return bytes.fromhex(branch_id).lstrip(b"\0").decode(errors="replace")


def kinds(actions: Sequence[Action]) -> list[str]:
    """Return the actions as sorted text, since their order is irrelevant."""
    return sorted(describe(action, {}) for action in actions)
