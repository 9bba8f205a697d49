"""The reports of `syncpoint check` and `syncpoint schema` on a PostgreSQL database.

`read_snapshot` reads the server's configuration, and `evaluate_server` judges it without I/O.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from typing import Any

import msgspec
import psycopg
from psycopg.conninfo import conninfo_to_dict

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.model import LogId, Xid
from syncpoint.coordinator.participant import DEV_SERVER_LABEL, Finding, Level
from syncpoint.coordinator.schema.postgresql import ApplicationSession, PostgresSchema
from syncpoint.coordinator.stores.postgresql.neon import IS_NEON, NEON_DURABILITY
from syncpoint.coordinator.stores.postgresql.quoting import quote_identifier, quote_text_array
from syncpoint.coordinator.time_format import format_span, pluralize

from ... import lra_table
from ..connection import capacity
from ..connection.dsn import PostgresDSN
from ..connection.factory import (
    CONNECTION_LIMIT_HINT,
    ConnectionFactory,
    explain_connect_error,
    find_incompatibility,
)
from ..sql import barrier_table, fence_table, saga_outbox_table
from ..sql.responses import DatabaseUnavailable
from ..sql.statements import REPLICATED, BeginOptions
from ..twophase.completion import COMPLETION_CONNECTIONS
from ..twophase.slots import RESERVE_FRACTION
from ..twophase.unprepared import ENABLE_PREPARE, RECOMMENDED_SLOTS
from .read_only_session import QueryFailed, ReadOnlySession, open_read_only

# The server's configuration.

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
    "pg_conf_load_time",
    "pg_postmaster_start_time",
    "pg_control_checkpoint",
    "pg_stat_get_bgwriter_stat_reset_time",
)
"""The functions that protocol statements call."""
RESTORE_DETECTION_FUNCTIONS = frozenset(REQUIRED_FUNCTIONS[-3:])
"""Optional, but without them a restore from a backup goes unnoticed. Without the last, a
one-phase COMMIT whose response is lost is never reported as committed.
"""
OPTIONAL_FUNCTIONS = {
    RESTORE_DETECTION_FUNCTIONS: (
        "a restore from an older copy of the server would not be detected, or a COMMIT whose "
        "response is lost would have an unknown outcome"
    ),
    frozenset({"pg_conf_load_time"}): "a write that a read-only server refuses is not retried",
}
"""The functions that transactions work without, and the consequence of lacking each group."""

PROBE_CONNECT_TIMEOUT = 1.0
PROBE_BEGIN_TIMEOUT = capacity.POOLER_RESPONSE_THRESHOLD / 2
"""The probe occupies the whole pooler, so it must end before other processes notice."""

_SETTINGS = (
    "cluster_name",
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
       {IS_NEON} AS is_neon,
       (SELECT rolsuper FROM pg_roles WHERE rolname = current_user) AS is_superuser,
       (SELECT rolconnlimit FROM pg_roles WHERE rolname = current_user) AS role_limit,
       (SELECT datconnlimit FROM pg_database WHERE datname = current_database()) AS database_limit,
       (SELECT sum(numbackends)::integer FROM pg_stat_database) AS sessions,
       has_table_privilege('pg_prepared_xacts', 'SELECT') AS sees_prepared,
       has_table_privilege('pg_locks', 'SELECT')
           AND has_table_privilege('pg_stat_activity', 'SELECT')
           AND has_function_privilege('pg_lock_status()', 'EXECUTE')
           AND has_function_privilege('pg_blocking_pids(integer)', 'EXECUTE') AS sees_waits,
       ARRAY(SELECT name FROM unnest({quote_text_array(REQUIRED_FUNCTIONS)}) AS name
             WHERE NOT has_function_privilege(to_regproc('pg_catalog.' || name), 'EXECUTE'))
           AS forbidden
"""
_VALUES = (
    "SELECT name, setting, source FROM pg_settings "
    f"WHERE name = ANY ({quote_text_array(_SETTINGS)})"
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
    is_neon: bool = False
    sees_waits: bool = True
    ahead: float = 0.0
    unsure: float = 0.0
    has_pooler: bool = False
    shared: bool = False
    lent_at_once: int = 0
    standbys: int = 0
    other_roles: Sequence[str] = ()
    prepared: Sequence[PreparedTransactionRow] | None = None

    @property
    def can_prepare(self) -> bool:
        return self.int_setting("max_prepared_transactions") > 0

    @property
    def is_dev(self) -> bool:
        """True for the temporary server of `syncpoint dev`."""
        return self.text_setting("cluster_name") == DEV_SERVER_LABEL

    def int_setting(self, setting: str) -> int:
        """Return a setting in its base unit (milliseconds for times), or 0 if it is absent."""
        return int(self.values[setting].setting) if setting in self.values else 0

    def text_setting(self, setting: str) -> str:
        return self.values[setting].setting if setting in self.values else ""


async def read_snapshot(factory: ConnectionFactory, maximum: int) -> PostgresSnapshot:
    """Read the snapshot. Behind a pooler, briefly occupy up to `maximum` connections.

    Raises `QueryFailed`, and the errors of `ConnectionFactory.connect_raw`.

    It is read in one read-only transaction. More sessions are opened only behind a pooler, to test
    whether it shares backends and how many it provides.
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
            except TimeoutError, psycopg.OperationalError, DatabaseUnavailable:
                return count
    return maximum


# Reports.

INSPECTION_TIMEOUT = 20.0
_FIXES = {
    "42501": "run the SQL that `syncpoint check --role-sql` prints",
    "57014": "raise the statement_timeout of the server, the database or the role",
}


async def check_database(
    factory: ConnectionFactory,
    pool_size: int,
    begin: BeginOptions,
    log: LogId | None,
    settings: Settings,
    other_pool_sizes: Sequence[int] = (),
) -> list[Finding]:
    """Connect as the participant does and return the findings. Changes nothing.

    `begin` holds the timeouts that each branch sets, and `other_pool_sizes` this process's pools
    for other databases on the server. Server errors are returned as findings, not raised.
    """
    try:
        async with asyncio.timeout(INSPECTION_TIMEOUT):
            server = await read_snapshot(factory, max_connections_used(pool_size))
    except psycopg.Error as error:
        problem, fix = explain_connect_error(factory.dsn, str(error))
    except QueryFailed as error:
        problem = f"{factory.dsn} answers: {factory.dsn.redact(str(error))}"
        fix = _FIXES.get(error.sqlstate, "check the server's log")
    except DatabaseUnavailable as error:
        problem = str(error)
        fix = "correct the engine's connection settings or creator function, or start the server"
    except ConfigurationError as error:
        problem, _, fix = str(error).partition(". Fix: ")
    except TimeoutError:
        problem = f"{factory.dsn} does not answer within {INSPECTION_TIMEOUT:g} s"
        fix = f"check the server and the network{capacity.UNRESPONSIVE_HINT}"
    else:
        pools = [pool_size, *other_pool_sizes]
        return list(evaluate_server(server, str(factory.dsn), pools, begin, log, settings))
    return [Finding("connection", Level.MUST_CHANGE, problem, fix)]


def role_sql(name: str, dsn: PostgresDSN) -> str:
    """Build SQL that creates a role with only the privileges that the participant needs.

    The role is named after the URL's user, unless that is `postgres` or missing.
    """
    options = conninfo_to_dict(dsn.conninfo)
    user = str(options.get("user") or "")
    database = str(options.get("dbname") or "")
    role = quote_identifier("app" if user in ("", "postgres") else user)
    heading = one_line(f"{dsn}: run as a superuser in database {database or 'of the url'}")
    functions = "\n".join(
        f"GRANT EXECUTE ON FUNCTION pg_catalog.{function} TO {role};"
        for function in REQUIRED_FUNCTIONS
    )
    return f"""\
-- Participant {name}, {heading}.
-- All processes that share a decision log connect as this one role: a branch can be ended only
-- by the role that prepared it, and by a superuser.
CREATE ROLE {role} LOGIN NOSUPERUSER NOCREATEDB NOCREATEROLE NOREPLICATION;
-- Give it a password, in psql: \\password {role}
GRANT CONNECT ON DATABASE {quote_identifier(database or "name")} TO {role};

-- The service's own tables; leave out what it does not do.
GRANT USAGE ON SCHEMA public TO {role};
GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO {role};
GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO {role};

-- For Syncpoint's own tables, also run what `syncpoint schema --role ROLE` prints.

-- Every role has these rights, unless they were revoked from PUBLIC.
GRANT SELECT ON pg_catalog.pg_prepared_xacts, pg_catalog.pg_stat_activity TO {role};
{functions}
"""


MAX_CLOCK_SKEW = 2.0
OLDEST_MAINTAINED_MAJOR = 14


def evaluate_server(
    server: PostgresSnapshot,
    location: str,
    pools: Sequence[int],
    begin: BeginOptions,
    log: LogId | None,
    settings: Settings,
) -> Iterator[Finding]:
    """Yield all findings in display order.

    `location` is for display. `pools` holds one process's pool sizes on the server, starting with
    this database's.
    """
    yield Finding(
        "connection",
        Level.OK,
        f"PostgreSQL {_format_version(server.version)} at {location}, as role {server.role}",
    )
    problem = find_incompatibility(server.version, server.in_recovery)
    if problem is not None:
        yield _must_change(*problem)
    elif server.version < OLDEST_MAINTAINED_MAJOR * 10000:
        message = f"PostgreSQL {server.version // 10000} no longer receives fixes"
        yield Finding("version", Level.NOTE, message, "upgrade to a supported version")
    yield from _check_role(server)
    if problem is None and not server.can_prepare:
        message = (
            "max_prepared_transactions is 0: transactions that must prepare this database cannot "
            "write to it"
        )
        yield Finding(
            "slots", Level.OK, message, f"if you need two-phase commit here: {ENABLE_PREPARE}"
        )
    elif problem is None:
        yield from _check_slots(server, pools)
        if server.prepared is not None:
            yield from _check_branches(server, server.prepared, log, settings)
    yield from _check_connections(server, pools)
    yield from _check_pooler(server)
    yield from _check_lock_waits(server)
    yield from _check_pooler_size(server, pools[0])
    yield from _check_durability(server)
    if not server.in_recovery and not server.is_dev:
        yield from _check_standbys(server)
    yield from _check_timeouts(server, begin, settings)
    yield from _check_clock(server)


def _check_role(server: PostgresSnapshot) -> Iterator[Finding]:
    role = server.role
    if server.forbidden or not server.sees_prepared:
        missing = [f"EXECUTE ON FUNCTION pg_catalog.{name}" for name in server.forbidden]
        if not server.sees_prepared:
            missing.append("SELECT ON pg_catalog.pg_prepared_xacts")
        grants = "; ".join(
            f"GRANT {privilege} TO {quote_identifier(role)}" for privilege in missing
        )
        message = f"role {role} lacks {', '.join(missing)}"
        fix = f"as a superuser, in database {server.database}: {grants}"
        forbidden = set(server.forbidden)
        if server.sees_prepared and not forbidden.difference(*OPTIONAL_FUNCTIONS):
            consequences = [text for group, text in OPTIONAL_FUNCTIONS.items() if group & forbidden]
            yield Finding("role", Level.NOTE, f"{message}: {'; '.join(consequences)}", fix)
        else:
            yield _must_change("role", message, fix)
    elif server.is_superuser and not server.is_dev:
        yield Finding(
            "role",
            Level.NOTE,
            f"role {role} is a superuser, which is far more than is needed",
            "create a dedicated role for the service: `syncpoint check --role-sql` prints the SQL",
        )
    else:
        yield Finding(
            "role",
            Level.OK,
            f"role {role} may see prepared transactions, commit or roll back its own, and "
            "terminate its own sessions",
        )
    if server.other_roles and server.can_prepare and not server.is_superuser:
        yield Finding(
            "other roles",
            Level.NOTE,
            f"other Syncpoint processes connect as {', '.join(server.other_roles)}: role {role} "
            "cannot commit or roll back their prepared transactions, since only the owner or a "
            "superuser can",
            "let all processes that share a decision log connect as one role",
        )
    if server.text_setting("default_transaction_read_only") == "on":
        yield _must_change(
            "read only",
            "default_transaction_read_only is "
            f"on{_describe_source(server, 'default_transaction_read_only')}",
            _reset_hint(server, "default_transaction_read_only", "off"),
        )


def _check_slots(server: PostgresSnapshot, pools: Sequence[int]) -> Iterator[Finding]:
    slots = server.int_setting("max_prepared_transactions")
    usable = slots - max(1, round(slots * RESERVE_FRACTION))
    by_slots = usable // sum(pools)
    by_connections = _connection_limit(server) // _total_connections(pools)
    recommended = max(RECOMMENDED_SLOTS, server.int_setting("max_connections"))
    fix = (
        f"ALTER SYSTEM SET max_prepared_transactions = {recommended}; then restart the server, its "
        "standbys first; or lower pool_size"
    )
    message = (
        f"max_prepared_transactions is {slots}, of which {pluralize(usable, 'is', 'are')} usable "
        "(the rest are kept in reserve)"
    )
    share = (
        "Every process of the decision log counts, even one without this database. With more, "
        "each one's share limits its concurrent transactions, even those that do not prepare"
    )
    if by_slots == 0:
        demand = f"the {sum(pools)} that one process needs"
        yield _must_change(
            "slots", f"{message}: fewer than {demand}{_format_database_count(pools)}", fix
        )
    elif by_slots < by_connections:
        yield Finding(
            "slots",
            Level.NOTE,
            f"{message}: enough for {_format_processes(by_slots)} with "
            f"{_format_pool_sizes(pools)} at full load; max_connections has room for "
            f"{by_connections}. {share}",
            fix,
        )
    else:
        yield Finding(
            "slots",
            Level.OK,
            f"{message}: enough for {_format_processes(by_slots)} with "
            f"{_format_pool_sizes(pools)}. {share}; then raise that setting",
        )


def _check_branches(
    server: PostgresSnapshot,
    prepared: Sequence[PreparedTransactionRow],
    log: LogId | None,
    settings: Settings,
) -> Iterator[Finding]:
    """Report the prepared branches by decision log, age and owner."""
    slots = server.int_setting("max_prepared_transactions")
    in_log = [branch for branch in prepared if log and branch.gid.startswith(Xid.prefix(log))]
    in_other_logs = [
        branch for branch in prepared if Xid.parse(branch.gid) and branch not in in_log
    ]
    ours = [branch for branch in in_log if branch.here]
    counts = {
        "from this decision log": len(ours),
        "from this decision log in other databases of this server": len(in_log) - len(ours),
        "from other decision logs" if log else "from Syncpoint": len(in_other_logs),
        "from other applications": len(prepared) - len(in_log) - len(in_other_logs),
    }
    message = f"{len(prepared)} of {pluralize(slots, 'prepared transaction slot')} in use"
    if prepared:
        message += ": " + ", ".join(
            f"{count} {category}" for category, count in counts.items() if count
        )
        message += f"; the oldest was prepared {format_span(prepared[0].age * 1000)} ago"
    if len(prepared) >= slots:
        fix = (
            "run `syncpoint recover`, and have other applications finish their own prepared "
            "transactions; or raise max_prepared_transactions"
        )
        yield _must_change("branches", message, fix)
    else:
        yield Finding("branches", Level.OK, message)
    limit = settings.max_timeout
    if old := [branch for branch in ours if branch.age > limit]:
        yield Finding(
            "old branches",
            Level.NOTE,
            f"{pluralize(len(old), 'transaction')} from this decision log still prepared after "
            f"max_timeout ({limit:g} s), holding locks and delaying vacuum; the oldest was "
            f"prepared {format_span(old[0].age * 1000)} ago",
            "run `syncpoint recover`, which reports the reason if it cannot resolve them",
        )
    if old := [branch for branch in prepared if branch not in in_log and branch.age > limit]:
        yield Finding(
            "foreign branches",
            Level.NOTE,
            f"{pluralize(len(old), 'transaction')} from outside this decision log still prepared "
            f"after {limit:g} s, holding locks and slots and delaying vacuum; the oldest, "
            f"{old[0].gid!r}, was prepared {format_span(old[0].age * 1000)} ago by "
            f"{_describe_owner(old[0])}",
            "find the program that prepared them: only it knows whether to COMMIT PREPARED or "
            "ROLLBACK PREPARED",
        )
    if server.is_superuser:
        return
    if owners := sorted({branch.owner for branch in ours if branch.owner} - {server.role}):
        yield _must_change(
            "owners",
            f"transactions from this decision log were prepared by {', '.join(owners)}, so role "
            f"{server.role} cannot commit them or roll them back",
            f"connect as {owners[0]} in every process that shares the decision log",
        )
    if orphaned := [branch for branch in ours if branch.owner is None]:
        yield _must_change(
            "dropped role",
            f"only a superuser can commit or roll back {pluralize(len(orphaned), 'transaction')} "
            f"from this decision log, prepared by {_describe_owner(orphaned[0])}",
            "run `syncpoint recover` once with the url of a superuser",
        )


def _describe_owner(branch: PreparedTransactionRow) -> str:
    return "a role that has since been dropped" if branch.owner is None else f"role {branch.owner}"


def _check_connections(server: PostgresSnapshot, pools: Sequence[int]) -> Iterator[Finding]:
    limit = _connection_limit(server)
    needed = _total_connections(pools)
    message = (
        f"role {server.role} may open {pluralize(limit, 'connection')}, and the server has "
        f"{server.sessions} in use; one process needs up to {needed} "
        f"({_format_pool_sizes(pools)}, plus "
        f"{COMPLETION_CONNECTIONS}{' each' if len(pools) > 1 else ''} "
        f"{_describe_extra_connections(server)})"
    )
    if limit < needed:
        yield _must_change("connections", message, CONNECTION_LIMIT_HINT)
    else:
        yield Finding(
            "connections",
            Level.OK,
            f"{message}: room for {_format_processes(limit // needed)} at full load",
        )


def _describe_extra_connections(server: PostgresSnapshot) -> str:
    return "to finish prepared transactions" if server.can_prepare else "for recovery"


def _check_pooler(server: PostgresSnapshot) -> Iterator[Finding]:
    if server.shared and not server.can_prepare:
        yield Finding(
            "pooler",
            Level.NOTE,
            "connections go through a pooler, such as pgbouncer, that shares sessions (pool_mode "
            "= transaction): a commit that writes to the decision log, as for an idempotency key, "
            "needs a second connection if it is outside READ COMMITTED, under a distributed lock "
            "or in a database with foreign tables, and aborts if the pooler has none free",
            "if you have such transactions, keep default_pool_size of the pooler above the sum of "
            "pool_size in all processes",
        )
    elif server.shared:
        yield _must_change(
            "pooler",
            "connections go through a pooler, such as pgbouncer, that shares sessions (pool_mode "
            "= transaction): a prepared branch of an enlisted connection or a called service "
            "keeps no server connection, so transactions that wait for its rows can exhaust the "
            "pool and block its COMMIT PREPARED until one of them times out",
            "connect directly to the server; or set pool_mode = session for this database",
        )
    elif server.has_pooler:
        fix = (
            "connect directly to the server, since Syncpoint has its own pool; or, if it is a "
            "proxy that pools nothing, set the participant's idle_timeout to keep connections open"
        )
        if server.can_prepare:
            fix = (
                f"make sure that a pooler has pool_mode = session for this database; better, {fix}"
            )
        message = (
            "connections go through a proxy or a pooler, such as pgbouncer; no shared session was "
            "observed"
        )
        yield Finding("pooler", Level.NOTE, message, fix)


def _check_lock_waits(server: PostgresSnapshot) -> Iterator[Finding]:
    effect = "a deadlock across databases lasts until one of its transactions times out"
    if server.has_pooler:
        message = f"the pooler hides which server process waits for a lock: {effect}"
        fix = "connect directly to the server; or set the participant's lock_timeout"
        yield Finding("deadlocks", Level.NOTE, message, fix)
    elif not server.sees_waits:
        role = quote_identifier(server.role)
        fix = (
            f"as a superuser: GRANT SELECT ON pg_locks, pg_stat_activity TO {role}; "
            f"GRANT EXECUTE ON FUNCTION pg_lock_status, pg_blocking_pids TO {role}"
        )
        message = f"role {server.role} may not read lock waits: {effect}"
        yield Finding("deadlocks", Level.NOTE, message, fix)


def _check_pooler_size(server: PostgresSnapshot, pool_size: int) -> Iterator[Finding]:
    needed = max_connections_used(pool_size)
    available = server.lent_at_once
    if not server.has_pooler:
        return
    if not available:
        yield Finding(
            "pooler size",
            Level.NOTE,
            "the pooler's size is unknown: it is busy, or too slow to measure from here",
            f"check that default_pool_size of the pooler is at least {needed} for each process",
        )
    elif available < needed:
        yield Finding(
            "pooler size",
            Level.NOTE,
            f"the pooler currently allows {pluralize(available, 'connection')} at a time for all "
            f"processes, but one process needs up to {needed} (pool_size {pool_size}, plus "
            f"{COMPLETION_CONNECTIONS} {_describe_extra_connections(server)}), so transactions "
            "may wait",
            f"set default_pool_size of the pooler to {needed} for each process, or lower pool_size",
        )
    else:
        yield Finding(
            "pooler size",
            Level.OK,
            f"the pooler allows the {needed} connections that one process needs at full load",
        )


def _check_durability(server: PostgresSnapshot) -> Iterator[Finding]:
    work = "prepared branches" if server.can_prepare else "committed transactions"
    risks = {
        "fsync": f"{work} do not survive a power cut",
        "full_page_writes": f"a power cut can damage pages, and with them {work}",
    }
    off = [name for name in risks if server.text_setting(name) == "off" and not server.is_neon]
    for name in off:
        yield _must_change(
            name,
            f"{name} is off: {risks[name]}",
            f"ALTER SYSTEM SET {name} = on; SELECT pg_reload_conf()",
        )
    if not off:
        message = NEON_DURABILITY if server.is_neon else "fsync and full_page_writes are on"
        yield Finding("durability", Level.OK, message)
    synchronous = server.text_setting("synchronous_commit")
    if synchronous not in REPLICATED:
        yield Finding(
            "synchronous_commit",
            Level.OK,
            f"it is set to {synchronous}{_describe_source(server, 'synchronous_commit')}; "
            "Syncpoint turns it on for its own transactions",
        )


def _check_standbys(server: PostgresSnapshot) -> Iterator[Finding]:
    names = server.text_setting("synchronous_standby_names")
    if names:
        yield Finding("standbys", Level.OK, f"synchronous_standby_names is {names!r}")
        return
    attached = f"{server.standbys} connected" if server.standbys else "none connected"
    risk = "committed transactions may be lost"
    if server.can_prepare:
        risk = f"prepared transactions may be lost, and {risk} or reappear as prepared"
    yield Finding(
        "standbys",
        Level.NOTE,
        f"no standby is synchronous ({attached}): if an asynchronous standby is promoted, {risk}",
        "set synchronous_standby_names if a standby may ever be promoted; without standbys there "
        "is nothing to do",
    )


def _check_timeouts(
    server: PostgresSnapshot, begin: BeginOptions, settings: Settings
) -> Iterator[Finding]:
    limits = ["transaction_timeout", "idle_in_transaction_session_timeout"]
    if begin.statement_timeout_ms is None:
        limits.append("statement_timeout")
    if begin.lock_timeout_ms is None:
        limits.append("lock_timeout")
    shorter = [name for name in limits if 0 < server.int_setting(name) < settings.timeout * 1000]
    for name in shorter:
        message = (
            f"{name} is {server.int_setting(name) / 1000:g} s{_describe_source(server, name)}, "
            f"shorter than Syncpoint's transaction timeout ({settings.timeout:g} s)"
        )
        if name == "transaction_timeout":
            message += ": the server ends the session in the middle of the transaction"
            yield _must_change(
                name,
                message,
                f"{_reset_hint(server, name, '0')}; or lower Syncpoint's `timeout` setting",
            )
        elif name == "idle_in_transaction_session_timeout":
            message += (
                "; Syncpoint sets its own value in each transaction, so this setting has no effect"
            )
            yield Finding(name, Level.OK, message)
        else:
            message += ": a statement that takes longer fails, and its transaction is rolled back"
            fix = f"if that is not intended: {_reset_hint(server, name, '0')}"
            yield Finding(name, Level.NOTE, message, fix)
    if not shorter:
        yield Finding(
            "timeouts",
            Level.OK,
            "no server timeout is shorter than Syncpoint's transaction timeout "
            f"({settings.timeout:g} s)",
        )
    if idle := server.int_setting("idle_session_timeout"):
        yield Finding(
            "idle_session_timeout",
            Level.OK,
            f"the server closes pooled connections that are idle for {idle / 1000:g} s; Syncpoint "
            "replaces them",
        )


def _check_clock(server: PostgresSnapshot) -> Iterator[Finding]:
    skew = abs(server.ahead)
    if skew - server.unsure <= MAX_CLOCK_SKEW:
        yield Finding(
            "clock", Level.OK, f"the server's clock differs from this machine's by {skew:.1f} s"
        )
        return
    yield Finding(
        "clock",
        Level.NOTE,
        f"the server's clock is {skew:.1f} s {'ahead of' if server.ahead > 0 else 'behind'} this "
        "machine's: displayed ages are off by that amount, but transaction outcomes are not "
        "affected",
        "synchronize both clocks with NTP",
    )


def _must_change(subject: str, message: str, fix: str) -> Finding:
    return Finding(subject, Level.MUST_CHANGE, message, fix)


def _connection_limit(server: PostgresSnapshot) -> int:
    """Return the role's maximum number of connections, including those in use."""
    limit = server.int_setting("max_connections")
    if server.is_superuser:
        return limit
    limit -= server.int_setting("superuser_reserved_connections") + server.int_setting(
        "reserved_connections"
    )
    limits = [value for value in (server.role_limit, server.database_limit) if value >= 0]
    return min(limit, *limits) if limits else limit


def max_connections_used(pool_size: int) -> int:
    """Return the maximum number of connections that one participant opens."""
    return pool_size + COMPLETION_CONNECTIONS


def _total_connections(pools: Sequence[int]) -> int:
    return sum(max_connections_used(size) for size in pools)


def _format_pool_sizes(pools: Sequence[int]) -> str:
    """Describe one process's pool sizes."""
    return (
        f"pool_size {' and '.join(map(str, dict.fromkeys(pools)))}{_format_database_count(pools)}"
    )


def _format_database_count(pools: Sequence[int]) -> str:
    return f" in {len(pools)} databases of this server" if len(pools) > 1 else ""


def _describe_source(server: PostgresSnapshot, setting: str) -> str:
    """Describe where a setting comes from; empty for the server's own configuration."""
    return {
        "user": f" by ALTER ROLE {quote_identifier(server.role)}",
        "database": f" by ALTER DATABASE {quote_identifier(server.database)}",
        "database user": f" by ALTER ROLE {quote_identifier(server.role)} IN DATABASE",
        "client": " by the url or PGOPTIONS",
        "session": " by `configure` or an engine listener",
    }.get(server.values[setting].source, "")


def _reset_hint(server: PostgresSnapshot, setting: str, value: str) -> str:
    """Return the SQL or the instruction that undoes a setting for this role at its source."""
    role = quote_identifier(server.role)
    database = quote_identifier(server.database)
    return {
        "user": f"ALTER ROLE {role} RESET {setting}",
        "database": f"ALTER DATABASE {database} RESET {setting}",
        "database user": f"ALTER ROLE {role} IN DATABASE {database} RESET {setting}",
        "client": f"take {setting} out of the url and of PGOPTIONS",
        "session": f"take {setting} out of `configure`, or of the listeners of the engine",
    }.get(server.values[setting].source, f"ALTER ROLE {role} SET {setting} = {value}")


def _format_processes(count: int) -> str:
    return pluralize(count, "process", "processes")


def _format_version(number: int) -> str:
    return f"{number // 10000}.{number % 10000}"


_SESSION = (
    "SELECT current_database() AS database, current_user AS role, "
    "current_setting('search_path') AS search_path"
)


def build_schema(
    name: str, factory: ConnectionFactory, update_address: Callable[[], None]
) -> PostgresSchema:
    """Return all the tables, since a configuration does not say which features the code uses."""

    def explain(error: Exception) -> ConfigurationError:
        problem, fix = explain_connect_error(factory.dsn, str(error) or "timeout expired")
        return ConfigurationError(f"participant {name!r}: {problem}. Fix: {fix}")

    async def inspect_session() -> ApplicationSession:
        try:
            async with asyncio.timeout(INSPECTION_TIMEOUT), open_read_only(factory) as reader:
                (session,) = await reader.fetch(_SESSION, ApplicationSession)
        except (psycopg.Error, DatabaseUnavailable, TimeoutError) as error:
            raise explain(error) from None
        return session

    @asynccontextmanager
    async def open_reader(explains_login: bool) -> AsyncIterator[ReadOnlySession]:
        async with AsyncExitStack() as stack:
            try:
                reader = await stack.enter_async_context(open_read_only(factory))
            except (psycopg.Error, DatabaseUnavailable) as error:
                if explains_login:
                    raise explain(error) from None
                if isinstance(error, DatabaseUnavailable):
                    raise
                cause = factory.dsn.redact(str(error))
                raise DatabaseUnavailable(f"{name} cannot be reached: {cause}") from None
            await reader.limit_statements(INSPECTION_TIMEOUT)
            yield reader
            await reader.end()

    saga_outbox = msgspec.structs.replace(saga_outbox_table.DEFINITION, is_optional=True)
    groups = (fence_table.DEFINITION, barrier_table.DEFINITION, lra_table.DEFINITION, saga_outbox)
    return PostgresSchema(
        (name,),
        groups,
        lambda: factory.dsn.conninfo,
        inspect_session,
        open_reader=open_reader,
        update_address=update_address,
    )
