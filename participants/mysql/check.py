"""The requirements on a server, for `syncpoint check` and for `open`. Nothing here changes it."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import suppress
from functools import partial

from pymysql import MySQLError
from pymysql.constants import ER

from syncpoint.adapter import Finding, Level, TransactionError, one_line

from .drivers import AsyncServerSession, Query
from .errors import ServerError
from .lock_waits import ACCESS_DENIED
from .schema import PRIVILEGES, SCHEMA_FIX
from .sql import OVERRIDE_DEFAULTS, XA_RECOVER, quote_name
from .url import MySQLURL

MIN_VERSIONS = {"MySQL": (8, 0), "MariaDB": (10, 5)}
"""Earlier versions of MariaDB roll back a prepared branch when its session ends."""
RECOVERY_FIX = "run GRANT XA_RECOVER_ADMIN ON *.* TO the user of the url"
LOCK_TABLES = ("performance_schema.data_lock_waits", "performance_schema.data_locks")

_SETTINGS = {
    "read_only": (("OFF",), "the server is read-only", "point the URL at the primary"),
    "wsrep_on": (("OFF",), "Galera does not support XA", "use a server without Galera"),
    "innodb_flush_log_at_trx_commit": (
        ("1", "3"),
        "a crash can lose prepared and committed branches",
        "set innodb_flush_log_at_trx_commit = 1 on the server",
    ),
    "sync_binlog": (
        ("1",),
        "a crash can lose branches from the binary log, on which recovery and replicas rely",
        "set sync_binlog = 1 on the server",
    ),
    "binlog_format": (
        ("ROW", "MIXED"),
        "XA transactions cannot be replicated safely, and markers cannot be purged",
        "set binlog_format = ROW on the server",
    ),
}
"""The safe values of each variable, the consequence of another value, and the fix."""
_PROBES = {
    "CREATE": "CREATE TABLE {} (id int)",
    "SELECT": "SELECT * FROM {}",
    "INSERT": "INSERT INTO {} VALUES ()",
    "UPDATE": "UPDATE {} SET id = 1",
    "DELETE": "DELETE FROM {}",
}
NON_TRANSACTIONAL_TABLES = """
SELECT concat(t.table_schema, '.', t.table_name, ' (', t.engine, ')')
FROM information_schema.tables t JOIN information_schema.engines e ON e.engine = t.engine
WHERE t.table_schema NOT IN ('information_schema', 'mysql', 'performance_schema', 'sys')
AND NOT (e.transactions = 'YES' AND e.xa = 'YES') ORDER BY 1"""
"""Covers every database that the user can see, since a branch may write to any of them."""


async def check_database(url: MySQLURL) -> list[Finding]:
    """Connect as the participant does and return the findings, which include a failure to."""
    try:
        async with await url.connect() as connection:
            query = AsyncServerSession(str(url), connection).execute
            await query(OVERRIDE_DEFAULTS)
            settings = await read_settings(query)
            findings = list(evaluate_settings(settings, url.database))
            lock_waits = partial(_check_lock_waits, settings)
            checks = _check_recovery, _check_own_tables, _check_engines, lock_waits
            return findings + [await check(query) for check in checks]
    except (MySQLError, OSError) as error:
        problem, fix = url.explain_error(error)
    except TransactionError as error:
        problem, _, fix = str(error).partition(". Fix: ")
    return [Finding("connection", Level.MUST_CHANGE, problem, fix or "check the server's log")]


async def read_settings(query: Query) -> dict[str, str]:
    """Return the global variables, and MySQL's binary log filters if the user may read them."""
    settings = {row[0]: row[1] for row in await query("SHOW GLOBAL VARIABLES")}
    flavor, release = _parse_version(settings["version"])
    if flavor == "MySQL":
        statement = "SHOW BINARY LOG STATUS" if release >= (8, 2) else "SHOW MASTER STATUS"
        with suppress(ServerError):
            for row in await query(statement):
                settings["binlog_do_db"], settings["binlog_ignore_db"] = row[2:4]
    return settings


def _parse_version(version: str) -> tuple[str, tuple[int, ...]]:
    flavor = "MariaDB" if "MariaDB" in version else "MySQL"
    return flavor, tuple(map(int, re.findall(r"\d+", version)[:3]))


def evaluate_settings(settings: Mapping[str, str], database: str) -> Iterator[Finding]:
    """Yield the findings for the result of `read_settings`."""
    version = settings["version"]
    has_binary_log = settings["log_bin"] == "ON"
    flavor, release = _parse_version(version)
    if release < MIN_VERSIONS[flavor]:
        fix = f"upgrade to {flavor} {'.'.join(map(str, MIN_VERSIONS[flavor]))} or later"
        yield Finding("version", Level.MUST_CHANGE, f"{flavor} {version} is too old", fix)
        return
    yield Finding("version", Level.OK, f"{flavor} {version}")
    if flavor == "MySQL" and has_binary_log:
        if release < (8, 0, 30):
            message = "a crash during an XA statement can leave the binary log inconsistent"
            yield Finding("crash_safety", Level.MUST_CHANGE, message, "upgrade to MySQL 8.0.30")
        yield _evaluate_filters(settings, database)
    for name, (safe, consequence, fix) in _SETTINGS.items():
        if name not in settings or ("binlog" in name and not has_binary_log):
            continue
        if settings[name] in safe:
            yield Finding(name, Level.OK, settings[name])
        else:
            yield Finding(name, Level.MUST_CHANGE, f"{settings[name]}: {consequence}", fix)


def _evaluate_filters(settings: Mapping[str, str], database: str) -> Finding:
    """MySQL's crash recovery rolls back a prepared branch that is not in the binary log."""
    finding = partial(Finding, "binlog_filters")
    risk = "a crash loses prepared branches"
    if "binlog_do_db" not in settings:
        message = f"cannot be read; {risk} if they exclude {database}"
        return finding(Level.NOTE, message, "run GRANT REPLICATION CLIENT ON *.* TO the user")
    fold = str if settings["lower_case_table_names"] == "0" else str.lower
    included = settings["binlog_do_db"]
    ignored = settings["binlog_ignore_db"]
    is_listed = fold(database) in fold(included or ignored).split(",")
    if is_listed == bool(included):
        return finding(Level.OK, f"they include {database}; those of replicas are not checked")
    fix = "change binlog-do-db or binlog-ignore-db, and restart the server"
    return finding(Level.MUST_CHANGE, f"they exclude {database}, so {risk}", fix)


def find_fatal_setting(settings: Mapping[str, str], database: str) -> Finding | None:
    """Return a finding with which a participant must not open: prepared branches would be lost."""
    flush = "innodb_flush_log_at_trx_commit"  # 2 survives a crash of the server, if not of its host
    fatal = ("version", "binlog_filters", *([flush] if settings[flush] == "0" else []))
    findings = evaluate_settings(settings, database)
    return next((f for f in findings if f.level is Level.MUST_CHANGE and f.subject in fatal), None)


async def _check_recovery(query: Query) -> Finding:
    if await _run(query, XA_RECOVER):
        problem = "the user lacks XA_RECOVER_ADMIN"
        return Finding("recovery", Level.MUST_CHANGE, problem, RECOVERY_FIX)
    return Finding("recovery", Level.OK, "the user may list prepared branches")


async def _check_own_tables(query: Query) -> Finding:
    """Use PREPARE, which checks the privileges for a statement without running it."""

    def probe(privilege: str, table: str) -> Awaitable[int]:
        return _run(query, f"PREPARE probe FROM '{_PROBES[privilege].format(table)}'")

    finding = Finding("tables", Level.OK, f"the user may use {' and '.join(PRIVILEGES)}")
    for table, privileges in PRIVILEGES.items():
        for privilege in privileges:
            code = await probe(privilege, table)
            if code == ER.NO_SUCH_TABLE and not await probe("CREATE", table):
                finding = Finding(
                    "tables", Level.NOTE, "the first service to start creates the missing tables"
                )
            elif code:
                message = f"{table} is missing, or the user lacks {privilege} on it"
                return Finding("tables", Level.MUST_CHANGE, message, SCHEMA_FIX)
    return finding


async def _check_engines(query: Query) -> Finding:
    if tables := ", ".join(table for (table,) in await query(NON_TRANSACTIONAL_TABLES)):
        message = f"writes to these tables cannot be rolled back: {tables}"
        fix = "run ALTER TABLE name ENGINE=InnoDB, or revoke the user's privileges on them"
        return Finding("engines", Level.MUST_CHANGE, message, fix)
    return Finding("engines", Level.OK, "every table that the user can see is transactional")


async def _check_lock_waits(settings: Mapping[str, str], query: Query) -> Finding:
    tables = {"information_schema.innodb_trx": "PROCESS ON *.*"}
    fixes = []
    if "MariaDB" not in settings["version"]:
        tables |= {table: f"SELECT ON {table}" for table in LOCK_TABLES}
        if settings.get("performance_schema") != "ON":
            fixes.append("set performance_schema = ON, and restart the server")
    fixes += [
        f"run GRANT {grant} TO the user"
        for table, grant in tables.items()
        if await _run(query, f"SELECT 1 FROM {table} LIMIT {int('PROCESS' in grant)}")
    ]
    if fixes:
        message = "lock waits are hidden, so only the timeout ends a deadlock across databases"
        return Finding("deadlocks", Level.NOTE, message, "; ".join(fixes))
    return Finding("deadlocks", Level.OK, "the user may read lock waits")


async def _run(query: Query, statement: str) -> int:
    """Run a statement. Return the error code if a table or a privilege is missing, or else 0."""
    try:
        await query(statement)
    except ServerError as error:
        if error.code not in (ER.NO_SUCH_TABLE, ER.XAER_RMERR, *ACCESS_DENIED):
            raise
        return error.code
    return 0


def format_user_sql(name: str, url: MySQLURL) -> str:
    """Build SQL that creates a user with only the privileges that the participant needs."""
    user = quote_name("app" if url.user in ("", "root") else url.user)
    return f"""\
-- Participant {name}, {one_line(str(url))}: run in mysql as an administrator.
-- Then give the user a password: ALTER USER name IDENTIFIED BY '...' ACCOUNT UNLOCK
CREATE USER IF NOT EXISTS {user} ACCOUNT LOCK;
GRANT SELECT, INSERT, UPDATE, DELETE ON {quote_name(url.database)}.* TO {user};
/*!80000 GRANT XA_RECOVER_ADMIN, REPLICATION CLIENT ON *.* TO {user} */;
-- Only deadlock detection needs these. PROCESS also shows the statements of other users.
GRANT PROCESS ON *.* TO {user};
/*!80000 GRANT SELECT ON {LOCK_TABLES[0]} TO {user} */;
/*!80000 GRANT SELECT ON {LOCK_TABLES[1]} TO {user} */;
-- For Syncpoint's own tables, also run what `syncpoint schema` prints.
"""
