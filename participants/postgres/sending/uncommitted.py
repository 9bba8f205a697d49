"""Keep SQLAlchemy from discarding a sent record, or from committing it apart from its rows.

A *record* here is a row of any outbox.

No event tells `close()` from `rollback()`, or follows the last flush of a commit. So the first
send of a process wraps the public methods that end a transaction. Imported on demand.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from contextlib import closing, suppress
from functools import wraps
from inspect import markcoroutinefunction
from typing import Any

from sqlalchemy import Connection, NestedTransaction, Transaction
from sqlalchemy.orm import Session, SessionTransaction, scoped_session

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.runtime.import_hook import get_imported

from ...orm.sqlalchemy import sqlalchemy_compat
from ...orm.sqlalchemy.scope import guards
from ...orm.sqlalchemy.sqlalchemy_compat import list_connections, list_session_connections
from ...orm.sqlalchemy.state import ORMConnectionState
from .table import OutboxTable

_Method = Callable[..., Any]
_HAS_WRITTEN = "SELECT pg_catalog.pg_current_xact_id_if_assigned() IS NOT NULL"
_lock = threading.Lock()
_wrapped: set[bool] = set()
"""The values of `is_async` for which the methods are wrapped."""


class UncommittedRecord:
    """The earliest record in a connection's transaction. A rollback of it undoes all later ones.

    Attributes:
        transaction: The innermost transaction or savepoint that contains it.
        session_transaction: The transaction of the session that was passed as `connection`.
        is_excused: True if the application has failed or was told, so that it expects the loss.
        was_sent_during_error: True if an exception was being handled at the time.
    """

    session_transaction: SessionTransaction | None = None
    is_excused = False

    def __init__(self, outbox: OutboxTable, transaction: Transaction) -> None:
        self.outbox = outbox
        self.transaction = transaction
        self.was_sent_during_error = sys.exception() is not None

    def is_pending(self) -> bool:
        """Return True until its sender commits or rolls back."""
        owner = self.session_transaction
        return self.transaction.is_active and (owner is None or owner.is_active)

    def excuse_failed_request(self, response: Any) -> Any:
        """Observe Flask's response, because Flask handles a view's exception before teardown."""
        self.is_excused |= response.status_code >= 400
        return response

    def excuse_exception(self) -> None:
        """Let the current exception propagate from a `close()`."""
        if self.was_sent_during_error:  # the application may not raise that exception again
            self.outbox.log_loss("closed while an exception was being handled")
        self.is_excused = True

    def __del__(self) -> None:
        if self.transaction.is_active and self.is_pending() and not self.is_excused:
            self.outbox.log_loss("garbage-collected")


def track_record(outbox: OutboxTable, sender: Session | Connection, connection: Connection) -> None:
    """Note that `sender` has stored a record on a connection, outside a global transaction."""
    if connection.dialect.is_async not in _wrapped:
        _wrap_methods(connection.dialect.is_async)
    state = ORMConnectionState.of(connection)
    record = state.uncommitted_record
    if record is None or not record.is_pending():
        record = UncommittedRecord(outbox, _get_innermost_transaction(connection))
        state.uncommitted_record = record
        if (flask := get_imported("flask")) is not None and flask.has_request_context():
            flask.after_this_request(record.excuse_failed_request)
    if sender is not connection:
        record.session_transaction = sender.get_transaction()


def _wrap_methods(is_async: bool) -> None:
    sqlalchemy_compat.verify()
    with _lock:
        if not _wrapped:
            _wrap(Session, "close", _wrap_session_close)
            _wrap(Session, "reset", _wrap_session_close)
            _wrap(scoped_session, "remove", _wrap_remove)
            _wrap(Connection, "close", _wrap_connection_close)
            _wrap(NestedTransaction, "commit", _wrap_release)
            _wrap(SessionTransaction, "commit", _wrap_session_commit)
        if is_async and True not in _wrapped:
            from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession, async_scoped_session

            _wrap(AsyncSession, "close", _wrap_async_close)
            _wrap(AsyncSession, "reset", _wrap_async_close)
            _wrap(async_scoped_session, "remove", _wrap_async_remove)
            _wrap(AsyncConnection, "close", _wrap_async_close)
        _wrapped.add(is_async)


def _wrap(cls: type, name: str, create_wrapper: Callable[[_Method], _Method]) -> None:
    method = getattr(cls, name)
    setattr(cls, name, wraps(method)(create_wrapper(method)))


def _wrap_session_close(method: _Method) -> _Method:
    def close(self: Session) -> None:
        root = self.get_transaction()
        if root is None or self in guards:
            method(self)
        else:
            _close_and_report(method, self, list_connections(root))

    return close


def _wrap_connection_close(method: _Method) -> _Method:
    def close(self: Connection) -> None:
        state = ORMConnectionState.of(self)
        record = state.uncommitted_record
        if record is not None and record.transaction.is_active:
            _close_and_report(method, self, [self])
        else:
            state.uncommitted_record = None  # it refers to the connection
            method(self)

    return close


def _wrap_async_close(method: _Method) -> _Method:
    """Look for an exception at the call, since the coroutine may run in a task of its own."""

    def close(self: Any) -> Any:
        if sys.exception() is not None:
            if (session := getattr(self, "sync_session", None)) is not None:
                connections = list_session_connections(session)
            else:
                connections = [self.sync_connection] if self.sync_connection else []
            for record in _list_pending(connections):
                record.excuse_exception()
        return method(self)

    return markcoroutinefunction(close)


def _wrap_remove(method: _Method) -> _Method:
    def remove(self: scoped_session[Session]) -> None:
        try:
            method(self)
        except TransactionError:
            self.registry.clear()  # or the next request would get this session's `info` and bind
            raise

    return remove


def _wrap_async_remove(method: _Method) -> _Method:
    async def remove(self: Any) -> None:
        try:
            await method(self)
        except TransactionError:
            self.registry.clear()
            raise

    return remove


def _wrap_release(method: _Method) -> _Method:
    def commit(self: NestedTransaction) -> None:
        method(self)
        record = ORMConnectionState.of(self.connection).uncommitted_record
        if record is not None and record.transaction is self:
            record.transaction = _get_innermost_transaction(self.connection)

    return commit


def _wrap_session_commit(method: _Method) -> _Method:
    def commit(self: SessionTransaction, *arguments: Any, **options: Any) -> None:
        session = self.session
        if self.parent is None and self.is_active and not (session.twophase or session in guards):
            sqlalchemy_compat.prepare_transaction(self)  # its flush may use another bind, or send
            if len(connections := list_connections(self)) > 1:
                _require_single_writer(self, connections)
        method(self, *arguments, **options)

    return commit


def _close_and_report(
    close: _Method, target: Session | Connection, connections: list[Connection]
) -> None:
    """Close a session or connection, and then raise if that has discarded a record."""
    records = _list_pending(connections)
    if sys.exception() is not None:
        for record in records:
            record.excuse_exception()
        records = []
    try:
        # After a failed statement, or a COMMIT in SQL, there is nothing left to commit.
        records = [each for each in records if _has_written(each.transaction.connection)]
    finally:
        close(target)
    for record in records:
        if not record.transaction.is_active:  # a session may leave it to an outer transaction
            kind = "session" if isinstance(target, Session) else "connection"
            words = record.outbox.wording
            raise TransactionError(
                f"{record.outbox.name}: a {kind} was closed with a {words.participle} {words.item} "
                f"that it had not committed, so the {words.item} was discarded. Fix: call commit() "
                f"after {words.call}, in the transaction that writes the rows, or call rollback() "
                f"to discard the {words.item}"
            )


def _require_single_writer(root: SessionTransaction, connections: list[Connection]) -> None:
    """Roll back and raise if a session's record and its rows may be in separate transactions."""
    for connection in connections:
        record = ORMConnectionState.of(connection).uncommitted_record
        if record and record.session_transaction is root and record.transaction.is_active:
            break
    else:
        return
    words = record.outbox.wording
    try:
        for other in connections:
            if other is not connection and _has_written(other) is not False:
                raise TransactionError(
                    f"{record.outbox.name}: a session has {words.participle} a {words.item} "
                    f"through {connection.engine.url!r}, but has also used another bind, "
                    f"{other.engine.url!r}, that may have written. The two would commit "
                    "separately, so the session was rolled back. Fix: pass the connection that "
                    f"writes the {words.item}'s rows, such as "
                    'session.connection(bind_arguments={"mapper": Order}), or use a global '
                    "transaction"
                )
    except BaseException:  # a prepared session accepts no further statements
        root.rollback()
        raise


def _list_pending(connections: list[Connection]) -> list[UncommittedRecord]:
    """Return the records that need a commit. A global transaction checks those of its own."""
    states = (ORMConnectionState.of(each) for each in connections if each not in guards)
    records = (state.uncommitted_record for state in states)
    return [each for each in records if each and each.is_pending() and not each.is_excused]


def _get_innermost_transaction(connection: Connection) -> Transaction:
    transaction = connection.get_nested_transaction() or connection.get_transaction()
    assert transaction is not None
    return transaction


def _has_written(connection: Connection) -> bool | None:
    """Return whether the open transaction has written, or None if it failed or cannot tell."""
    with suppress(Exception):
        if connection.dialect.name == "sqlite":  # its driver begins at the first write
            return bool(getattr(connection.connection.driver_connection, "in_transaction", True))
        if connection.dialect.name == "postgresql":
            with closing(connection.connection.cursor()) as cursor:
                cursor.execute(_HAS_WRITTEN)
                return bool(cursor.fetchall()[0][0])
    return None
