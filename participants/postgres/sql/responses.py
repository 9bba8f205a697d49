"""Classify PostgreSQL's responses to protocol statements. No I/O.

A *protocol statement* is SQL that Syncpoint itself sends, such as PREPARE TRANSACTION. Its response
determines a branch's vote or outcome.

The tables come from PostgreSQL's documentation and from experiments on live servers. Only a command
tag confirms success, never a SQLSTATE alone. A response that was lost, or that arrived as the
connection was lost, is in doubt whatever it says.

An error in response to COMMIT is in doubt too, unless it proves a rollback. PostgreSQL postpones a
cancellation or a timeout while it commits, and reports it afterwards. It can also run out of memory
then, and a proxy can give up while the server still commits.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from enum import StrEnum

import msgspec
from psycopg import OperationalError

from syncpoint.coordinator.errors import TransactionAborted, TransactionError, one_line
from syncpoint.coordinator.runtime.temporary_errors import (
    RETRIED_IN_PARTICIPANTS,
    classify_sqlstate,
)


class DatabaseUnavailable(TransactionError):
    """The PostgreSQL server is unreachable or temporarily cannot respond; retry the call.

    A setup problem that an operator must fix raises `ConfigurationError` instead.
    """


class ServerUnresponsive(DatabaseUnavailable):
    """The server accepts connections but does not respond, like an exhausted pooler."""


@contextmanager
def abort_if_unavailable() -> Iterator[None]:
    """Turn an outage during an application's call into a retryable `TransactionAborted`."""
    try:
        yield
    except (DatabaseUnavailable, OperationalError) as error:
        raise TransactionAborted(one_line(error), retryable=True) from error


class PostgresReply(msgspec.Struct, frozen=True):
    """The server's response to one message, or the lack of a response.

    Attributes:
        tag: The command tag of the last statement.
        rows: The rows of the first statement that returned any.
        connected: False if the connection was lost before or with the response.
        replication_unconfirmed: It took effect locally, but no synchronous standby confirmed it.
        raised_in: The server function that raised the error; unlike `message`, never translated.
        table: The schema-qualified table to which the error refers.
    """

    tag: str = ""
    rows: tuple[tuple[str | None, ...], ...] = ()
    sqlstate: str = ""
    message: str = ""
    connected: bool = True
    replication_unconfirmed: bool = False
    raised_in: str = ""
    table: str = ""

    @property
    def succeeded(self) -> bool:
        return self.connected and not self.sqlstate

    @property
    def is_transient(self) -> bool:
        """True if a retry of the transaction may succeed after this failure."""
        return not self.connected or is_retryable(self.sqlstate, self.raised_in)

    @property
    def is_lost(self) -> bool:
        """True if the session has ended or is about to, so that the reply proves nothing."""
        return not self.connected or self.sqlstate in _SHUTDOWN

    @property
    def is_proxy_error(self) -> bool:
        """True for an error that names no server function. The statement may still be running."""
        return bool(self.sqlstate) and not self.raised_in

    def __str__(self) -> str:
        if self.sqlstate:
            return f"{self.message} (SQLSTATE {self.sqlstate})"
        return self.message or self.tag or "no answer"


class ResponseClass(StrEnum):
    """The meaning of a response for the commit protocol."""

    DONE = "done"
    REJECTED = "no"
    IN_DOUBT = "in doubt"
    GONE = "gone"
    RETRY = "retry soon"
    MISCONFIGURED = "retry slowly: an operator must change something"
    UNEXPECTED = "bug"


PREPARED_TAG = "PREPARE TRANSACTION"
UNDEFINED_OBJECT = "42704"
SETUP_SQLSTATES = ("42P01", "42501")
"""undefined_table and insufficient_privilege, which an operator must fix."""
INSUFFICIENT_PRIVILEGE = "42501"
XID_IN_FUTURE = "22023"
IN_FAILED_TRANSACTION = "25P02"
DUPLICATE_OBJECT = "42710"
_SHUTDOWN = {"57P01", "57P02", "57P03"}
_WARNING = "01000"

# The SQLSTATEs and classes with which the server rejects a transaction's own work: its data, its
# constraints, its routines and its conflicts. None of that work runs after the commit.
_REJECTED_WORK = (
    "0A", "21", "22", "23", "25006", "25P02", "27", "2F", "38", "39", "3F", "40001", "40P01", "42",
    "44", "54", "P0",
)  # fmt: skip
_PRECOMMIT_FUNCTIONS = ("PreCommit_", "pgfdw_")

# Missing privileges, the wrong database or a rejected login, which an operator must fix.
_CONFIGURATION = {INSUFFICIENT_PRIVILEGE, "0A000", "3D000"}
# Messages of permanent login failures. libpq provides no SQLSTATE for them. In another locale they
# are treated as an outage, which is also retried.
_LOGIN_REJECTIONS = (
    "password authentication failed", "no pg_hba.conf entry", "pg_hba.conf rejects", "role ",
    "database ", "permission denied",
)  # fmt: skip
_NOT_ACCEPTING = "is not currently accepting connections"
_SERVER_FULL_MESSAGES = ("too many clients", "remaining connection slots", "too many connections")
_POOLER_FULL_MESSAGES = (
    "no more connections allowed", "query_wait_timeout",  # pgbouncer
    "too many active clients", "failed to get remote server connection",  # Odyssey
    "could not get connection from the pool",  # PgCat
    "Timed-out waiting to acquire database connection",  # Amazon RDS Proxy
    "max clients reached", "Max client connections reached",  # Supavisor
)  # fmt: skip


def is_retryable(sqlstate: str, raised_in: str = "") -> bool:
    """Return True if a retry of the transaction may succeed after this error."""
    return bool(classify_sqlstate(sqlstate, raised_in) & RETRIED_IN_PARTICIPANTS)


def is_configuration_error(sqlstate: str) -> bool:
    """Return True if the statement cannot succeed until an operator acts."""
    return sqlstate in _CONFIGURATION or sqlstate.startswith("28")


def is_login_rejected(message: str) -> bool:
    """Return True if a connection error will persist until an operator acts."""
    _, fatal, reason = message.partition("FATAL:")
    return (
        bool(fatal)
        and reason.strip().startswith(_LOGIN_REJECTIONS)
        and _NOT_ACCEPTING not in reason
    )


def is_connection_limit(message: str) -> bool:
    """Return True if a connection error reports a connection limit (SQLSTATE 53300)."""
    return any(fragment in message for fragment in _SERVER_FULL_MESSAGES) or is_pooler_exhausted(
        message
    )


def is_pooler_exhausted(message: str) -> bool:
    """Return True if a pooler reports that it is out of server or client connections."""
    return any(fragment in message for fragment in _POOLER_FULL_MESSAGES)


def is_replication_warning(sqlstate: str, source_file: str) -> bool:
    """Return True if a notice reports that the wait for synchronous replication was cancelled.

    All warnings share one SQLSTATE, and messages are translated. The source file is the same in
    every version and locale.
    """
    return sqlstate == _WARNING and source_file.endswith("syncrep.c")


def classify_prepare(reply: PostgresReply) -> ResponseClass:
    """Classify the reply to PREPARE TRANSACTION; after IN_DOUBT the branch may be prepared."""
    if not reply.connected or reply.sqlstate in _SHUTDOWN:
        return ResponseClass.IN_DOUBT
    if reply.sqlstate == DUPLICATE_OBJECT:
        return ResponseClass.UNEXPECTED
    if reply.sqlstate or reply.tag == "ROLLBACK":
        return ResponseClass.REJECTED
    if reply.tag != PREPARED_TAG:
        return ResponseClass.UNEXPECTED
    # If unconfirmed, a promoted standby would not have the branch, so it must not vote yes.
    return ResponseClass.REJECTED if reply.replication_unconfirmed else ResponseClass.DONE


def classify_completion(reply: PostgresReply, expected_tag: str) -> ResponseClass:
    """Classify the reply to COMMIT or ROLLBACK PREPARED; after GONE, check the xid's status."""
    if not reply.connected:
        return ResponseClass.RETRY
    if not reply.sqlstate:
        return ResponseClass.DONE if reply.tag == expected_tag else ResponseClass.UNEXPECTED
    if reply.sqlstate == UNDEFINED_OBJECT:
        return ResponseClass.GONE
    return (
        ResponseClass.MISCONFIGURED
        if is_configuration_error(reply.sqlstate)
        else ResponseClass.RETRY
    )


def classify_commit(reply: PostgresReply) -> ResponseClass:
    """Classify the reply to the COMMIT of an unprepared branch; REJECTED proves a rollback."""
    if not reply.connected:
        return ResponseClass.IN_DOUBT
    if reply.sqlstate:
        return ResponseClass.REJECTED if _proves_rollback(reply) else ResponseClass.IN_DOUBT
    if reply.tag == "ROLLBACK":
        return ResponseClass.REJECTED
    return ResponseClass.DONE if reply.tag == "COMMIT" else ResponseClass.UNEXPECTED


def _proves_rollback(reply: PostgresReply) -> bool:
    """Return True if the server can raise this error only before it writes the commit record."""
    if reply.is_lost or reply.is_proxy_error:
        return False
    return (
        reply.sqlstate.startswith(_REJECTED_WORK)
        or reply.raised_in.startswith(_PRECOMMIT_FUNCTIONS)
        or is_deferred_rejection(reply)
    )


def is_foreign_rejection(reply: PostgresReply) -> bool:
    """Return True if a foreign server rejected the commit and so has rolled back.

    A foreign server whose connection was lost may have committed.
    """
    lost = reply.sqlstate in _SHUTDOWN or reply.sqlstate.startswith("08")
    return reply.raised_in.startswith("pgfdw_") and not lost


def is_deferred_rejection(reply: PostgresReply) -> bool:
    """Return True if a deferred constraint or trigger failed, which precedes foreign commits."""
    checks = ("exec_stmt_", "ri_Report", "_bt_check_unique", "check_exclusion", "ExecConstraints")
    return reply.raised_in.startswith(checks)


class XactStatus(StrEnum):
    """The status of an xid, as `pg_xact_status` reports it.

    Two values are inferred locally. LOST: the server never had the transaction and may have reused
    its xid. UNPROVEN: the xid is committed, but may belong to another transaction.
    """

    COMMITTED = "committed"
    ABORTED = "aborted"
    IN_PROGRESS = "in progress"
    UNKNOWN = "unknown"
    LOST = "lost"
    UNPROVEN = "unproven"


def parse_xact_status(reply: PostgresReply) -> XactStatus:
    """Parse `pg_xact_status`; UNKNOWN if the xid is too old (NULL) or unassigned (22023)."""
    value = reply.rows[0][0] if reply.succeeded and reply.rows else None
    return XactStatus(value) if value in set(XactStatus) else XactStatus.UNKNOWN
