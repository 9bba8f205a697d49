"""Events and actions: the inputs and outputs of the state machine in `coordinator.protocol`.

An event reports what happened, and an action requests what to do next. Both are immutable values.
The transition table in `coordinator.protocol` defines their order.
"""

from __future__ import annotations

import msgspec

from .model import (
    FINISHED,
    Branch,
    BranchId,
    BranchOutcome,
    Claim,
    Decision,
    HeldLock,
    SagaStart,
    TransactionId,
    Verdict,
    Vote,
)

# Events: what happened.


class Enlisted(msgspec.Struct, frozen=True, gc=False):
    """A branch joined the transaction.

    Attributes:
        vote: Set if the branch has already voted, as a called service does.
        one_phase: The participant can commit without preparing and report the outcome later.
        last_resource: The participant cannot prepare, so its own commit is the decision. A
            transaction has at most one.
        carries: The decision log is in the same database, so this branch's commit can record the
            decision.
    """

    branch: Branch
    vote: Vote | None = None
    one_phase: bool = False
    last_resource: bool = False
    carries: bool = False


class Published(msgspec.Struct, frozen=True, gc=False):
    """The transaction id is about to leave this process, so a commit must be recorded.

    Attributes:
        by_heartbeat: The only cause is the transaction's age.
    """

    by_heartbeat: bool = False


class CommitRequested(msgspec.Struct, frozen=True, gc=False):
    """The application's work is done, and no more branches can enlist.

    Attributes:
        attachment: Bytes to record with the commit.
        sagas: Sagas that start atomically with the commit.
        locks: Locks that must still be held for the commit to be recorded.
        cannot_prepare: A branch whose resource has prepared transactions disabled. It records the
            decision if it can, or else commits in one phase if all other branches are read-only.
    """

    attachment: bytes = b""
    sagas: tuple[SagaStart, ...] = ()
    locks: tuple[HeldLock, ...] = ()
    cannot_prepare: BranchId | None = None


class AbortRequested(msgspec.Struct, frozen=True, gc=False):
    """An abort was requested, by an exception, the deadline, an operator or recovery."""

    reason: str = ""
    retryable: bool = False


class Voted(msgspec.Struct, frozen=True, gc=False):
    """A branch responded to `Prepare`. An exception from the participant counts as ABORTED.

    Attributes:
        as_last_resource: It has used `Prepare.may_delegate`, and is still open.
    """

    branch: BranchId
    vote: Vote
    as_last_resource: bool = False


class Decided(msgspec.Struct, frozen=True, gc=False):
    """The decision log holds `decision`, which another process may have proposed.

    Attributes:
        ended: The branches of the decision that are known to have finished.
        answer: The last resource's verdict, if one is recorded with a delegated decision.
        retryable: True if a new attempt may succeed although `answer` is ABORT.
    """

    decision: Decision
    ended: frozenset[BranchId] = frozenset()
    answer: Verdict | None = None
    retryable: bool = False


class ProposalRejected(msgspec.Struct, frozen=True, gc=False):
    """The log has no record of this id and accepts none, because it is below the horizon."""


class ClaimConflict(msgspec.Struct, frozen=True, gc=False):
    """The log rejected a commit because a claim or a saga id is already taken.

    If `holder` is None, the claim belongs to a lock that the transaction has lost.
    """

    claim: Claim
    holder: TransactionId | None = None


class NotRecorded(msgspec.Struct, frozen=True, gc=False):
    """The commit was certainly not recorded.

    The log was full, the decision exceeded its limits, or the branch that was to record the
    decision did not commit.
    """

    reason: str = ""
    retryable: bool = True
    open_branch: BranchId | None = None
    """That branch, if it is intact and can be prepared instead."""


class ResourceDecided(msgspec.Struct, frozen=True, gc=False):
    """The resource whose own commit is the decision reported COMMIT or ABORT."""

    verdict: Verdict
    reason: str = ""
    retryable: bool = False


class Resolved(msgspec.Struct, frozen=True, gc=False):
    """The last resource's verdict is recorded in the log with the delegated decision."""

    verdict: Verdict


class Finished(msgspec.Struct, frozen=True, gc=False):
    """A branch finished. A heuristic outcome is reported and never counts as acknowledged."""

    branch: BranchId
    ending: BranchOutcome = FINISHED


Event = (
    Enlisted
    | Published
    | CommitRequested
    | AbortRequested
    | Voted
    | Decided
    | ProposalRejected
    | ClaimConflict
    | NotRecorded
    | ResourceDecided
    | Resolved
    | Finished
)

# Actions: what to do next.


class Prepare(msgspec.Struct, frozen=True, gc=False):
    """Ask a branch to prepare.

    With `carries`, the branch may stay open and vote READY instead. At most one branch gets that
    option. With `may_delegate`, it is the only branch, and may stay open as a last resource.
    """

    branch: Branch
    carries: bool = False
    may_delegate: bool = False


class Decide(msgspec.Struct, frozen=True, gc=False):
    """Propose a decision, retrying until the log responds. It is binding only once recorded."""

    decision: Decision
    claims: tuple[Claim, ...] = ()
    attachment: bytes = b""
    sagas: tuple[SagaStart, ...] = ()
    locks: tuple[HeldLock, ...] = ()


class CommitWithDecision(msgspec.Struct, frozen=True, gc=False):
    """Commit a branch and record the decision in the same database transaction.

    Sent only once. After a lost response or a crash, abort is proposed. If the branch has
    committed, the log returns that commit. Otherwise the abort's record prevents it.
    """

    branch: Branch
    decision: Decision
    claims: tuple[Claim, ...] = ()
    attachment: bytes = b""
    sagas: tuple[SagaStart, ...] = ()
    locks: tuple[HeldLock, ...] = ()


class CommitOnePhase(msgspec.Struct, frozen=True, gc=False):
    """Commit the only writer without preparing.

    The result is `ResourceDecided`, or no event if the outcome cannot be determined.
    """

    branch: Branch


class AskLastResource(msgspec.Struct, frozen=True, gc=False):
    """Make the last resource finish, and report its verdict.

    Only the proposer of the delegation sets `commit`; all other processes request abort. The first
    request wins, and every caller gets the same verdict.
    """

    branch: Branch
    commit: bool


class RecordAnswer(msgspec.Struct, frozen=True, gc=False):
    """Record the last resource's verdict in the log before any other branch is completed."""

    verdict: Verdict


class Commit(msgspec.Struct, frozen=True, gc=False):
    """Commit a branch in phase two."""

    branch: Branch


class Rollback(msgspec.Struct, frozen=True, gc=False):
    """Roll back a branch."""

    branch: Branch


class Forget(msgspec.Struct, frozen=True, gc=False):
    """Record in the log that a branch has finished. Done lazily, off the critical path."""

    branch: BranchId


class ReportHeuristic(msgspec.Struct, frozen=True, gc=False):
    """Report to the operator a branch that finished, or may have, contrary to the decision."""

    branch: Branch
    ending: BranchOutcome


Action = (
    Prepare
    | Decide
    | CommitWithDecision
    | CommitOnePhase
    | AskLastResource
    | RecordAnswer
    | Commit
    | Rollback
    | Forget
    | ReportHeuristic
)
