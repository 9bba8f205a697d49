"""Branches on a server with `max_prepared_transactions = 0`, which is PostgreSQL's default.

A branch that writes there commits in one phase, or records the decision in its own commit. Other
servers prepare wherever recording would take more than one message; this one has no such choice.

Unsupported work usually aborts at the commit, because only then is it known which databases were
written. Two cases raise `ConfigurationError` at enlistment: an idempotency key or saga step when
the log is elsewhere and no participant can prepare, and a Kafka last resource after rows have
changed. Writes to a foreign table need a one-phase commit. Running processes notice a server
restart with another setting.

While the log is elsewhere, transactions that use only PostgreSQL are not listed as in flight,
because a listed transaction needs a recorded commit.

To record a decision outside READ COMMITTED, with foreign tables or under locks, the branch takes
the advisory locks of the compared keys, another connection reads those keys, and the branch then
inserts the record and commits. Behind a pooler it checks the server in its own transaction.
"""

from __future__ import annotations

import logging

from syncpoint.coordinator.engine.prepare_support import MOVE_LOG
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import DecisionWrite, LogLocation
from syncpoint.coordinator.runtime.log_setup import emit
from syncpoint.coordinator.stores.postgresql.sql import INCARNATION, idle_timeout_sql

from ..connection.driver_session import AnySession
from ..sql import statements
from ..sql.statements import PrecommitState
from .completion import PostgresBranchCompleter
from .votes import BranchRejected, logger, reject_reply

RECOMMENDED_SLOTS = 100
"""Equal to PostgreSQL's default `max_connections`, so that no connection waits for a slot."""

ENABLE_PREPARE = (
    f"ALTER SYSTEM SET max_prepared_transactions = {RECOMMENDED_SLOTS}; then restart the server (a "
    "reload is not enough), its standbys first"
)
GRANT_LOG = "run `syncpoint log create --role ROLE` as a privileged role"
VERIFY_SECONDS = 2
"""The server ends a transaction that holds the log's locks and is idle this long."""
HAS_XID = b"SELECT pg_current_xact_id_if_assigned() IS NOT NULL"


def report(name: str, cause: str, fix: str) -> str:
    """Log and return why a transaction cannot commit its writes on participant `name`.

    It is logged here because saga steps may retry without logging their exceptions' messages.
    """
    reason = (
        f"{name} cannot prepare (max_prepared_transactions is 0), and {cause}. Fix: {fix}; or "
        f"{ENABLE_PREPARE}"
    )
    emit(logger, logging.WARNING, "cannot-prepare", "{reason}", participant=name, reason=reason)
    return reason


def reject(name: str, cause: str, fix: str) -> BranchRejected:
    """Build the final rejection of a branch that would have to prepare."""
    reason = report(name, cause, fix)
    return BranchRejected(reason, reason)


def reject_writer(name: str, *, is_called: bool) -> BranchRejected:
    """Build the rejection of a writer that was not offered to record the decision."""
    if is_called:
        cause = "a called service must keep its writes and locks until the caller's decision"
        return reject(name, cause, "call this service outside the transaction")
    cause = "another participant has written too, while the decision log is elsewhere"
    return reject(name, cause, f"{MOVE_LOG}; or write in separate transactions, as in a saga")


async def needs_staged_write(
    name: str, session: AnySession, state: PrecommitState, location: LogLocation
) -> bool:
    """Check that a writer can record the decision; return True if it needs the staged form.

    Raises:
        BranchRejected: It cannot record the decision. The caller must roll it back.
    """
    if state.has_foreign_writes:
        cause = "the transaction wrote to a foreign table, whose server commits separately"
        raise reject(name, cause, "make that database a participant, and write there directly")
    query = statements.can_record_decision(location.may_write)
    reply = await session.execute(query + f", {INCARNATION} = {location.life:d}".encode())
    if not reply.succeeded:
        raise reject_reply(name, reply)
    read_committed, writable, no_foreign_tables, may_write, is_log_server = (
        value == "t" for value in reply.rows[0]
    )
    if not is_log_server:
        reason = (
            f"{name} and the decision log are not connected to the same running server: it has "
            "just restarted, or one of them leads to a copy"
        )
        raise BranchRejected(reason, reason, retryable=True)
    if not may_write:
        raise reject(name, "its role may not write the decision to the log", GRANT_LOG)
    if not writable:
        cause = "the transaction became READ ONLY, so that it cannot record the decision"
        raise reject(name, cause, "keep it READ WRITE")
    return not (read_committed and no_foreign_tables)


async def stage_decision(
    name: str,
    session: AnySession,
    completer: PostgresBranchCompleter,
    write: DecisionWrite,
    login_role: bytes,
    timeout: float,
) -> bytes:
    """Lock and verify the log's keys; return the message that records the decision and commits.

    Raises:
        BranchRejected: Nothing was committed. The caller must roll the branch back.
    """
    # Constraints come first, since they may be slow and other processes wait for the locks.
    idle_timeout = idle_timeout_sql(VERIFY_SECONDS).encode()
    setup = statements.CHECK_BUILT_IN_CONSTRAINTS + idle_timeout + login_role
    setup += b"; SET LOCAL statement_timeout = 0"  # a snapshot may hold the locks for a moment
    for statement in (setup, write.lock_sql().encode()):  # not all drivers return a script's rows
        reply = await session.execute(statement, timeout)
        if not reply.succeeded:
            raise reject_reply(name, reply)
    try:
        # Not on the log's connections, which may all be waiting for the locks just taken.
        verified = await completer.execute(write.verify_sql().encode())
    except TransactionError as error:
        raise BranchRejected(f"{name} could not read the log: {error}", retryable=True) from error
    if not verified.succeeded:
        raise reject_reply(name, verified)
    if reply.rows[0][0] != "t" or verified.rows[0][0] != "t":
        raise BranchRejected(f"the log in {name} did not accept the decision", retryable=True)
    return statements.commit_with_insert(write.insert_sql())
