"""Inspect and end the backends of running branches, from any process.

A pid is reused by later backends, and a backend by later transactions. A branch is therefore
identified by its pid with the start times of both, on the server's clock.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping

from msgspec.structs import replace

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.model import BranchSession, Xid
from syncpoint.coordinator.participant import InspectedSession

from ..sql.responses import INSUFFICIENT_PRIVILEGE, DatabaseUnavailable, PostgresReply
from ..sql.time_limits import AS_LOGIN_ROLE

Execute = Callable[[bytes], Awaitable[PostgresReply]]

_BACKEND_START = "(extract(epoch FROM backend_start) * 1000000)::bigint"
_TRANSACTION_START = "(extract(epoch FROM xact_start) * 1000000)::bigint"
# BEGIN takes the limit lock in a brief transaction of its own, which is not the branch.
_HAS_LASTED = "xact_start < now() - interval '0.1 s'"
_POOLED = "a connection pooler hides which server process runs the branch"
_UNTRACKED = "the server does not report its transaction, because track_activities is off"
_PRIVILEGES = (
    "this role may not end the session. Fix: log in as the branch's role or a member of it, or "
    "grant pg_signal_backend and pg_read_all_stats. Only a superuser can end a superuser's session"
)


async def inspect_sessions(
    execute: Execute, sessions: Mapping[Xid, BranchSession]
) -> dict[Xid, InspectedSession]:
    """Implement `SessionControl._inspect_sessions`."""
    pids = ", ".join(f"{session.session:d}" for session in sessions.values())
    query = (
        f"SELECT pid, {_BACKEND_START}, {_TRANSACTION_START}, {_HAS_LASTED}, state "
        f"FROM pg_stat_activity WHERE pid IN ({pids}) AND datname = current_database()"
    )
    reply = await execute(AS_LOGIN_ROLE + query.encode())
    if not reply.succeeded:
        raise DatabaseUnavailable(f"could not read pg_stat_activity: {reply}")
    backends = {int(pid or 0): rest for pid, *rest in reply.rows}
    states = {}
    for xid, session in sessions.items():
        if not session.session:
            states[xid] = InspectedSession(session, _POOLED)
        elif session.session in backends and (state := _judge(session, *backends[session.session])):
            states[xid] = state
    return states


def _judge(
    session: BranchSession,
    backend_start: str | None,
    transaction_start: str | None,
    has_lasted: str | None,
    activity: str | None,
) -> InspectedSession | None:
    """Return the state of a session, or None if its backend no longer runs the branch."""
    if backend_start is None:
        return InspectedSession(session, _PRIVILEGES)
    if session.started_us not in (0, int(backend_start)):
        return None
    if activity == "disabled":
        return InspectedSession(session, _UNTRACKED)
    if transaction_start is None or session.transaction_us not in (0, int(transaction_start)):
        return None
    if has_lasted != "t":
        return InspectedSession(session)
    return InspectedSession(replace(session, transaction_us=int(transaction_start)))


async def end_session(execute: Execute, session: BranchSession) -> None:
    """Implement `SessionControl._end_session`. One statement both compares and terminates."""
    query = (
        f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid = {session.session:d} "
        f"AND {_BACKEND_START} = {session.started_us:d} "
        f"AND {_TRANSACTION_START} = {session.transaction_us:d}"
    )
    reply = await execute(AS_LOGIN_ROLE + query.encode())
    if reply.sqlstate == INSUFFICIENT_PRIVILEGE:
        raise TransactionError(f"{_PRIVILEGES} ({reply.message})")
    if not reply.succeeded:
        raise DatabaseUnavailable(f"could not end the session: {reply}")
