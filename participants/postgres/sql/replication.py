"""SQL that confirms that the synchronous standbys have everything that is visible on the primary.

A commit becomes visible when its wait for a standby is cancelled or its session ends. WAL is
replicated in order, so a later commit whose wait completes confirms all earlier ones.

The participant confirms before it acknowledges such a commit, completes a branch that is gone, or
uses an existing barrier row. The outbox relay need not: its PREPARE, or its marker's commit,
follows the rows in the WAL. If the role hides warnings, every COMMIT PREPARED costs one more round
trip.
"""

from __future__ import annotations

UNCONFIRMED = "committed, but no synchronous standby has confirmed it"

SHOW_WARNINGS = "SET LOCAL client_min_messages = notice"
"""A cancelled wait is reported only as a warning, which the role's settings may hide."""

READ_SETTINGS = (
    b"SELECT current_setting('client_min_messages'), current_setting('synchronous_commit')"
)
SHOW_SETTINGS = (b"SHOW client_min_messages", b"SHOW synchronous_commit")
"""The arguments of `reports_cancelled_wait`, as one row or as two cheaper statements."""

REPLICATED = ("on", "remote_apply")
"""The values of `synchronous_commit` with which a commit waits for the standbys' disks."""

LABEL = "/* syncpoint: confirm replication */ "
"""Starts a message with `AWAIT_STANDBYS`, so that its session can be found if it is abandoned."""

ABANDONED_SECONDS = 15

# A commit waits only if its transaction wrote WAL. A waiting backend does not notice that its
# client has timed out, so each retry would occupy another connection until the standby is back.
AWAIT_STANDBYS = f"""{SHOW_WARNINGS}; SET LOCAL synchronous_commit = on;
DO $$ BEGIN
    IF current_setting('synchronous_standby_names') <> '' THEN
        PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
          WHERE wait_event = 'SyncRep' AND usename = current_user AND strpos(query, '{LABEL}') > 0
            AND query_start < now() - interval '{ABANDONED_SECONDS} s';
        PERFORM pg_logical_emit_message(true, 'syncpoint', '');
    END IF;
END $$"""
"""Makes the commit of the current transaction wait for the synchronous standbys, if any."""


def reports_cancelled_wait(message_level: str | None, synchronous_commit: str | None) -> bool:
    """Return True if a commit with these settings waits for standbys, and warns if it stops.

    COMMIT PREPARED depends on the session's settings, because it takes no SET LOCAL.
    """
    return message_level != "error" and synchronous_commit in REPLICATED


def confirm(same_server: str) -> bytes:
    """Build a transaction that waits for the standbys; it returns a row if `same_server` holds."""
    return f"{LABEL}{AWAIT_STANDBYS}; SELECT 1 WHERE {same_server}".encode()
