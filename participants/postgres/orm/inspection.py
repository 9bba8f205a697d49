"""Examine an application's DBAPI connection: its database, its writes and its open transaction.

The ORM integrations use this to detect writes that bypass a global transaction, and to enlist a
connection that has already run queries. That connection's open transaction must end before the
branch can begin. The driver may be psycopg, psycopg2 or asyncpg.

Under READ COMMITTED each statement has its own snapshot, so committing a transaction that has only
read changes nothing for later statements, except that its local settings end. Those are set again
in the branch. A transaction that has established anything else is rejected and left as it is.

The server does not list custom settings such as `app.tenant`, queued notifications or savepoints.
They are found in the text of the statements, of row-level security policies, and of the functions
that those call. A setting with a computed name cannot be restored, so its transaction is rejected.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import closing, suppress
from typing import Any

from psycopg.pq import TransactionStatus

from syncpoint.coordinator.errors import ConfigurationError

from ...orm.interface import EarlierSetting, Statement, open_transaction_error
from ...sql_scanner import strip_comments
from ..connection.dsn import PostgresDSN
from ..sql.time_limits import IS_LIMIT_LOCK

_IN_FAILED_TRANSACTION = "25P02"
_MOVE_AFTER_ENLIST = (
    "Run that statement after enlist(), or call commit() before enlist() if it is independent of "
    "this transaction"
)
_STATE = f"""
SELECT pg_current_xact_id_if_assigned() IS NOT NULL AS has_xid,
       current_setting('transaction_isolation') AS isolation,
       (SELECT min(CASE locktype WHEN 'advisory' THEN 'an advisory lock'
                   ELSE mode || coalesce(' on ' || relation::regclass, '') END)
          FROM pg_locks
         WHERE pid = pg_backend_pid() AND locktype NOT IN ('virtualxid', 'transactionid')
           AND NOT {IS_LIMIT_LOCK}
           AND (locktype = 'advisory' OR mode <> 'AccessShareLock')) AS held_lock,
       EXISTS (SELECT FROM pg_cursors WHERE name <> '' AND NOT is_holdable) AS has_cursor,
       ARRAY(SELECT name FROM pg_settings WHERE source = 'session'
                AND name NOT IN ('transaction_isolation', 'transaction_deferrable')) AS changed,
       current_setting('role') <> 'none' AS has_role,
       session_user <> (SELECT usename FROM pg_stat_activity WHERE pid = pg_backend_pid())
           AS has_authorization
"""
# Objects with lower oids are built in. A function with a BEGIN ATOMIC body has no `prosrc`.
_FUNCTION_SOURCES = """
SELECT CASE prosrc WHEN '' THEN pg_get_functiondef(oid) ELSE prosrc END
FROM pg_proc WHERE proname = ANY(CAST(CAST(%s AS text[]) AS name[])) AND oid >= 16384
"""
_POLICIES = """
SELECT concat_ws(' ', pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))
FROM pg_policy
WHERE oid IN (SELECT min(oid) FROM pg_policy GROUP BY polqual::text, polwithcheck::text)
"""
_VALUES = "SELECT name, current_setting(name, true) FROM unnest(CAST(%s AS text[])) AS name"
_SET_LOCAL = "SELECT set_config(%s, %s, true)"
# A row lock, `nextval` and a temporary table assign a transaction id too. The join is outer,
# because `pg_class` does not show a table that was dropped.
_HAS_WRITTEN = """
SELECT CASE WHEN txid_current_if_assigned() IS NOT NULL THEN EXISTS (
    SELECT FROM pg_catalog.pg_locks LEFT JOIN pg_catalog.pg_class ON pg_class.oid = relation
    WHERE pid = pg_backend_pid() AND locktype = 'relation'
      AND mode IN ('RowExclusiveLock', 'ExclusiveLock', 'AccessExclusiveLock')
      AND (relkind IN ('i', 'I', 'S', 't') OR relpersistence = 't') IS NOT TRUE
) ELSE false END
"""
# A failed query would abort the user's transaction, so this one is checked first.
_MAY_IDENTIFY = (
    "SELECT has_function_privilege(oid, 'EXECUTE') FROM pg_catalog.pg_proc "
    "WHERE proname = 'pg_control_system'"
)
_IDENTIFY = (
    "SELECT 'postgresql:' || system_identifier || ':' || current_database() "
    "FROM pg_catalog.pg_control_system()"
)
"""Returns the same text as `PostgreSQL.identity`."""

# These also search literals, which a function may execute as SQL.
_FLAGS = re.IGNORECASE | re.DOTALL
_START = r"(?:^|[;'$]|\b(?:begin|then|else|loop)\b)\s*"
_CUSTOM_NAME = re.compile(r"[^\W\d][\w$]*(?:\.[\w$]+)+")
_SET = re.compile(r"\bset\s+(?:local\s+|session\s+)?([\w$.\"]+)", _FLAGS)
_SET_CONFIG = re.compile(r"\bset_config\"?\s*\(\s*'+([\w$.]+)'", _FLAGS)
_CURRENT_SETTING = re.compile(r"\bcurrent_setting\"?\s*\(\s*'+([\w$.]+)'", _FLAGS)
_LITERAL_NAME = r"'+[\w$.]+'+"
_BOUND_NAME = r"%\(\w+\)s|%s|\$\d+"
_COMPUTED = (
    r"\bset_config\"?\s*\((?!\s*(?:{})(?:::\w+)?\s*,)|\bset\s+local\s++(?![\w$.\"]*[\w\"][\s=])"
)
_COMPUTED_IN_STATEMENT = re.compile(_COMPUTED.format(f"{_LITERAL_NAME}|{_BOUND_NAME}"), _FLAGS)
_COMPUTED_IN_FUNCTION = re.compile(_COMPUTED.format(_LITERAL_NAME), _FLAGS)
_CALL = re.compile(r"\b(\w+)\"?\s*\(")
_EFFECTS = {
    "has sent a notification": re.compile(rf"{_START}notify\s+[\w\"%']|\bpg_notify\b", _FLAGS),
    "has locked a table": re.compile(rf"{_START}lock\s+[\w\"]", _FLAGS),
    "has a savepoint": re.compile(rf"{_START}savepoint\s++(?!sa_savepoint_)", _FLAGS),
    "has changed the timing of constraints": re.compile(rf"{_START}set\s+constraints\b", _FLAGS),
}


def end_read_transaction(
    connection: Any,
    history: Sequence[Statement] | None,
    *,
    keeps_settings: bool = True,
    commits: bool = True,
) -> Sequence[Statement]:
    """End the server's transaction if it has only read, and return its settings.

    They include session-level ones that select rows, because a retry or a pooler may use
    another backend.
    """
    if _get_status(connection) == TransactionStatus.IDLE:
        return []
    built_in = _check_server_state(connection)
    named = _check_statements(connection, history)
    custom = set(filter(_CUSTOM_NAME.fullmatch, named)) | _find_policy_settings(connection)
    before = _read_settings(connection, [*sorted(custom), *built_in])
    if commits:
        connection.commit()
    else:
        connection.rollback()
    if not before:
        return []
    after = _read_settings(connection, list(before))
    connection.commit()
    ended = [name for name, value in before.items() if after.get(name) != value]
    kept = {*ended, *custom, "search_path", "role"}
    if before.get("default_transaction_read_only") == "on":  # other work must not inherit it
        kept.add("default_transaction_read_only")
    settings = [setting for setting in before.items() if setting[0] in kept]
    if ended and not keeps_settings:
        for setting in settings:
            _query(connection, _SET_LOCAL, *setting)
        fix = "Set that after enlist(), or enlist a Session, which keeps its settings"
        raise open_transaction_error(f"has set {', '.join(ended)}", fix)
    own = {name.lower() for name in (*ended, *named)}
    query = _adapt(connection, _SET_LOCAL)
    return [
        (query, setting) if setting[0].lower() in own else EarlierSetting(query, setting)
        for setting in settings
    ]


def is_in_transaction(connection: Any) -> bool:
    return _get_status(connection) in (TransactionStatus.INTRANS, TransactionStatus.INERROR)


def has_identity(connection: Any, identity: str) -> bool | None:
    """Compare identities, because one database has many URLs: aliases, sockets and poolers."""
    if not any(row[0] for row in _query(connection, _MAY_IDENTIFY)):
        return None
    return bool(_query(connection, _IDENTIFY)[0][0] == identity)


def has_location(url: Any, location: str) -> bool:
    parameters = {"host": url.host, "port": url.port, "dbname": url.database, **url.query}
    with suppress(ConfigurationError):
        return str(PostgresDSN.from_parameters("", parameters)) == location
    return False


def has_written(connection: Any) -> bool | None:
    if _get_status(connection) != TransactionStatus.INTRANS:
        return None
    return bool(_query(connection, _HAS_WRITTEN)[0][0])


def _get_asyncpg(connection: Any) -> Any:
    driver = getattr(connection, "driver_connection", None)
    return driver if hasattr(driver, "is_in_transaction") else None


def _get_status(connection: Any) -> int:
    if (driver := _get_asyncpg(connection)) is None:
        info = getattr(connection, "info", None)
        return getattr(info, "transaction_status", TransactionStatus.UNKNOWN)
    if driver.is_closed():
        return TransactionStatus.UNKNOWN
    return TransactionStatus.INTRANS if driver.is_in_transaction() else TransactionStatus.IDLE


def _adapt(connection: Any, query: str) -> str:
    """Return the query with the placeholders of the connection's driver."""
    if _get_asyncpg(connection) is None:
        return query
    return query.replace("%s", "$1", 1).replace("%s", "$2", 1)


def _query(connection: Any, query: str, *parameters: object) -> Sequence[Any]:
    with closing(connection.cursor()) as cursor:
        cursor.execute(_adapt(connection, query), parameters)
        return list(cursor.fetchall())


def _check_server_state(connection: Any) -> list[str]:
    """Reject what the server reports, and return the built-in settings that were changed."""
    try:
        [state] = _query(connection, _STATE)
    except Exception as error:
        code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if code != _IN_FAILED_TRANSACTION:
            raise
        raise open_transaction_error("has failed", "Call rollback() before enlist()") from error
    has_xid, isolation, held_lock, has_cursor, changed, has_role, has_authorization = state
    if has_xid:
        raise open_transaction_error("has written or locked rows", _MOVE_AFTER_ENLIST)
    if isolation not in ("read committed", "read uncommitted"):
        fix = (
            "Call commit() before enlist(), with expire_on_commit=False on a session, and read "
            "again what the transaction depends on"
        )
        raise open_transaction_error(f"has a {isolation.upper()} snapshot", fix)
    if held_lock:
        raise open_transaction_error(f"holds {held_lock}", _MOVE_AFTER_ENLIST)
    if has_cursor:
        fix = "Close the streamed result or the cursor before enlist()"
        raise open_transaction_error("has an open cursor", fix)
    if has_authorization:
        problem = "runs under SET SESSION AUTHORIZATION"
        raise open_transaction_error(problem, "Use SET LOCAL ROLE instead")
    # The role comes last, because it may lack the privilege to change the other settings.
    return [*changed, *(["role"] if has_role else [])]


def _check_statements(connection: Any, history: Sequence[Statement] | None) -> set[str]:
    """Reject effects that the server does not report, and return the names that are set."""
    if history is None:
        fix = "Call commit() before enlist(), or enlist before its first statement"
        raise open_transaction_error("has run statements that were not recorded", fix)
    names = {name for _, bound in history for name in bound or ()}
    for source, is_function in _follow_calls(connection, list({sql for sql, _ in history})):
        if (_COMPUTED_IN_FUNCTION if is_function else _COMPUTED_IN_STATEMENT).search(source):
            problem = "has changed a setting whose name is computed"
            raise open_transaction_error(problem, _MOVE_AFTER_ENLIST)
        for effect, pattern in _EFFECTS.items():
            if pattern.search(source):
                raise open_transaction_error(effect, _MOVE_AFTER_ENLIST)
        names.update(name.replace('"', "") for name in _SET.findall(source))
        names.update(_SET_CONFIG.findall(source))
    return names


def _find_policy_settings(connection: Any) -> set[str]:
    """Return the custom settings that row-level security reads, however they were set."""
    sources = _follow_calls(connection, [row[0] for row in _query(connection, _POLICIES)])
    names = {name for source, _ in sources for name in _CURRENT_SETTING.findall(source)}
    return set(filter(_CUSTOM_NAME.fullmatch, names))


def _follow_calls(connection: Any, sources: list[str]) -> Iterator[tuple[str, bool]]:
    """Yield the SQL and then that of the functions it calls, with True for a function."""
    visited: set[str] = set()
    while sources:
        called: set[str] = set()
        for commented in sources:
            source = strip_comments(commented)
            yield source, bool(visited)
            called |= {form for name in _CALL.findall(source) for form in (name, name.lower())}
        called -= visited
        visited |= called
        rows = _query(connection, _FUNCTION_SOURCES, sorted(called)) if called else []
        sources = [row[0] for row in rows]


def _read_settings(connection: Any, names: list[str]) -> dict[str, str]:
    rows = _query(connection, _VALUES, names) if names else []
    return {row[0]: row[1] for row in rows if row[1] is not None}
