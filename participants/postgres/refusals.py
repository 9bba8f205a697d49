"""Hints for work that PostgreSQL cannot prepare. No I/O.

A short transaction on this database alone commits without PREPARE, so the same work succeeds there.
A trigger, function or library may have done the work without the user's knowledge.
`docs/transactions.md` lists all cases.
"""

from __future__ import annotations

from syncpoint.participants.postgres.replies import PostgresReply

_ONE_PHASE_HINT = (
    "do that work in a short transaction without other participants or an idempotency key"
)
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
