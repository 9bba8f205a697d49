"""PostgreSQL's implementation of `SQLDatabase`, on psycopg, asyncpg and psycopg2."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import closing
from typing import Any, cast

import psycopg

from syncpoint.adapter import Participant, Transaction
from syncpoint.coordinator.locks.lock import LockHandle
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ...orm.interface import ORMBranch, run_coroutine
from ..connection.driver_session import DECLARE_GUARD, DriverSession, find_driver
from ..driver_branches import DriverBranches
from ..managed.external import ExternalConnection, enlist_error
from ..resource_manager import PostgresResourceManager
from .inspection import PostgresInspector

_TAKES_NO_SNAPSHOT = re.compile(
    r"(?:\s|--[^\n]*+|/\*.*?\*/)*+(?:SET|SHOW|LOCK)\b[^;]*+;?\s*", re.IGNORECASE | re.DOTALL
)
"""The guard takes the snapshot, so it must follow SET TRANSACTION and LOCK TABLE."""
_CHANGES_ROWS = re.compile(r"\s*(?:INSERT|UPDATE|DELETE)\b", re.IGNORECASE)


class PostgresDatabase(PostgresInspector):
    """The database of a `PostgreSQL` participant, as the ORM integrations see it."""

    dialects = ("postgresql",)

    def __init__(
        self,
        participant: Participant,
        drivers: DriverBranches,
        get_manager: Callable[[], PostgresResourceManager],
    ) -> None:
        self.participant = participant
        self._name = participant.name
        self._drivers = drivers
        self._get_manager = get_manager

    def begin(self, transaction: Transaction, connection: Any, lock: Any = None) -> ORMBranch:
        """Begin the branch on an ORM's DBAPI connection; see `SQLDatabase.begin`."""
        transaction = cast(GlobalTransaction, transaction)
        transaction.has_external_connection = True
        connection = getattr(connection, "dbapi_connection", connection)
        raw = getattr(connection, "driver_connection", connection)
        if isinstance(raw, psycopg.Connection | psycopg.AsyncConnection):
            self.enlist_psycopg(transaction, raw, lock, owner="the ORM")
            return _PsycopgBranch(raw)
        if raw is connection:
            driver = find_driver(raw)
        else:
            from .asyncpg_adapter import AdaptedAsyncpgDriver

            driver = AdaptedAsyncpgDriver(connection)
        assert driver is not None
        session = DriverSession(driver, defers_guard=True)
        entry = run_coroutine(transaction, self._drivers.enlist(transaction, session))
        run_coroutine(transaction, self._drivers.check_locks(transaction, entry, lock))
        assert entry.driver is not None
        return _DriverBranch(transaction, entry.driver, connection)

    def enlist_psycopg(
        self, transaction: GlobalTransaction, raw: Any, lock: LockHandle | None, owner: str = ""
    ) -> None:
        """Begin the branch on a psycopg connection, from a thread or SQLAlchemy's greenlet."""
        manager = self._get_manager()
        if not transaction.blocking:
            run_coroutine(transaction, self.enlist_async_psycopg(transaction, raw, lock, owner))
            return
        if not manager.is_enlisted(transaction, raw):
            if not raw.lock.acquire(blocking=False):
                raise self._busy_error()
            external = ExternalConnection(raw, owner)
            try:
                transaction.run(manager.enlist(transaction, external))
            except BaseException:
                external.restore()  # after an interrupt, the event loop may still be using it
                raise
            finally:
                raw.lock.release()
                external.deliver_notifications()
        manager.get_sync_connection(transaction, lock)

    async def enlist_async_psycopg(
        self, transaction: GlobalTransaction, raw: Any, lock: LockHandle | None, owner: str = ""
    ) -> None:
        """Like `enlist_psycopg`, on the event loop."""
        manager = self._get_manager()
        if not manager.is_enlisted(transaction, raw):
            if raw.lock.locked():
                raise self._busy_error()
            external = ExternalConnection(raw, owner)
            try:
                async with raw.lock:
                    await manager.enlist(transaction, external)
            finally:
                external.deliver_notifications()
        await manager.get_connection(transaction, lock)

    def _busy_error(self) -> Exception:
        return enlist_error(self._name, "a statement is running on it", "Wait for it to finish")


class _PsycopgBranch:
    """A branch on psycopg, whose managed connection checks and records every exchange itself."""

    def __init__(self, raw: psycopg.BaseConnection[Any]) -> None:
        self._raw = raw

    @property
    def is_lost(self) -> bool:
        return self._raw.closed

    def before_statement(self, statement: str) -> None:
        pass

    def after_statement(self, statement: str, rowcount: int) -> None:
        pass

    def note_error(self, error: BaseException) -> None:
        pass


class _DriverBranch:
    """A branch on asyncpg or psycopg2; `connection` is the DBAPI connection."""

    def __init__(self, transaction: Transaction, session: DriverSession, connection: Any) -> None:
        self._transaction = transaction
        self._session = session
        self._connection = connection

    @property
    def is_lost(self) -> bool:
        return self._session.closed

    def before_statement(self, statement: str) -> None:
        session = self._session
        if session.driver.is_async and session.is_running_own_statement:
            run_coroutine(self._transaction, session.wait_for_own_statements())
        session.check_usable()
        session.statement = statement
        if not session.has_guard and not _TAKES_NO_SNAPSHOT.fullmatch(statement):
            session.has_guard = True  # first, since other tasks run while it is declared
            with closing(self._connection.cursor()) as cursor:
                cursor.execute(DECLARE_GUARD)

    def after_statement(self, statement: str, rowcount: int) -> None:
        self._session.statement = ""
        if _CHANGES_ROWS.match(statement) and rowcount:  # -1 if the count is unknown
            self._session.has_sent_write = True

    def note_error(self, error: BaseException) -> None:
        self._session.statement = ""
