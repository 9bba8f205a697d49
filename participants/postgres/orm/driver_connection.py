"""Keep SQLAlchemy from ending a branch that runs on asyncpg or psycopg2.

The methods are shadowed on SQLAlchemy's own objects, because those of the drivers do not allow it.
"""

from __future__ import annotations

import re
import sys
from typing import Any

from sqlalchemy import Connection, event, util
from sqlalchemy.exc import ArgumentError

from syncpoint.coordinator.errors import one_line
from syncpoint.coordinator.transaction.decorator import is_retryable

from ..connection.driver import Driver
from ..connection.driver_session import DECLARE_GUARD, DriverSession, find_driver
from ..managed.base import reject_autocommit
from .dbapi import forbidden_method_error

_await = getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1
_TAKES_NO_SNAPSHOT = re.compile(
    r"(?:\s|--[^\n]*+|/\*.*?\*/)*+(?:SET|SHOW|LOCK)\b[^;]*+;?\s*", re.IGNORECASE | re.DOTALL
)
"""The guard takes the snapshot, so it must follow SET TRANSACTION and LOCK TABLE."""
_CHANGES_ROWS = re.compile(r"\s*(?:INSERT|UPDATE|DELETE)\b", re.IGNORECASE)
_ISOLATION_LEVELS = ("READ UNCOMMITTED", "READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE")
_MODES = {
    "postgresql_readonly": ("READ WRITE", "READ ONLY"),
    "postgresql_deferrable": ("NOT DEFERRABLE", "DEFERRABLE"),
}


def find_connection_driver(connection: Connection) -> Driver | None:
    """Return the adapter for a connection on asyncpg or psycopg2, or None on psycopg."""
    if connection.dialect.driver == "asyncpg":
        from .asyncpg_adapter import AdaptedAsyncpgDriver

        return AdaptedAsyncpgDriver(connection.connection.dbapi_connection)
    return find_driver(connection.connection.driver_connection)


class GuardedConnection:
    """The listeners and shadowed methods of an enlisted Connection; `session` is its branch's.

    With `defers_close`, closing the Connection is postponed until `restore`.
    """

    def __init__(self, connection: Connection, driver: Driver, *, defers_close: bool) -> None:
        self.session = DriverSession(driver, defers_guard=True)
        self._connection = connection
        self._proxy = connection.connection
        self._is_over = self._wants_close = False
        self._overrides: dict[str, Any] = {"execution_options": self._set_options}
        if defers_close:
            self._overrides["close"] = self._close_later
        self._listeners = {
            "before_cursor_execute": self._before_execute,
            "after_cursor_execute": self._after_execute,
        }
        vars(connection).update(self._overrides)
        vars(self._proxy).update(commit=self._commit, rollback=self._rollback)
        for name, listener in self._listeners.items():
            event.listen(connection, name, listener)

    def end(self) -> None:
        """Ignore commits and rollbacks from now on: they only update SQLAlchemy's state."""
        self._is_over = True

    def restore(self) -> None:
        """Remove the listeners and the shadowing methods. Idempotent."""
        while self._listeners:
            event.remove(self._connection, *self._listeners.popitem())
        while self._overrides:  # its bound methods form a cycle, which would keep the session alive
            vars(self._connection).pop(self._overrides.popitem()[0], None)
        for name in ("commit", "rollback"):
            vars(self._proxy).pop(name, None)
        if self.session.closed and not self._connection.closed:
            Connection.invalidate(self._connection)  # or the pool would reuse it
        if self._wants_close:
            self._connection.close()

    def _before_execute(self, _: Connection, cursor: Any, statement: str, *details: Any) -> None:
        session = self.session
        if self._is_over:
            return
        if session.driver.is_async and session.is_running_own_statement:
            _await(session.wait_for_own_statements())
        session.check_usable()
        session.statement = statement
        if not session.has_guard and not _TAKES_NO_SNAPSHOT.fullmatch(statement):
            session.has_guard = True  # first, since other tasks run while it is declared
            self._execute(DECLARE_GUARD)

    def _after_execute(self, _: Connection, cursor: Any, statement: str, *details: Any) -> None:
        self.session.statement = ""
        if _CHANGES_ROWS.match(statement) and cursor.rowcount:  # -1 if the count is unknown
            self.session.has_sent_write = True

    def _execute(self, statement: str) -> None:
        cursor = self._proxy.cursor()
        try:
            cursor.execute(statement)
        finally:
            cursor.close()

    def _set_options(self, **options: Any) -> Connection:
        """Apply transaction modes by SET TRANSACTION; the dialect would roll back first."""
        modes = [words[bool(options.pop(key))] for key, words in _MODES.items() if key in options]
        if "isolation_level" in options:
            level = options.pop("isolation_level").replace("_", " ").upper()
            reject_autocommit(level == "AUTOCOMMIT")
            if level not in _ISOLATION_LEVELS:
                raise ArgumentError(f"isolation_level {level!r} is not one of {_ISOLATION_LEVELS}")
            modes.append(f"ISOLATION LEVEL {level}")
        if modes:
            self.session.check_usable()
            self._execute(f"SET TRANSACTION {', '.join(modes)}")
        return Connection.execution_options(self._connection, **options)

    def _close_later(self) -> None:
        self._wants_close = True

    def _commit(self) -> None:
        if not self._is_over:
            error = forbidden_method_error("commit()", "connection")
            self.session.mark_rollback_only(str(error))
            raise error

    def _rollback(self) -> None:
        if self._is_over:
            return
        reason = f"{self.session.participant} was rolled back by SQLAlchemy"
        error = sys.exc_info()[1]
        if error is not None:
            cause = getattr(error, "orig", None) or error
            reason += f" after {type(cause).__name__}: {one_line(cause)}"
        self.session.mark_rollback_only(reason, retryable=error is not None and is_retryable(error))
