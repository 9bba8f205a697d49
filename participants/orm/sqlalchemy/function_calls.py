"""Ask the server whether the functions that a query calls have changed rows.

`enlisted_connection` must know whether a connection has written, and the text of `SELECT f()` does not
show that.

A branch may have written before, so its transaction id proves nothing. Its row counters are
compared instead, but only around queries that call one of the application's volatile functions.
MySQL does not enforce what a function declares, so every stored function counts as volatile.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import Any
from weakref import WeakKeyDictionary

from sqlalchemy import Dialect

from ...sql_scanner import scan, uses_row_counts
from .shared_connection import SharedConnection

MAX_CACHED_NAMES = 10_000
_FIND_VOLATILE = (
    "SELECT lower(proname), bool_or(pronamespace <> 'pg_catalog'::regnamespace) "
    "FROM pg_catalog.pg_proc WHERE provolatile = 'v' AND lower(proname) IN ({}) GROUP BY 1"
)
_COUNT_CHANGES = (
    "SELECT coalesce(sum(pg_stat_get_xact_tuples_inserted(relation) "
    "+ pg_stat_get_xact_tuples_updated(relation) + pg_stat_get_xact_tuples_deleted(relation)), 0) "
    "FROM pg_catalog.pg_locks WHERE pid = pg_backend_pid() AND mode = 'RowExclusiveLock'"
)
_FIND_STORED = (
    "SELECT lower(routine_name), 1 FROM information_schema.routines "
    "WHERE routine_type = 'FUNCTION' AND lower(routine_name) IN ({})"
)
_COUNT_COMMANDS = (
    "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace)'"
)

_volatile: WeakKeyDictionary[Dialect, dict[str, bool | None]] = WeakKeyDictionary()
"""By engine and name: whether a volatile function is the application's, or None if none exists."""


def find_volatile_calls(shared: SharedConnection, statement: str) -> list[bool]:
    """Return an item for each call that may have effects: True if `count_changes` should check."""
    summary = scan(statement, shared.dialect.name)
    names = summary.calls
    is_mysql = shared.dialect.name != "postgresql"
    # A query would make SET TRANSACTION fail, or discard MySQL's counts or further results.
    sets_modes = "set" in summary.commands and "transaction" in statement.lower()
    if sets_modes or (is_mysql and (len(summary.commands) > 1 or uses_row_counts(statement))):
        return [False] * len(names)
    known = _volatile.setdefault(shared.dialect, {})
    if len(known) > MAX_CACHED_NAMES:
        known = _volatile[shared.dialect] = {}
    if new := [name for name in names if name not in known and name.isidentifier()]:
        query = _FIND_STORED if is_mysql else _FIND_VOLATILE
        rows = _query(shared, query.format(", ".join(f"'{name}'" for name in new)))
        if rows is not None:
            # MySQL does not list its built-in functions, some of which have effects.
            unlisted = dict.fromkeys(new, False if is_mysql else None)
            known.update(unlisted | {row[0]: bool(row[1]) for row in rows})
    return [is_own for name in names if (is_own := known.get(name, False)) is not None]


def count_changes(shared: SharedConnection) -> int | None:
    """Return a number that grows with each write, or None if the branch has failed."""
    rows = _query(
        shared, _COUNT_CHANGES if shared.dialect.name == "postgresql" else _COUNT_COMMANDS
    )
    return None if rows is None else sum(int(row[-1]) for row in rows)


def _query(shared: SharedConnection, query: str) -> list[Any] | None:
    # After an error, the application's next statement fails too and reports it.
    with suppress(shared.dialect.loaded_dbapi.Error), closing(shared.proxy.cursor()) as cursor:
        cursor.execute(query)
        return list(cursor.fetchall())
    return None
