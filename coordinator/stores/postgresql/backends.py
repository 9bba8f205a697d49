"""Keep the server backends of abandoned requests from accumulating. Pure.

A backend that waits for a lock, the disk or a synchronous standby does not notice that its client
has closed the socket. Every request therefore starts with a comment that names its session, which
`pg_stat_activity` shows even behind a pooler. A new session terminates the abandoned backends that
can be terminated safely, and is not used while too many of the others remain.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable

import msgspec

MAX_LINGERING = 1
"""A group with more abandoned backends than this gets no new session."""
OVERDUE_SECONDS = 1.0
"""Added to the timeout of another process's request before it counts as abandoned."""

_TAG = re.compile(r"/\* syncpoint log (\w+) (\d+) (\d+)s \*/")

LIST_BACKENDS = (
    "SELECT pid, pg_backend_pid(), left(query, 80), state, query_start::text, "
    "extract(epoch FROM clock_timestamp() - query_start)::float8, "
    "state = 'active' AND wait_event_type IS DISTINCT FROM 'Lock' "
    "AND pid IN (SELECT pid FROM pg_catalog.pg_locks WHERE mode = 'RowExclusiveLock') "
    "FROM pg_catalog.pg_stat_activity WHERE usename = session_user "
    "AND datname = current_database() AND starts_with(query, '/* syncpoint log ')"
)
"""Its rows have the fields of `Backend`."""


class Backend(msgspec.Struct, frozen=True):
    """A backend whose latest statement is a request to a log.

    Attributes:
        observer_pid: The backend that listed it.
        age: Seconds since the request began.
        is_writing: True if it may be committing rows. Terminating its wait for a synchronous
            standby would make them visible before they are replicated.
    """

    pid: int
    observer_pid: int
    query: str
    state: str
    query_start: str
    age: float
    is_writing: bool | None


def request_tag(group: str, session: int, timeout: float) -> str:
    """Return the comment that precedes a request."""
    return f"/* syncpoint log {group} {session} {math.ceil(timeout)}s */ "


def find_abandoned(
    backends: Iterable[Backend], group: str, open_sessions: Collection[int], client_pid: int
) -> tuple[list[Backend], int]:
    """Return the backends to terminate, and the number of abandoned ones that `group` still has.

    Args:
        backends: The result of `LIST_BACKENDS`.
        group: The tag of the sessions that are counted together.
        open_sessions: The sessions of that group that are still in use.
        client_pid: The pid that the listing connection was given. A pooler gives a fictitious one.
    """
    terminable, lingering = [], 0
    for backend in backends:
        tag = _TAG.match(backend.query)
        if tag is None:
            continue
        is_ours = tag[1] == group and int(tag[2]) not in open_sessions
        is_overdue = backend.age > int(tag[3]) + OVERDUE_SECONDS
        if backend.state == "idle":
            # The close never reached the server. Behind a pooler the backend is the pooler's.
            if is_ours and is_overdue and backend.observer_pid == client_pid:
                terminable.append(backend)
            continue
        lingering += is_ours
        if not backend.is_writing and (is_ours or (is_overdue and backend.state == "active")):
            terminable.append(backend)
    return terminable, lingering


def terminate_sql(backends: Iterable[Backend]) -> str:
    """Return a statement that terminates these backends unless they have begun another request."""
    listed = ", ".join(f"({backend.pid}, '{backend.query_start}')" for backend in backends)
    return (
        "SELECT pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity "
        f"WHERE (pid, query_start::text) IN ({listed})"
    )
