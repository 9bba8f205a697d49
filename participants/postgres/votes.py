"""Build votes, and the reasons for a no vote.

Server messages may quote row data, so the caller gets the message and the logs only the SQLSTATE.
"""

from __future__ import annotations

import logging

from syncpoint.coordinator.model import BranchOutcome, BranchOutcomeKind, Vote, VoteKind, Xid
from syncpoint.coordinator.runtime.logs import log_branch
from syncpoint.participants.postgres.refusals import prepare_error_hint
from syncpoint.participants.postgres.replication import UNCONFIRMED
from syncpoint.participants.postgres.replies import PostgresReply, is_retryable
from syncpoint.participants.postgres.statements import PostgresBranchToken, PostgresServerInfo

logger = logging.getLogger("syncpoint.postgres")

STATEMENT_FAILED = "a statement failed, or the connection was lost"
FOREIGN_WRITES_WARNING = (
    "its writes through foreign tables may have been committed: check those databases"
)
RAW_COMMIT = "a COMMIT, ROLLBACK or RESET ALL was sent as text"


class BranchRejected(Exception):
    """Internal signal that a branch was rolled back and votes no.

    Attributes:
        vote: The ABORTED vote.
        log_reason: The part of the reason that is safe to log.
    """

    def __init__(
        self, reason: str, log_reason: str = STATEMENT_FAILED, *, retryable: bool = False
    ) -> None:
        super().__init__(reason)
        self.log_reason = log_reason
        self.vote = Vote(VoteKind.ABORTED, reason=reason, retryable=retryable)


def raw_commit_reason(name: str) -> str:
    """Explain a no vote of a branch whose marker setting has disappeared."""
    return (
        f"{RAW_COMMIT} to {name}, so that part of the work may no longer be in the transaction: "
        "leave the end to the transactional function, use `async with connection.transaction()` "
        "for a savepoint, and reset settings one by one"
    )


def decision_rejected_reason(name: str) -> str:
    """Explain why a commit could not record the decision, if the log gives no better reason."""
    return (
        f"{name} did not take the decision: its transaction had changed its isolation level, or "
        "there are foreign tables now"
    )


def log_rejection(name: str, xid: Xid, reason: str) -> None:
    """Log why a branch cannot commit."""
    log_branch(logger, logging.DEBUG, name, xid, "refused", "%s cannot commit: %s", reason=reason)


def no_vote(name: str, xid: Xid, reply: PostgresReply) -> Vote:
    """Build the ABORTED vote for a failed PREPARE or COMMIT."""
    if reply.replication_unconfirmed:
        reason = f"no synchronous standby of {name} confirmed the branch"
        log_rejection(name, xid, reason)
        return Vote(VoteKind.ABORTED, reason=reason, retryable=True)
    if reply.tag == "ROLLBACK":
        reason = f"{name} had rolled the transaction back already"
        log_rejection(name, xid, reason)
    else:
        hint = prepare_error_hint(reply)
        reason = f"{name}: {reply}" + (f": {hint}" if hint else "")
        log_rejection(name, xid, f"SQLSTATE {reply.sqlstate}")
    return Vote(VoteKind.ABORTED, reason=reason, retryable=is_retryable(reply.sqlstate))


def log_unconfirmed(name: str, xid: Xid) -> None:
    """Log that the wait of a commit for the synchronous standbys was cancelled."""
    log_branch(logger, logging.WARNING, name, xid, "unconfirmed", "%s: %s", evidence=UNCONFIRMED)


def failed_read_only_outcome(
    name: str, xid: Xid, reply: PostgresReply, *, has_cursors: bool
) -> BranchOutcome:
    """Return the outcome of a read-only branch whose COMMIT failed after the decision.

    Only work deferred to the commit, such as notifications, can have been lost.
    """
    if reply.connected and not is_retryable(reply.sqlstate):
        evidence = f"work deferred to its commit, such as a notification, failed: {reply}"
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, evidence)
    if has_cursors:
        evidence = f"the commit-time work of its WITH HOLD cursors may be missing: {reply}"
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence)
    evidence = f"it had written nothing; a notification that it was to send may be missing: {reply}"
    log_branch(logger, logging.WARNING, name, xid, "unconfirmed", "%s: %s", evidence=evidence)
    return BranchOutcome(BranchOutcomeKind.FINISHED, evidence)


def encode_token(xid8: int, server_info: PostgresServerInfo) -> bytes:
    """Encode the token that lets any process complete the branch; xid8 is 0 if it is read-only.

    The pre-commit check must have run, because it verifies the server of a pooled session.
    """
    return PostgresBranchToken.from_server(xid8, server_info.pinned()).encode()
