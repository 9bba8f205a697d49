"""Detect writes on a participant's engine that bypass the active global transaction.

Each engine gets one permanent listener, which does nothing while none of its participants is open.
SQLAlchemy's listener lists must not change while statements run.
"""

from __future__ import annotations

import re
from typing import Any
from weakref import ReferenceType, WeakKeyDictionary, ref

from psycopg.pq import TransactionStatus
from sqlalchemy import Connection, Engine, event

from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime.frames import find_call_site
from syncpoint.coordinator.transaction.transaction import GlobalTransaction
from syncpoint.coordinator.transaction.unenlisted import (
    active_transaction_for,
    report_unenlisted_write,
)

from . import sqlalchemy_compat
from .dbapi import BranchConnection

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

_detectors: WeakKeyDictionary[Engine, ReferenceType[UnenlistedWriteDetector]] = WeakKeyDictionary()
"""Weak references; each engine keeps its detector alive as a listener."""


class UnenlistedWriteDetector:
    """Listener that reports unenlisted writes on one engine."""

    def __init__(self, engine: Engine) -> None:
        self._participants: tuple[Participant, ...] = ()
        """The engine's open participants."""
        self._reads: set[str] = set()
        """Statements that were found not to write, and are not checked again."""
        self._pending_checks: WeakKeyDictionary[Any, tuple[GlobalTransaction, Participant]]
        """Executions after which the server must be asked whether they wrote."""
        self._pending_checks = WeakKeyDictionary()
        event.listen(engine, "before_cursor_execute", self._before_execute)
        event.listen(engine, "after_cursor_execute", self._after_execute)

    @classmethod
    def for_engine(cls, engine: Engine) -> UnenlistedWriteDetector:
        """Return the engine's detector, which engines derived by `execution_options` share."""
        engine = sqlalchemy_compat.original_engine(engine)
        reference = _detectors.get(engine)
        detector = None if reference is None else reference()
        if detector is None:
            detector = cls(engine)
            _detectors[engine] = ref(detector)
        return detector

    @staticmethod
    def participants_for(engine: Engine) -> tuple[Participant, ...]:
        """Return the open participants that were created with this engine."""
        reference = _detectors.get(sqlalchemy_compat.original_engine(engine))
        detector = None if reference is None else reference()
        return () if detector is None else detector._participants

    def watch(self, participant: Participant) -> None:
        self._participants = (*self._without(participant), participant)

    def unwatch(self, participant: Participant) -> None:
        self._participants = self._without(participant)

    def _without(self, participant: Participant) -> tuple[Participant, ...]:
        return tuple(other for other in self._participants if other is not participant)

    def _before_execute(
        self,
        connection: Connection,
        cursor: Any,
        statement: str,
        parameters: Any,
        execution: Any,
        many: bool,
    ) -> None:
        """Report a certain write before it runs, so that it can be rejected."""
        for participant in self._participants:
            transaction = active_transaction_for(participant)
            if transaction is None or statement in self._reads or is_enlisted(connection):
                continue
            if _WRITES.match(statement):
                report_unenlisted_write(transaction, participant, find_call_site(LIBRARY_PACKAGES))
            elif _WRITES_NOTHING.fullmatch(statement):
                continue
            elif not _has_written(connection):  # an earlier write would mask this one
                self._pending_checks[execution] = transaction, participant

    def _after_execute(
        self,
        connection: Connection,
        cursor: Any,
        statement: str,
        parameters: Any,
        execution: Any,
        many: bool,
    ) -> None:
        """Ask the server whether the statement wrote, as a SELECT of a function may."""
        pending = self._pending_checks.pop(execution, None) if self._pending_checks else None
        if pending is None:
            return
        has_written = _has_written(connection)
        if has_written:
            report_unenlisted_write(*pending, find_call_site(LIBRARY_PACKAGES))
        elif has_written is not None:
            if len(self._reads) >= MAX_CACHED_READS:  # bound the cache against one-off statements
                self._reads.clear()
            self._reads.add(statement)


def is_enlisted(connection: Connection) -> bool:
    """Return True if the connection belongs to a global transaction."""
    if isinstance(connection, BranchConnection):
        return True
    driver = connection.connection.driver_connection
    return "wait" in vars(driver)  # shadowed by `ExternalConnection.attach`


def _has_written(connection: Connection) -> bool | None:
    """Return whether the open server transaction has an xid, or None if there is none open."""
    driver: Any = connection.connection.driver_connection
    if driver.info.transaction_status != TransactionStatus.INTRANS:
        return None
    cursor = connection.connection.cursor()
    try:
        cursor.execute(_HAS_WRITTEN)
        row = cursor.fetchone()
    finally:
        cursor.close()
    return row is not None and bool(row[0])
