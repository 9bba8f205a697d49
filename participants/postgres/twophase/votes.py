"""Check whether a PostgreSQL branch can commit, and explain its no vote if it cannot.

`branch` runs this pre-commit check, which reads a branch's state and readies it for PREPARE or
COMMIT. If the database has foreign tables, the branch's locks are read too, because nothing else
reveals writes to other databases. They are also read in a service that was called within another
service's transaction. Otherwise that query is skipped: it costs more than all the
rest.

A lock on a foreign table that is stronger than a reader's makes the branch a writer, which PREPARE
rejects. A cursor WITH HOLD calls its functions at commit, so it is exhausted before the vote,
unless the user's own session keeps it for later.

A no vote includes a hint if PostgreSQL cannot prepare the work. A transaction on this
database alone commits without PREPARE, so the same work succeeds there. A trigger, function or
library may have done the work without the user's knowledge. See `docs/reference/postgresql.md`.

PostgreSQL also cannot prepare temporary views and functions, UNLISTEN, or CLUSTER and REINDEX of a
system catalog. A read from a foreign table works if the branch writes nothing; if it calls a remote
function that writes, that write commits after the decision.

Server messages may quote row data, so the caller gets the message and the logs only the SQLSTATE.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from msgspec import msgpack

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import (
    BranchOutcome,
    BranchOutcomeKind,
    LogLocation,
    Vote,
    VoteKind,
    Xid,
)
from syncpoint.coordinator.runtime.log_setup import log_branch
from syncpoint.coordinator.stores.postgresql.sql import RECORD_FUNCTION

from ..connection.driver_session import AnySession, DriverSession
from ..managed.base import RAW_COMMIT as RAW_COMMIT
from ..managed.base import BranchContext
from ..managed.base import raw_commit_reason as raw_commit_reason
from ..sql import statements
from ..sql.responses import (
    DatabaseUnavailable,
    PostgresReply,
    ResponseClass,
    classify_commit,
    is_retryable,
)
from ..sql.statements import UNCONFIRMED, PostgresBranchToken, PostgresServerInfo, PrecommitState

logger = logging.getLogger("syncpoint.postgres")

SLOW_PREPARE_HINT = (
    "the transaction was prepared only because it took over a second. To commit such work at any "
    "duration, give the participant prepare_slow_transactions=False"
)
_ONE_PHASE_HINT = "do that work in a transaction without other participants or an idempotency key"
_TEMP_TABLE_HINT = (
    "a function or trigger may have used the temporary one. Hand the rows over as arrays "
    "(INSERT ... SELECT * FROM unnest(%s::int[], %s::text[])), or put them into an UNLOGGED table"
)
_SNAPSHOT_HINT = "export the snapshot from a connection that takes no part in the transaction"

_HINTS_BY_FUNCTION = {
    "pgfdw_xact_callback": (
        "make the database behind the foreign table a participant of its own, and work there "
        "through its connection; a function, view or trigger may have used the table"
    ),
    "AtPrepare_Notify": (
        "a trigger or function, such as that of a job queue, may have sent the notification. Send "
        "it after the transaction (ALTER TABLE ... DISABLE TRIGGER stops a trigger), or "
        f"{_ONE_PHASE_HINT}; "
        "LISTEN on a connection of its own"
    ),
    "PreCommit_Portals": "CLOSE the cursor before the transaction ends, or declare it WITHOUT HOLD",
    "AtPrepare_RelationMap": f"{_ONE_PHASE_HINT}: it has rewritten a table of the system's catalog",
}
_ADVISORY_LOCK_HINT = (
    "take each advisory lock by pg_advisory_xact_lock alone, and not by pg_advisory_lock as well"
)


STATEMENT_FAILED = "a statement failed, or the connection was lost"
FOREIGN_WRITES_WARNING = (
    "its writes through foreign tables may have been committed: check those databases"
)


class PrecommitChecker:
    """Pre-commit checks for the branches of one participant.

    Nothing sent here can commit, so every failure is a definite no and raises `BranchRejected`.
    `identify` is `PostgresBranchCompleter.identify`.
    """

    def __init__(self, participant: str, identify: Callable[[AnySession], Awaitable[None]]) -> None:
        self._name = participant
        self._identify = identify
        self.has_seen_other_role = False
        """True once a branch has reached the fast path in another role than the login role."""
        self.expected_log: LogLocation | None = None
        """The log that the next branch will probably write its decision to, as the last one did.

        It decides only whether an application's connection is checked at COMMIT or at the vote.
        """
        self._has_foreign_tables = False
        """True once a check has found foreign tables in the database."""

    async def check(
        self,
        session: AnySession,
        context: BranchContext,
        login_role: bytes,
        *,
        table_column: str,
        timeout: float,
        first: bytes = b"",
        expects_prepare: bool = False,
        is_one_phase: bool = False,
    ) -> PrecommitState:
        """Run the SQL `first`, then return the state of the session's open branch.

        Afterwards the commit will wait for synchronous standbys. The SQL `login_role`, if given,
        restores the login role. `timeout` limits deferred work such as triggers, in seconds.
        `table_column` is given only in a called service; its value becomes `tables`.

        With `expects_prepare`, the state of a branch that has an xid may omit foreign tables and
        cursors, so it must not be used for a one-phase commit. With `is_one_phase`, the state may
        omit the role and cursors, so it must be used for nothing else.
        """
        if first:
            await self._execute(session, first, timeout)
        seconds = max(context.seconds_left, 1.0)
        state = await self._read_state(
            session,
            seconds,
            table_column=table_column,
            expects_prepare=expects_prepare,
            is_one_phase=is_one_phase,
        )
        # BEGIN set the canary with SET LOCAL, so any end of that transaction has removed it.
        if state.canary != str(context.xid):
            raise BranchRejected(raw_commit_reason(self._name), RAW_COMMIT)
        # The current role will own the prepared branch, which recovery must be able to complete.
        if login_role and not state.login_role:
            await self._execute(session, login_role, timeout)
        # The vote's token must name the server that assigned the xid.
        if not state.is_same_server:
            try:
                await self._identify(session)
            except (DatabaseUnavailable, ConfigurationError) as error:
                retryable = isinstance(error, DatabaseUnavailable)
                raise BranchRejected(str(error), str(error), retryable=retryable) from error
        # The user has weakened `synchronous_commit`, so a failover could lose the branch.
        if not state.replicated:
            await session.execute(statements.REPLICATE)
        return state

    async def _execute(self, session: AnySession, statement: bytes, timeout: float) -> None:
        reply = await session.execute(statement, timeout)
        if not reply.succeeded:
            raise reject_reply(self._name, reply)

    async def _read_state(
        self,
        session: AnySession,
        seconds: float,
        *,
        table_column: str,
        expects_prepare: bool,
        is_one_phase: bool,
    ) -> PrecommitState:
        """Run the cheapest query that may suffice, and then the next one until one does."""
        if not table_column and not self._has_foreign_tables:
            if expects_prepare:
                state = await self._query_state(session, statements.BRIEF_PRECOMMIT_CHECK, seconds)
                if state.xid8 is not None:
                    return state
            query = statements.ONE_PHASE_CHECK if is_one_phase else statements.PRECOMMIT_CHECK
            state = await self._query_state(session, query, seconds)
            if state.foreign_servers is not None:
                return state
            self._has_foreign_tables = True
        query = statements.PRECOMMIT_CHECK_WITH_LOCKS
        return await self._query_state(session, query, seconds, table_column)

    async def _query_state(
        self, session: AnySession, query: bytes, seconds: float, table_column: str = ""
    ) -> PrecommitState:
        statement = statements.precommit_check(query, session.server_info)
        if table_column:
            statement = b"SELECT *%b FROM (%b) AS checked" % (table_column.encode(), statement)
        reply = await session.execute(statement, seconds)
        if not reply.succeeded:
            raise reject_failed_check(self._name, reply)
        if query is statements.ONE_PHASE_CHECK:
            return PrecommitState.from_one_phase_reply(reply)
        return PrecommitState.from_reply(reply, has_tables=bool(table_column))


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


def reject_failed_check(name: str, reply: PostgresReply) -> BranchRejected:
    """Build the rejection of a branch whose query before the vote has failed."""
    reason = f"{name} was lost before it prepared: {reply}"
    return BranchRejected(reason, retryable=reply.is_transient)


def reject_reply(name: str, reply: PostgresReply) -> BranchRejected:
    """Build the rejection of a branch in which a protocol statement has failed."""
    return BranchRejected(f"{name}: {reply}", retryable=reply.is_transient)


def is_log_denied(reply: PostgresReply, log_table: str) -> bool:
    """Return True if the message names a missing privilege on one of the log's objects."""
    names = (*log_table.split("."), "revision", RECORD_FUNCTION)
    return reply.sqlstate == "42501" and reply.message.rpartition(" ")[2] in names


def decision_rejected_reason(name: str) -> str:
    """Explain why a commit could not record the decision, if the log gives no better reason."""
    return (
        f"{name} did not take the decision: its transaction had changed its isolation level, or "
        "there are foreign tables now"
    )


def log_rejection(name: str, xid: Xid, reason: str) -> None:
    """Log why a branch cannot commit."""
    message = "{participant} cannot commit: {reason}"
    log_branch(logger, logging.DEBUG, name, xid, "refused", message, reason=reason)


def log_reset(name: str, xid: Xid, session: DriverSession) -> None:
    """Warn if writes may survive an abort, whose caller may get only its function's exception."""
    if session.participant and not session.closed and session.driver.was_reset:
        reason = "after its connection's reset(), any later statements may have been committed"
        message = "{participant}: {reason}"
        log_branch(logger, logging.WARNING, name, xid, "raw-commit", message, reason=reason)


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


def prepare_error_hint(reply: PostgresReply) -> str:
    """Return a workaround if the server refused to prepare, or an empty string.

    The server function that raised the error identifies the case in any locale. Only
    `PrepareTransaction` has two cases, which need the message text.
    """
    message = reply.message.lower()
    if reply.sqlstate != "0A000" and not reply.sqlstate.startswith("HV"):
        return ""
    if reply.raised_in in _HINTS_BY_FUNCTION:
        return _HINTS_BY_FUNCTION[reply.raised_in]
    if reply.raised_in == "PrepareTransaction":
        if "temporary" in message:
            return _TEMP_TABLE_HINT
        return (
            _SNAPSHOT_HINT
            if "exported snapshot" in message
            else f"{_TEMP_TABLE_HINT}; or {_SNAPSHOT_HINT}"
        )
    if reply.raised_in in ("AtPrepare_Locks", "CheckForSessionAndXactLocks"):
        return _ADVISORY_LOCK_HINT
    # Extensions have their own messages, but never translate the command name.
    is_user_error = reply.raised_in.startswith("exec_stmt_")
    return _ONE_PHASE_HINT if "prepare" in message and not is_user_error else ""


def log_unconfirmed(name: str, xid: Xid) -> None:
    """Log that the wait of a commit for the synchronous standbys was cancelled."""
    message = "{participant}: {evidence}"
    log_branch(logger, logging.WARNING, name, xid, "unconfirmed", message, evidence=UNCONFIRMED)


def failed_read_only_outcome(
    name: str, xid: Xid, reply: PostgresReply, *, has_cursors: bool
) -> BranchOutcome:
    """Return the outcome of a read-only branch whose COMMIT failed after the decision.

    Only work deferred to the commit, such as notifications, can have been lost.
    """
    if reply.connected and not is_retryable(reply.sqlstate):
        if classify_commit(reply) is ResponseClass.IN_DOUBT:
            evidence = f"work deferred to its commit, such as a notification, may be lost: {reply}"
            return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence)
        evidence = f"work deferred to its commit, such as a notification, failed: {reply}"
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_ROLLBACK, evidence)
    if has_cursors:
        evidence = f"the commit-time work of its WITH HOLD cursors may be missing: {reply}"
        return BranchOutcome(BranchOutcomeKind.HEURISTIC_HAZARD, evidence)
    evidence = f"it had written nothing; a notification that it was to send may be missing: {reply}"
    message = "{participant}: {evidence}"
    log_branch(logger, logging.WARNING, name, xid, "unconfirmed", message, evidence=evidence)
    return BranchOutcome(BranchOutcomeKind.FINISHED, evidence)


def encode_token(xid8: int, server_info: PostgresServerInfo) -> bytes:
    """Encode the token that lets any process complete the branch; xid8 is 0 if it is read-only.

    The pre-commit check must have run, because it verifies the server of a pooled session.
    """
    system = server_info.system_identifier
    timeline = server_info.timeline
    return msgpack.encode(PostgresBranchToken(xid8, system, timeline, server_info.incarnation))
