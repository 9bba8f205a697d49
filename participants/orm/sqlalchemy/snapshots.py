"""Let an engine's sessions and connections read a snapshot, through handles of one connection."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import Any, cast
from weakref import ref

from sqlalchemy import Connection, Dialect, event
from sqlalchemy.orm import Session

from syncpoint.adapter import Transaction, TransactionError
from syncpoint.coordinator.transaction.context import current_snapshot

from ..interface import ORMBranch, ORMReader, call_outside_snapshot, list_readers, reject_omitted
from . import sqlalchemy_compat
from .expiry import expire_unmodified
from .participant_pool import get_own_pool
from .shared_connection import (
    ConnectionHandle,
    SharedConnection,
    TransactionLock,
    lent,
)
from .state import EngineState, ORMConnectionState


class SnapshotConnection(SharedConnection):
    """The connection of a snapshot. Its handles' commit, rollback and modes have no effect."""

    def __init__(self, reader: ORMReader, connection: Connection) -> None:
        proxy = connection.connection
        super().__init__(cast(Transaction, reader), reader.database, connection.dialect, proxy)
        self._reader = reader
        self.connection = connection

    def _begin_branch(self, lock: Any) -> ORMBranch:
        self._reader.attach(self.dbapi_connection)
        return cast(ORMBranch, self._reader)  # only marks that it has begun

    def watch(self, connection: Connection) -> None:
        """Check the statements of a connection that has a handle, also if it reconnects."""

        def check(_: object, __: object, statement: str, *___: object) -> None:
            if not self.is_over:
                self.require_branch()
                self._reader.check_statement(self.dbapi_connection, statement)

        event.listen(connection, "before_cursor_execute", check)
        ORMConnectionState.of(connection).reader = ref(self._reader)
        if not event.contains(self.dialect, "handle_error", _on_snapshot_error):
            event.listen(self.dialect, "handle_error", _on_snapshot_error)

    def set_modes(self, options: Mapping[str, Any]) -> None:
        """Keep the modes of the snapshot."""

    def abort(
        self, action: str, error: BaseException | None = None, *, lost: bool = False, hint: str = ""
    ) -> None:
        """Do nothing: a snapshot has no work to discard."""

    def release(self) -> None:
        """End the transaction, even if the pool would not, and return the connection."""
        try:
            self.connection.close()
            if self.proxy.is_valid:
                self.proxy.rollback()
        except BaseException as error:
            if self.proxy.is_valid:
                self.proxy.invalidate()
            if not isinstance(error, Exception):
                raise
        finally:
            self.is_over = True
            if self.proxy.is_valid:
                self.proxy.close()


def _on_snapshot_error(context: Any) -> None:
    reference = context.connection and ORMConnectionState.of(context.connection).reader
    if reference and (reader := reference()):
        reader.note_error(context.original_exception)


def find_reader(dialect: Dialect) -> ORMReader | None:
    """Return the reader through which the engine's work must read now."""
    if current_snapshot() is None or not EngineState.of(dialect).participants:
        return None
    readers = list_readers()
    found = next((each for each in readers if each.engine and each.engine.dialect is dialect), None)
    if found is None:
        reject_omitted(partial(_has_dialect, dialect))
    return found


def _has_dialect(dialect: Dialect, participant: object) -> bool:
    return any(
        getattr(each(), "__self__", None) is participant
        for each in EngineState.of(dialect).participants
    )


def lock_reader(reader: ORMReader, purpose: str) -> TransactionLock:
    """Return a lock for the threads or tasks of a snapshot."""
    lock: TransactionLock = reader.locks.setdefault(purpose, TransactionLock(cast(Any, reader)))
    return lock


def lend_snapshot(reader: ORMReader) -> SnapshotConnection:
    """Return the reader's connection from its engine. The first call checks it out."""
    if reader.engine.dialect.is_async == reader.blocking:
        needed = "async with coordinator" if reader.blocking else "with coordinator.blocking"
        raise TransactionError(
            f"the engine of {reader.database.participant.name} was used in a snapshot of the "
            f"other API: use `{needed}.snapshot(...)`"
        )
    with lock_reader(reader, "checkout"):
        reader.ensure_not_left()
        if reader.shared is None:
            pool = get_own_pool(reader.engine)
            connection = call_outside_snapshot(reader.engine.connect)
            shared = SnapshotConnection(reader, connection)
            sqlalchemy_compat.replace_proxy(connection, ConnectionHandle(shared))
            try:
                shared.end_listeners_work(pool)
                shared.begin()
                reader.ensure_not_left()
            except BaseException:
                shared.proxy.invalidate()  # it may be dead, or in the middle of an exchange
                raise
            reader.cleanup.callback(shared.release)
            shared.watch(connection)
            reader.shared = lent[id(shared.dbapi_connection)] = shared
    return cast(SnapshotConnection, reader.shared)


def require_snapshot(connection: Connection) -> None:
    """Reject a connection that predates the current snapshot, and so would read another state."""
    if (reader := find_reader(connection.dialect)) is None:
        return
    proxy: Any = connection.connection
    if not isinstance(proxy, ConnectionHandle) or proxy.shared is not reader.shared:
        raise TransactionError(
            f"this connection to {reader.database.participant.name} was checked out before the "
            "snapshot, and cannot read it: connect inside the snapshot() block, or call the "
            "session's commit() or close() before the block"
        )


def forget_other_states(session: Session) -> None:
    """In a snapshot, keep `get`, which fires no event, from returning what was loaded earlier."""
    if list_readers():
        connections = sqlalchemy_compat.list_session_connections(session)
        for connection in connections:
            require_snapshot(connection)
        if not connections:
            expire_unmodified(session)
