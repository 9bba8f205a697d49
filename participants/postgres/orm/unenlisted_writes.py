"""Detect SQLAlchemy statements that write to a participant's database outside the transaction.

The listeners are on the class `Engine`, and do nothing while no global transaction is active.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from psycopg.pq import TransactionStatus
from sqlalchemy import Connection, Dialect

from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.transaction.unenlisted import report_unenlisted_write

from ..connection import driver_session as driver_sessions
from .dbapi import BranchConnection
from .unenlisted_databases import Candidate, fetch_value, find_candidates, match_connection

LIBRARY_PACKAGES = frozenset(
    ("sqlalchemy", "sqlmodel", "greenlet", "contextlib", "asyncio", "concurrent")
)
_START = r"(?:\s|--[^\n]*\n|/\*.*?\*/|\()*"
_WRITES = re.compile(
    rf"{_START}"
    r"(?:INSERT|UPDATE|DELETE|MERGE|COPY|CALL|DO|CREATE|ALTER|DROP|TRUNCATE|GRANT|REVOKE|NOTIFY)\b",
    re.IGNORECASE | re.DOTALL,
)
"""Statements that are known to write, and so can be rejected before they run."""

_WRITES_NOTHING = re.compile(
    rf"{_START}(?:(?:SET|RESET|SHOW|LOCK|SAVEPOINT|RELEASE|ROLLBACK)\b[^;]*"
    r"|SELECT\s+nextval\s*\([^();]*\)\s*);?\s*",
    re.IGNORECASE | re.DOTALL,
)
"""Statements that need no check on the server. A query before SET TRANSACTION would make that fail,
and `nextval` is never rolled back anyway.
"""

_HAS_WRITTEN = "SELECT txid_current_if_assigned() IS NOT NULL"
MAX_CACHED_READS = 1000

_reads: WeakKeyDictionary[Dialect, set[str]] = WeakKeyDictionary()
"""Statements that were found not to write, by the dialect object that each engine has."""

_pending_checks: WeakKeyDictionary[Any, Candidate] = WeakKeyDictionary()
"""Executions after which the server must be asked whether they wrote."""


def before_execute(
    connection: Connection, cursor: Any, statement: str, parameters: Any, execution: Any, many: bool
) -> None:
    """Report a certain write before it runs, so that it can be rejected."""
    candidates = find_candidates(connection.engine)
    if not candidates or statement in _reads.get(connection.dialect, ()) or is_enlisted(connection):
        return
    if _WRITES_NOTHING.fullmatch(statement):
        return
    bypassed = match_connection(candidates, connection)
    if bypassed is None:
        return
    if _WRITES.match(statement):
        _report(bypassed)
    elif execution is not None and not _has_written(connection):  # or that would mask this write
        _pending_checks[execution] = bypassed


def after_execute(
    connection: Connection, cursor: Any, statement: str, parameters: Any, execution: Any, many: bool
) -> None:
    """Ask the server whether the statement wrote, as a SELECT of a function may."""
    if not _pending_checks or execution is None:
        return
    bypassed = _pending_checks.pop(execution, None)
    if bypassed is None:
        return
    has_written = _has_written(connection)
    if has_written:
        _report(bypassed)
    elif has_written is not None:
        reads = _reads.setdefault(connection.dialect, set())
        if len(reads) >= MAX_CACHED_READS:  # bound the cache against one-off statements
            reads.clear()
        reads.add(statement)


def _report(bypassed: Candidate) -> None:
    call_site = find_call_site(LIBRARY_PACKAGES)
    report_unenlisted_write(bypassed.transaction, bypassed.participant, call_site)


def is_enlisted(connection: Connection) -> bool:
    """Return True if the connection belongs to a global transaction."""
    if isinstance(connection, BranchConnection):
        return True
    driver = connection.connection.driver_connection
    # `wait` is shadowed by `ExternalConnection.attach`.
    return "wait" in getattr(driver, "__dict__", ()) or driver_sessions.is_enlisted(driver)


def _has_written(connection: Connection) -> bool | None:
    """Return whether the open server transaction has an xid, or None if there is none open."""
    driver: Any = connection.connection.driver_connection
    if connection.dialect.driver == "asyncpg":
        is_open = not driver.is_closed() and driver.is_in_transaction()
    else:
        is_open = driver.info.transaction_status == TransactionStatus.INTRANS
    if is_open:
        with suppress(connection.dialect.loaded_dbapi.Error):  # the user's next statement fails too
            return bool(fetch_value(connection, _HAS_WRITTEN))
    return None
