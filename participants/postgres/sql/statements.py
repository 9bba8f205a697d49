"""SQL statements of the commit protocol, and the types of their results.

They are sent as plain text, because PostgreSQL accepts no bind parameters in them. A gid is safe to
quote because only names in the format of `Xid` are accepted.

Some statements confirm that the synchronous standbys have everything that the primary shows.
A commit becomes visible when its wait for a standby is cancelled or its session ends. WAL is
replicated in order, so a later commit whose wait completes confirms all earlier ones.

The participant confirms before it acknowledges such a commit, completes a branch that is gone, or
uses an existing barrier row. The outbox relay need not: its PREPARE, or its intent row's commit,
follows the rows in the WAL. If the role hides warnings, every COMMIT PREPARED costs one more
round trip.

In a service that was called within another service's transaction (`is_called`), the message that
begins a branch also limits its lock waits; see `BeginOptions.for_call`.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import lru_cache
from typing import Self

import msgspec
from psycopg import IsolationLevel

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import LogId, LogLocation, Xid
from syncpoint.coordinator.stores.postgresql.sql import INCARNATION

from .responses import PostgresReply
from .time_limits import (
    ALLOWS_LIMIT_LOCKS,
    IS_LIMIT_LOCK,
    MAX_LOCK_SECONDS,
    limit_seconds,
    take_limit_lock,
)

# Confirmation by synchronous standbys.

UNCONFIRMED = "committed, but no synchronous standby has confirmed it"

SHOW_WARNINGS = "SET LOCAL client_min_messages = notice"
"""A cancelled wait is reported only as a warning, which the role's settings may hide."""

_TRANSACTION_TIMEOUT = (
    "ceil(extract(epoch FROM current_setting('transaction_timeout', true)::interval))::int"
)
READ_SETTINGS = (
    "SELECT current_setting('client_min_messages'), current_setting('synchronous_commit'), "
    + _TRANSACTION_TIMEOUT
).encode()
"""The settings that matter to the protocol, and that `configure` may have changed."""
SHOW_SETTINGS = (b"SHOW client_min_messages", b"SHOW synchronous_commit")
"""The arguments of `reports_cancelled_wait`, as two cheap statements."""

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


def persist_xids(same_server: str) -> bytes:
    """Like `confirm`, but always flush the WAL, so that no crash can reassign an earlier xid."""
    # This write needs no table or privilege, and logical decoding does not report it.
    return f"{LABEL}{AWAIT_STANDBYS}; SELECT lo_unlink(lo_create(0)) WHERE {same_server}".encode()


# The commit protocol.

# Identifies the server in one round trip; sent once on every new connection.
_SERVER_INFO = """
SELECT pg_is_in_recovery(),
       (SELECT system_identifier FROM pg_control_system()),
       {timeline},
       current_setting('synchronous_commit'),
       current_setting('max_prepared_transactions'),
       current_database(),
       pg_backend_pid(),
       (SELECT (extract(epoch FROM backend_start) * 1000000)::bigint
          FROM pg_stat_get_activity(pg_backend_pid())),
       {life}, {checkpoint}, {stats_reset}, current_setting('server_version_num'),
       CASE WHEN current_setting('default_transaction_read_only')::bool THEN (
           SELECT source IN ('database', 'global') FROM pg_settings
            WHERE name = 'default_transaction_read_only') END,
       {timeout}, {limit_locks}
"""
_TIMELINE = """CASE WHEN pg_is_in_recovery() THEN '00000000'
            ELSE substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8) END"""
# A crash resets these statistics, so a manual reset looks like a crash to sessions already open.
_STATS_RESET = "(extract(epoch FROM pg_stat_get_bgwriter_stat_reset_time()) * 1000000)::bigint"
# Only the checkpoint of a shutdown, or of the end of crash recovery, is its own redo point.
_CHECKPOINT = "(SELECT next_xid || ':' || (checkpoint_lsn = redo_lsn) FROM pg_control_checkpoint())"
SERVER_INFO_QUERIES = tuple(
    _SERVER_INFO.format(
        timeline=timeline,
        life=life,
        checkpoint=checkpoint,
        stats_reset=reset,
        timeout=_TRANSACTION_TIMEOUT,
        limit_locks=ALLOWS_LIMIT_LOCKS,
    ).encode()
    for reset in (_STATS_RESET, "NULL")
    for timeline, life, checkpoint in (
        (_TIMELINE, INCARNATION, _CHECKPOINT),
        # For roles without the privileges, and for servers that only emulate PostgreSQL.
        (_TIMELINE, "NULL", "NULL"),
        # For Amazon Aurora, whose functions of the WAL fail unless `wal_level` is `logical`. Its
        # standbys share the primary's storage, so that a promotion begins no other timeline.
        ("NULL", INCARNATION, "NULL"),
    )
)
"""The queries that identify a server, to be tried in this order."""

READ_ONLY_STATE = b"""
SELECT pg_is_in_recovery()
       OR (setting::bool AND source IN ('configuration file', 'command line'))
       OR EXISTS (
           SELECT FROM pg_db_role_setting, unnest(setconfig) AS entry
            WHERE setrole = 0 AND entry ~* '^default_transaction_read_only=(on|[ty1])'
              AND setdatabase IN (
                  0, (SELECT oid FROM pg_database WHERE datname = current_database()))),
       extract(epoch FROM clock_timestamp() - pg_conf_load_time())
  FROM pg_settings WHERE name = 'default_transaction_read_only'
"""
"""Whether the server or the database is read-only, and the seconds since the last reload.

A default of the role or the connection does not count, since that is the application's choice.
"""

# Checks that the session is still in the branch that was begun, and whether it has written:
# - A serializable branch counts as a writer, because its reads alone can make its commit fail.
# - PREPARE makes the current role the owner of the branch, and other roles cannot complete it,
#   so the current role must be the login role.
# - Some effects get no xid before the commit: notifications (detected later through the
#   snapshot xmax), writes to foreign tables, and functions called by WITH HOLD cursors.
PRECOMMIT_CHECK = b"""
SELECT current_setting('syncpoint.branch', true),
       CASE WHEN current_setting('transaction_isolation') = 'serializable'
            THEN pg_current_xact_id() ELSE pg_current_xact_id_if_assigned() END,
       current_setting('synchronous_commit'),
       current_user = session_user,
       pg_snapshot_xmax(pg_current_snapshot()),
       CASE WHEN EXISTS (SELECT FROM pg_foreign_table) THEN NULL ELSE 0 END,
       false,
       EXISTS (SELECT FROM pg_cursor()
               WHERE is_holdable AND creation_time >= now() AND name <> 'syncpoint_guard')
"""

# The same check, using pg_locks. A branch that wrote to a foreign table counts as a writer: the
# foreign server commits with this one, so PREPARE must accept or reject it. So does a called
# service's branch that holds explicit locks, which must last until the decision although its
# session ends with the call.
PRECOMMIT_CHECK_WITH_LOCKS = f"""
SELECT current_setting('syncpoint.branch', true),
       CASE WHEN current_setting('transaction_isolation') = 'serializable' OR writes_elsewhere
                 OR current_setting('syncpoint.called', true) = 'yes' AND holds_more
            THEN pg_current_xact_id() ELSE pg_current_xact_id_if_assigned() END,
       current_setting('synchronous_commit'),
       current_user = session_user,
       pg_snapshot_xmax(pg_current_snapshot()),
       foreign_servers,
       writes_elsewhere,
       EXISTS (SELECT FROM pg_cursor()
               WHERE is_holdable AND creation_time >= now() AND name <> 'syncpoint_guard')
FROM (SELECT count(DISTINCT ftserver) AS foreign_servers,
             bool_or(ftserver IS NOT NULL AND mode NOT IN ('AccessShareLock', 'RowShareLock'))
                 AS writes_elsewhere,
             bool_or(locktype = 'advisory' OR locktype = 'relation' AND mode <> 'AccessShareLock')
                 AS holds_more
      FROM pg_locks LEFT JOIN pg_foreign_table ON ftrelid = relation
      WHERE pid = pg_backend_pid() AND NOT {IS_LIMIT_LOCK}) AS held
""".encode()

# The part of the check that matters if the branch has an xid and is about to be prepared, since
# PREPARE itself rejects foreign tables and WITH HOLD cursors. It costs the server a fifth as much.
BRIEF_PRECOMMIT_CHECK = b"""
SELECT current_setting('syncpoint.branch', true), pg_current_xact_id_if_assigned(),
       current_setting('synchronous_commit'), current_user = session_user, 0, 0, false, false
"""

# The part that matters before a one-phase commit, which keeps the role and runs the cursors itself.
# It costs the server about half as much.
ONE_PHASE_CHECK = b"""
SELECT current_setting('syncpoint.branch', true),
       CASE WHEN current_setting('transaction_isolation') = 'serializable'
            THEN pg_current_xact_id() ELSE pg_current_xact_id_if_assigned() END,
       current_setting('synchronous_commit'),
       pg_snapshot_xmax(pg_current_snapshot()),
       EXISTS (SELECT FROM pg_foreign_table)
"""

# Added to a branch's last write, this saves the exchange for `ONE_PHASE_CHECK`. It returns the
# canary and the xid, or NULL if that check has more to do.
RETURNING_ONE_PHASE_CHECK = f"""
RETURNING CASE WHEN current_setting('synchronous_commit') IN {REPLICATED}
                    AND NOT EXISTS (SELECT FROM pg_foreign_table)
               THEN current_setting('syncpoint.branch', true) || ' ' || pg_current_xact_id() END"""

_RECORD_CONDITIONS = (
    "current_setting('transaction_isolation') = 'read committed'",
    "NOT current_setting('transaction_read_only')::bool",
    "NOT EXISTS (SELECT FROM pg_foreign_table)",
)
_IS_SERIALIZABLE = b"current_setting('transaction_isolation') = 'serializable'"

DRAIN_CURSORS = b"""
DO $$ DECLARE found text; held refcursor; BEGIN
    FOR found IN SELECT name FROM pg_cursor() WHERE is_holdable AND creation_time >= now() LOOP
        held := found;
        MOVE FORWARD ALL FROM held;
        CLOSE held;
    END LOOP;
END $$
"""
"""Runs the branch's WITH HOLD cursors to their end, as COMMIT would, and closes them."""

# A PREPARE or a decision must reach the standby whatever the user has set. Neither is read there
# yet, so `on` is as good as `remote_apply`, and setting it is cheaper than reading it first. SET
# costs the server a fifth of `set_config`, and a SELECT as much as ten SETs.
_REPLICATE_AND_WARN = f"SET LOCAL synchronous_commit = on; {SHOW_WARNINGS}"

# The check for a branch that is known to have written, sent in one message with PREPARE.
_WRITER_CHECK = "SELECT current_setting('syncpoint.branch', true), pg_current_xact_id()"

# SET CONSTRAINTS is no substitute for the commit: the triggers that a deferred trigger queues then
# fire within it. Before version 18, it is the only way to run them as the role that is being left.
_LEAVE_ROLE = b"""DO $$ DECLARE own text := current_setting('role'); who name := current_user; BEGIN
    %b; IF current_user <> who THEN
        PERFORM set_config('role', own, true); SET CONSTRAINTS ALL IMMEDIATE; %b;
    END IF; END $$"""

ROLE_CHANGED = "the role has changed, which Syncpoint handles from now on"
REQUIRE_LOGIN_ROLE = (
    "SAVEPOINT syncpoint_role; "
    f"SELECT current_setting('{ROLE_CHANGED}') WHERE current_user <> session_user"
).encode()
"""Fails where `_LEAVE_ROLE` is needed, and otherwise costs the server a fifth as much."""
UNDO_REQUIRE_LOGIN_ROLE = b"ROLLBACK TO syncpoint_role"

CANNOT_RECORD = "the branch cannot record the decision, so Syncpoint prepares it"
UNDO_REQUIRE_CAN_RECORD = b"ROLLBACK TO syncpoint_record"
DECISION_CURSOR = "syncpoint_decision"

CHECK_BUILT_IN_CONSTRAINTS = b"""DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE contype = 't' AND condeferrable
                      AND conname <> 'syncpoint_outbox_order') THEN
        SET CONSTRAINTS ALL IMMEDIATE;
    END IF; END $$; """
"""Checks deferred constraints early, unless a user's trigger could notice the difference."""

COMMIT = b"COMMIT"
COMMIT_ONE_PHASE = f"{SHOW_WARNINGS}; COMMIT".encode()
ROLLBACK = b"ROLLBACK"
CHECK_AND_ROLLBACK = b"SHOW syncpoint.branch; ROLLBACK"
EMPTY_TRANSACTION = b"BEGIN; ROLLBACK"
DEALLOCATE = b"DEALLOCATE ALL"
PIN_BACKEND = b"BEGIN"
UNLOCK = "pg_advisory_unlock_all()"
REPLICATE = b"SET LOCAL synchronous_commit = on"
REPLICATE_SESSION = b"SET synchronous_commit = on"
CALL_LOCK_WAIT_FRACTION = 0.5
"""The fraction of a call's remaining time that it may spend waiting for a lock."""


class PostgresServerInfo(msgspec.Struct, frozen=True):
    """Identity and settings of the server and the backend behind a connection."""

    in_recovery: bool
    system_identifier: int
    timeline: int
    synchronous_commit: str
    max_prepared_transactions: int
    database: str
    process_id: int
    backend_start_us: int
    """Backend start in microseconds since the epoch, which guards against pid reuse; 0 if the
    current role may not see it.
    """
    incarnation: int = 0
    """Identifies one run of the server, from its start to its stop; 0 if unavailable."""
    next_xid: int = 0
    """The next xid at the server's last checkpoint. Every start makes a checkpoint before it
    accepts connections.
    """
    may_change: bool = False
    """True behind a pooler, which silently reconnects to the server's next incarnation."""
    stats_reset_us: int = 0
    """When the server's statistics were reset; 0 if unavailable. Crash recovery resets them, also
    after the crash of one backend, which leaves `incarnation` unchanged.
    """
    is_startup_checkpoint: bool = False
    """No checkpoint has followed the start, so `next_xid` is the first xid assigned since."""
    version: int = 0
    began_read_only: bool = False
    """The database was read-only when the session began, which the session stays until it ends."""
    transaction_timeout: int = 0
    """The session's own setting in seconds, or 0."""
    allows_limit_locks: bool = False
    """Sweeps can end this server's overdue branches; see `time_limits`."""

    @property
    def uses_limit_locks(self) -> bool:
        """This session's branches are limited by a lock, and not by `transaction_timeout`."""
        return self.allows_limit_locks and not self.transaction_timeout

    @property
    def identity(self) -> str:
        return f"postgresql:{self.system_identifier}:{self.database}"

    def holds_log(self, location: LogLocation) -> bool:
        """Return True if this is a direct connection to the log's database, and not to a copy."""
        is_same = self.incarnation == location.life and self.identity == location.identity
        return is_same and bool(location.life) and not self.may_change

    @classmethod
    def from_reply(cls, reply: PostgresReply) -> PostgresServerInfo:
        recovery, system, timeline, synchronous, slots, database, process, backend_start, *rest = (
            reply.rows[0]
        )
        incarnation, checkpoint, stats_reset, version, read_only = rest[:5] or (None,) * 5
        transaction_timeout, limit_locks = rest[5:] or (None, None)
        epoch, xid, at_startup = (checkpoint or "0:0:false").split(":")
        return cls(
            in_recovery=recovery == "t",
            system_identifier=int(system or 0),
            timeline=int(timeline or "0", 16),
            synchronous_commit=synchronous or "",
            max_prepared_transactions=int(slots or 0),
            database=database or "",
            process_id=int(process or 0),
            backend_start_us=int(backend_start or 0),
            incarnation=int(incarnation or 0),
            next_xid=(int(epoch) << 32) + int(xid),
            stats_reset_us=int(stats_reset or 0),
            is_startup_checkpoint=at_startup == "true",
            version=int(version or 0),
            began_read_only=read_only == "t",
            transaction_timeout=int(transaction_timeout or 0),
            allows_limit_locks=limit_locks == "t",
        )


class PrecommitState(msgspec.Struct, frozen=True):
    """Result of the pre-commit check of a branch.

    Attributes:
        canary: The branch id that BEGIN set; it is gone after a raw COMMIT or ROLLBACK.
        xid8: The branch's xid, or None if it has not written.
        replicated: The commit will wait for synchronous standbys.
        login_role: The current role is the login role.
        snapshot_xmax: No transaction with this xid or a higher one had completed.
        foreign_servers: Number of foreign servers used, or None if the locks must be read.
        has_foreign_writes: The branch has written to a foreign table.
        has_cursors: WITH HOLD cursors are open.
        is_same_server: False if a pooler has changed servers since the last identification.
        tables: In a called service, the value for `table_locks.parse`.
    """

    canary: str
    xid8: int | None
    replicated: bool
    login_role: bool
    snapshot_xmax: int = 0
    foreign_servers: int | None = 0
    has_foreign_writes: bool = False
    has_cursors: bool = False
    is_same_server: bool = True
    tables: str | None = None

    @classmethod
    def from_reply(cls, reply: PostgresReply, *, has_tables: bool = False) -> PrecommitState:
        """Parse the reply to a check, whose last column lists the tables if `has_tables`."""
        row = reply.rows[0][:-1] if has_tables else reply.rows[0]
        canary, xid8, synchronous, login_role, xmax, servers, foreign_writes, cursors, *same = row
        return cls(
            canary=canary or "",
            xid8=None if xid8 is None else int(xid8),
            replicated=synchronous in REPLICATED,
            login_role=login_role == "t",
            snapshot_xmax=int(xmax or 0),
            foreign_servers=None if servers is None else int(servers),
            has_foreign_writes=foreign_writes == "t",
            has_cursors=cursors == "t",
            is_same_server=same in ([], ["t"]),
            tables=reply.rows[0][-1] if has_tables else None,
        )

    @classmethod
    def from_one_phase_reply(cls, reply: PostgresReply) -> PrecommitState:
        """Parse the reply to `ONE_PHASE_CHECK`, which reads neither the role nor the cursors."""
        canary, xid8, synchronous, xmax, foreign_tables, *same = reply.rows[0]
        return cls(
            canary=canary or "",
            xid8=None if xid8 is None else int(xid8),
            replicated=synchronous in REPLICATED,
            login_role=False,
            snapshot_xmax=int(xmax or 0),
            foreign_servers=None if foreign_tables == "t" else 0,
            is_same_server=same in ([], ["t"]),
        )


class PostgresBranchToken(msgspec.Struct, frozen=True, array_like=True):
    """Data in a vote that lets any process complete the branch; xid8 is 0 if it is read-only.

    Stored by position. An old vote lacks `incarnation`.
    """

    xid8: int
    system_identifier: int
    timeline: int
    incarnation: int = 0

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    @classmethod
    def decode(cls, token: bytes) -> Self | None:
        """Decode a token; return None for an empty one, as a branch found by recovery has."""
        if not token:
            return None
        try:
            return msgspec.msgpack.decode(token, type=cls)
        except msgspec.DecodeError as error:
            raise ProtocolError(f"{token!r} is not a token of a PostgreSQL branch") from error


class LastResourceToken(PostgresBranchToken, frozen=True):
    """The token of a branch that commits unprepared."""

    has_foreign_servers: bool = False
    stats_reset_us: int | None = None
    """As in `VolatileXid`, or None if the xid is durable."""

    def for_lookup(self) -> PostgresBranchToken:
        """Return a `VolatileXid` if a crash could have reassigned the xid."""
        if self.stats_reset_us is None:
            return self
        return VolatileXid(
            self.xid8, self.system_identifier, self.timeline, self.incarnation, self.stats_reset_us
        )


class VolatileXid(PostgresBranchToken, frozen=True):
    """The xid of a transaction that may not have reached the disk. Never stored.

    After a crash the server may assign the same xid to another transaction.
    """

    stats_reset_us: int = 0

    @classmethod
    def from_server(cls, xid8: int, server_info: PostgresServerInfo) -> VolatileXid:
        """Describe an xid that the given server assigned."""
        system = server_info.system_identifier
        timeline = server_info.timeline
        return cls(xid8, system, timeline, server_info.incarnation, server_info.stats_reset_us)

    def is_valid_on(self, server: PostgresServerInfo) -> bool:
        """Return True if the server has provably run without a crash since it assigned the xid."""
        return bool(self.stats_reset_us) and self == self.from_server(self.xid8, server)


InDoubtPrepare = PostgresBranchToken | PostgresServerInfo
"""Identifies a PREPARE without a response: by its xid if known, else by its backend."""


class BeginOptions(msgspec.Struct, frozen=True):
    """Options for the BEGIN of each branch. Timeouts of None keep the server's setting.

    They are applied with SET LOCAL, not `set_config`: a SELECT would take the snapshot, after which
    the user could no longer choose an isolation level.
    """

    lock_timeout_ms: int | None = None
    statement_timeout_ms: int | None = None
    is_called: bool = False

    def for_call(self, seconds: float) -> BeginOptions:
        """Return the options for a called service's branch with `seconds` until its deadline.

        The branch may wait for a row that another branch of its own transaction holds, which is an
        undetected deadlock. The lock timeout fires before the deadline, so the cause is reported.
        """
        limit_ms = max(1, int(seconds * 1000 * CALL_LOCK_WAIT_FRACTION))
        return BeginOptions(
            min(self.lock_timeout_ms or limit_ms, limit_ms), self.statement_timeout_ms, True
        )

    def statement(
        self,
        begin: str,
        xid: Xid,
        server_info: PostgresServerInfo,
        idle_limit_ms: int,
        *,
        will_reset: bool = False,
    ) -> bytes:
        """Build one message with `begin`, the branch's canary and its local settings.

        The limit ends the session and its locks if this process vanishes; see `time_limits`. If
        `synchronous_commit` is on by default, the pre-commit check detects and undoes any change by
        the user.
        """
        seconds = limit_seconds(idle_limit_ms)
        if server_info.transaction_timeout:
            if server_info.transaction_timeout > seconds:  # a running timer ignores other values
                begin += "; SET LOCAL transaction_timeout = 0"
            begin += f"; SET LOCAL transaction_timeout = '{seconds:d}s'"
        elif server_info.allows_limit_locks and 0 < seconds <= MAX_LOCK_SECONDS:
            begin += f"; {take_limit_lock(xid, seconds, will_reset=will_reset)}"
        text = (
            f"{begin}; SET LOCAL syncpoint.branch = '{format_gid(xid)}'; "
            f"SET LOCAL idle_in_transaction_session_timeout = {idle_limit_ms:d}"
        )
        if server_info.synchronous_commit != "on":
            apply = server_info.synchronous_commit == "remote_apply"
            text += f"; SET LOCAL synchronous_commit = {'remote_apply' if apply else 'on'}"
        if self.lock_timeout_ms is not None:
            text += f"; SET LOCAL lock_timeout = {self.lock_timeout_ms:d}"
        if self.is_called:
            text += "; SET LOCAL syncpoint.called = 'yes'"
        if self.statement_timeout_ms is not None:
            text += f"; SET LOCAL statement_timeout = {self.statement_timeout_ms:d}"
        return text.encode()


def prepare(xid: Xid) -> bytes:
    """Build PREPARE TRANSACTION, with replication warnings enabled whatever the user has set."""
    return (
        f"SET LOCAL client_min_messages = notice; PREPARE TRANSACTION '{format_gid(xid)}'".encode()
    )


def leave_role(login_role: bytes, server_info: PostgresServerInfo) -> bytes:
    """Extend the SQL `login_role`, so that deferred triggers still run as the user's role."""
    return login_role if server_info.version >= 180000 else _LEAVE_ROLE % (login_role, login_role)


def check_and_prepare(xid: Xid, columns: str, login_role: bytes) -> bytes:
    """Build the check and PREPARE of a known writer. The reply has the canary and the xid.

    `columns` adds to that row, and is empty or begins with a comma.
    """
    return (
        f"{_WRITER_CHECK}{columns}; {login_role.decode()}; {_REPLICATE_AND_WARN}; "
        f"PREPARE TRANSACTION '{format_gid(xid)}'"
    ).encode()


def has_canary(xid: Xid) -> str:
    """Build a condition that holds while the session is in the branch that was begun."""
    return f"current_setting('syncpoint.branch', true) = '{format_gid(xid)}'"


def can_record_decision(may_write: str) -> bytes:
    """Build the query, run inside a branch, for whether its commit can record the decision.

    That needs READ COMMITTED, to see the log's current state, and no foreign tables, whose writes
    commit in other databases and so must be prepared.
    """
    return f"SELECT {', '.join(_RECORD_CONDITIONS)}, {may_write}".encode()


def if_login_role(condition: str) -> str:
    """Make a condition NULL for another role, whose privileges are irrelevant or unreadable."""
    return f"CASE WHEN current_user = session_user THEN {condition} END"


def require_can_record(xid: Xid, may_write: str) -> bytes:
    """Like `can_record_decision`, but fail with `CANNOT_RECORD`, in a way that can be undone."""
    conditions = " AND ".join((*_RECORD_CONDITIONS, has_canary(xid), may_write))
    return (
        f"SAVEPOINT syncpoint_record; SELECT CASE WHEN {conditions} THEN NULL "
        f"ELSE current_setting('{CANNOT_RECORD}') END"
    ).encode()


def commit_with_decision(
    xid: Xid, login_role: bytes, write: Callable[[str], str], *, closes_cursor: bool
) -> bytes:
    """Build the message that records the decision and commits, or fails as a whole.

    COMMIT runs the cursor after the deferred triggers, so that an abort never waits for those.
    Without `closes_cursor`, the session's reset must close it.
    """
    close = f"COMMIT AND CHAIN; CLOSE {DECISION_CURSOR}; " if closes_cursor else ""
    return (
        f"{login_role.decode()}; {_REPLICATE_AND_WARN}; DECLARE {DECISION_CURSOR} NO SCROLL "
        f"CURSOR WITH HOLD FOR SELECT {write(has_canary(xid))}; {close}COMMIT"
    ).encode()


def commit_with_insert(insert: str) -> bytes:
    """Build the message that inserts a verified decision and commits."""
    return f"{_REPLICATE_AND_WARN}; {insert}; COMMIT".encode()


def commit_prepared(xid: Xid) -> bytes:
    return f"COMMIT PREPARED '{format_gid(xid)}'".encode()


def rollback_prepared(xid: Xid) -> bytes:
    return f"ROLLBACK PREPARED '{format_gid(xid)}'".encode()


def become_owner(xid: Xid) -> bytes:
    source = f"pg_prepared_xacts WHERE gid = '{format_gid(xid)}'"
    return f"SELECT set_config('role', owner, false) FROM {source}".encode()


def same_server(server_info: PostgresServerInfo) -> str:
    """Build a condition that holds only on the given server, until it restarts or crashes.

    A direct connection ends with its server, so it needs no check.
    """
    if not server_info.may_change:
        return "true"
    if server_info.incarnation:
        condition = f"{INCARNATION} = {server_info.incarnation:d}"
    else:
        condition = (
            "(SELECT system_identifier FROM pg_control_system()) = "
            f"{server_info.system_identifier:d} "
            f"AND {_TIMELINE} = '{server_info.timeline:08X}'"
        )
    if server_info.stats_reset_us:
        condition += f" AND {_STATS_RESET} = {server_info.stats_reset_us:d}"
    return condition


def precommit_check(query: bytes, server_info: PostgresServerInfo) -> bytes:
    """Adapt a query for a `PrecommitState` to a server; behind a pooler it also checks that."""
    if not server_info.max_prepared_transactions:
        # A serializable reader cannot prepare here. Its conflicts are reported to the writers.
        query = query.replace(_IS_SERIALIZABLE, b"false")
    if not server_info.may_change:
        return query
    return b"SELECT *, %b FROM (%b) AS branch" % (same_server(server_info).encode(), query)


def xact_status(xid8: int, server_info: PostgresServerInfo) -> bytes:
    """Build the query for the status of an xid; it returns no row on another server."""
    return f"SELECT pg_xact_status('{xid8:d}') WHERE {same_server(server_info)}".encode()


SNAPSHOT_XMAX = b"SELECT pg_snapshot_xmax(pg_current_snapshot())"
"""If the result is unchanged, no transaction with a newer xid has completed."""


def terminate_by_xid(xid8: int, server_info: PostgresServerInfo) -> bytes:
    """Build the query that terminates the backend, if any, that still runs a transaction.

    `backend_xid` has only the lower 32 bits of the xid, but live transactions never share them.
    """
    return (
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        f"WHERE datname = current_database() AND backend_xid = '{xid8 % 2**32:d}' "
        f"AND {same_server(server_info)}"
    ).encode()


def terminate_process(process_id: int, backend_start_us: int) -> bytes:
    """Build the query that terminates one backend; it returns no row if that has exited.

    A backend with this pid that the role may not inspect returns a row but is not terminated.
    """
    return (
        "SELECT CASE WHEN backend_start IS NOT NULL THEN pg_terminate_backend(pid) END "
        f"FROM pg_stat_activity WHERE pid = {process_id:d} AND (backend_start IS NULL "
        f"OR (extract(epoch FROM backend_start) * 1000000)::bigint = {backend_start_us:d})"
    ).encode()


def set_isolation_level(level: IsolationLevel | None) -> bytes:
    """Build SET TRANSACTION for an isolation level; it must precede the first query."""
    name = "READ COMMITTED" if level is None else level.name.replace("_", " ")
    return f"SET TRANSACTION ISOLATION LEVEL {name}".encode()


def set_read_only(value: bool | None) -> bytes:
    return b"SET TRANSACTION READ ONLY" if value else b"SET TRANSACTION READ WRITE"


def set_deferrable(value: bool | None) -> bytes:
    return b"SET TRANSACTION DEFERRABLE" if value else b"SET TRANSACTION NOT DEFERRABLE"


def has_written(tag: str) -> bool:
    """Return True if the command tag shows changed rows, which implies an xid.

    False proves nothing: a SELECT may call a function that writes.
    """
    return tag.startswith(("INSERT", "UPDATE", "DELETE", "MERGE")) and not tag.endswith(" 0")


def ends_transaction(statement: bytes) -> bool:
    """Return True if a protocol statement ends the session's transaction."""
    return statement.endswith((COMMIT, ROLLBACK)) or b"PREPARE TRANSACTION" in statement


COUNT_PREPARED = (
    b"SELECT pg_is_in_recovery(), count(*)::text, current_setting('max_prepared_transactions') "
    b"FROM pg_prepared_xact()"
)
"""The first row of `recover`. The function is much cheaper to plan than its view."""


def recover(log: LogId) -> bytes:
    """Build the query for a log's prepared branches in this database.

    The first row shows whether the server is a standby, and its used and total slots. It is part of
    the same statement because on a standby the view is empty whatever the primary has prepared.
    `starts_with` is used because `_` is a wildcard in LIKE.
    """
    prefix = _check_quotable(Xid.prefix(log))
    branches = (
        " UNION ALL SELECT false, gid, NULL FROM pg_prepared_xacts "
        f"WHERE database = current_database() AND starts_with(gid, '{prefix}')"
    )
    return COUNT_PREPARED + branches.encode()


@lru_cache(maxsize=1024)  # needed for a branch's BEGIN, PREPARE, vote and COMMIT PREPARED
def format_gid(xid: Xid) -> str:
    """Return the branch's name on the server, which is safe between quotes."""
    return _check_quotable(str(xid))


def _check_quotable(text: str) -> str:
    """Return the text if it is safe between quotes; otherwise raise `ProtocolError`."""
    if not _QUOTABLE.fullmatch(text):
        raise ProtocolError(f"{text!r} cannot be quoted: it is not a Syncpoint branch name")
    return text


_QUOTABLE = re.compile("[0-9A-Za-z:-]+")
