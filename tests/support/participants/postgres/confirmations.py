"""Observe a participant that waits for its synchronous standbys to confirm what it has found."""

from __future__ import annotations

from syncpoint.participants.postgres.sql.statements import LABEL
from tests.support.servers.postgres import query


def confirming(url: str) -> list[int]:
    """Return the process ids of the sessions that wait for such a confirmation."""
    rows = query(
        url,
        "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' "
        f"AND datname = current_database() AND strpos(query, '{LABEL}') > 0",
    )
    return [int(str(row[0])) for row in rows]
