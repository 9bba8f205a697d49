"""Read a snapshot of a PostgreSQL server's configuration for `syncpoint check`.

It is read in one read-only transaction. More sessions are opened only behind a pooler, to test
whether it shares backends and how many it provides.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import ExitStack
from typing import Any

import msgspec
import psycopg

from ..connection import capacity
from ..connection.factory import ConnectionFactory
from ..sql.responses import DatabaseUnavailable
from .read_only_session import ReadOnlySession, open_read_only, text_array

REQUIRED_FUNCTIONS = (
    "pg_control_system",
    "pg_backend_pid",
    "pg_is_in_recovery",
    "pg_current_wal_lsn",
    "pg_walfile_name",
    "pg_prepared_xact",
    "pg_current_xact_id",
    "pg_current_xact_id_if_assigned",
    "pg_current_snapshot",
    "pg_snapshot_xmax",
    "pg_cursor",
    "pg_xact_status",
    "pg_stat_get_activity",
    "pg_terminate_backend",
    "pg_advisory_unlock_all",
    "pg_postmaster_start_time",
    "pg_control_checkpoint",
    "pg_stat_get_bgwriter_stat_reset_time",
)
"""The functions that protocol statements call."""
RESTORE_DETECTION_FUNCTIONS = frozenset(REQUIRED_FUNCTIONS[-3:])
"""Optional, but without them a restore from a backup goes unnoticed. Without the last, a
one-phase COMMIT whose response is lost is never reported as committed.
"""

PROBE_CONNECT_TIMEOUT = 1.0
PROBE_BEGIN_TIMEOUT = capacity.POOLER_RESPONSE_THRESHOLD / 2
"""The probe occupies the whole pooler, so it must end before other processes notice."""

_SETTINGS = (
    "default_transaction_read_only",
    "fsync",
    "full_page_writes",
    "idle_in_transaction_session_timeout",
    "idle_session_timeout",
    "lock_timeout",
    "max_connections",
    "max_prepared_transactions",
    "reserved_connections",
    "statement_timeout",
    "superuser_reserved_connections",
    "synchronous_commit",
    "synchronous_standby_names",
    "transaction_timeout",
)

_IDENTITY = f"""
SELECT current_user::text AS role,
       current_database()::text AS database,
       pg_backend_pid() AS process_id,
       pg_is_in_recovery() AS in_recovery,
       (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS is_superuser,
       (SELECT rolconnlimit FROM pg_roles WHERE rolname = current_user) AS role_limit,
       (SELECT datconnlimit FROM pg_database WHERE datname = current_database()) AS database_limit,
       (SELECT sum(numbackends)::integer FROM pg_stat_database) AS sessions,
       has_table_privilege('pg_prepared_xacts', 'SELECT') AS sees_prepared,
       has_table_privilege('pg_locks', 'SELECT')
           AND has_table_privilege('pg_stat_activity', 'SELECT')
           AND has_function_privilege('pg_lock_status()', 'EXECUTE')
           AND has_function_privilege('pg_blocking_pids(integer)', 'EXECUTE') AS sees_waits,
       ARRAY(SELECT name FROM unnest({text_array(REQUIRED_FUNCTIONS)}) AS name
             WHERE NOT has_function_privilege(to_regproc('pg_catalog.' || name), 'EXECUTE'))
           AS forbidden
"""
_VALUES = (
    f"SELECT name, setting, source FROM pg_settings WHERE name = ANY ({text_array(_SETTINGS)})"
)
_CLOCK = "SELECT extract(epoch FROM clock_timestamp())::numeric AS now"
_OTHERS = """
SELECT (SELECT count(*) FROM pg_stat_replication) AS standbys,
       ARRAY(SELECT DISTINCT usename::text FROM pg_stat_activity
             WHERE datname = current_database() AND usename <> current_user
             AND application_name = 'syncpoint') AS other_roles
"""
_PREPARED = """
SELECT gid, owner::text AS owner, database = current_database() AS here,
       extract(epoch FROM clock_timestamp() - prepared)::numeric AS age
FROM pg_prepared_xacts ORDER BY prepared
"""


class ServerSetting(msgspec.Struct, frozen=True):
    """A setting's value for new sessions of this role, and its source."""

    name: str
    setting: str
    source: str


class PreparedTransactionRow(msgspec.Struct, frozen=True):
    """A row of `pg_prepared_xacts`, from any database or client.

    Attributes:
        owner: The role that prepared it, or None if that role was dropped.
        here: It belongs to the current database.
        age: Seconds since it was prepared, by the server's clock.
    """

    gid: str
    owner: str | None
    here: bool
    age: float


class PostgresSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A server's configuration and state. The fields are filled by name from query results.

    Attributes:
        forbidden: Required functions that the role may not execute.
        ahead: Seconds by which the server's clock is ahead of this machine's.
        unsure: The uncertainty of `ahead`, in seconds.
        shared: A pooler gave one backend to two clients.
        lent_at_once: The number of backends that the pooler provides concurrently.
        prepared: The prepared transactions, or None if the role may not list them.
    """

    version: int
    role: str
    database: str
    process_id: int
    in_recovery: bool
    is_superuser: bool
    role_limit: int
    database_limit: int
    sessions: int
    sees_prepared: bool
    forbidden: Sequence[str]
    values: dict[str, ServerSetting]
    sees_waits: bool = True
    ahead: float = 0.0
    unsure: float = 0.0
    has_pooler: bool = False
    shared: bool = False
    lent_at_once: int = 0
    standbys: int = 0
    other_roles: Sequence[str] = ()
    prepared: Sequence[PreparedTransactionRow] | None = None

    def int_setting(self, setting: str) -> int:
        """Return a setting in its base unit (milliseconds for times), or 0 if it is absent."""
        return int(self.values[setting].setting) if setting in self.values else 0

    def text_setting(self, setting: str) -> str:
        return self.values[setting].setting if setting in self.values else ""


async def read_snapshot(factory: ConnectionFactory, maximum: int) -> PostgresSnapshot:
    """Read the snapshot. Behind a pooler, briefly occupy up to `maximum` connections.

    Raises `QueryFailed`, and the errors of `ConnectionFactory.connect_raw`.
    """
    async with open_read_only(factory) as reader:
        (identity,) = await reader.fetch(_IDENTITY, dict[str, Any])
        fields: dict[str, Any] = {**identity, "version": reader.version}
        values = await reader.fetch(_VALUES, ServerSetting)
        fields["values"] = {value.name: value for value in values}
        if "pg_stat_get_activity" not in identity["forbidden"]:
            (others,) = await reader.fetch(_OTHERS, dict[str, Any])
            fields |= others
        if identity["sees_prepared"] and "pg_prepared_xact" not in identity["forbidden"]:
            fields["prepared"] = await reader.fetch(_PREPARED, PreparedTransactionRow)
        before = time.time()
        (clock,) = await reader.fetch(_CLOCK, dict[str, float])
        after = time.time()
        fields["ahead"] = clock["now"] - (before + after) / 2
        fields["unsure"] = (after - before) / 2
        # A pooler reports a made-up process id to its clients.
        if identity["process_id"] != reader.process_id:
            await reader.end()
            fields["has_pooler"] = True
            fields["shared"] = await _shares_backends(factory, identity["process_id"])
    if "has_pooler" in fields:
        fields["lent_at_once"] = await _probe_pooler_capacity(factory, maximum)
    return PostgresSnapshot(**fields)


async def _shares_backends(factory: ConnectionFactory, process_id: int) -> bool:
    """Return True if a second client gets the backend of an idle, connected first client."""
    async with open_read_only(factory) as second:
        rows = await second.fetch("SELECT pg_backend_pid() AS process_id", dict[str, int])
    return rows == [{"process_id": process_id}]


async def _probe_pooler_capacity(factory: ConnectionFactory, maximum: int) -> int:
    """Count the concurrent transactions that a pooler allows, up to `maximum`.

    Transactions are begun one at a time until one gets no prompt response.
    """
    with ExitStack() as stack:
        for count in range(maximum):
            try:
                async with asyncio.timeout(PROBE_CONNECT_TIMEOUT):
                    reader = ReadOnlySession(await factory.connect_raw())
                stack.callback(reader.close)
                async with asyncio.timeout(PROBE_BEGIN_TIMEOUT):
                    await reader.begin()
            except (TimeoutError, psycopg.OperationalError, DatabaseUnavailable):
                return count
    return maximum
