"""The synchronous API of the PostgreSQL participant.

Branches begin and complete on the coordinator's event loop. The user's statements in between run in
the user's thread.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, Protocol, cast

import psycopg

from syncpoint.coordinator.transaction.context import required
from syncpoint.coordinator.transaction.transaction import GlobalTransaction

from ..orm import enlist_django
from .connection.driver_session import DriverSession
from .driver_branches import DriverBranches
from .fencing import fenced_blocking
from .managed.external import (
    ExternalConnection,
    check_flush_option,
    enlist_error,
    is_sqlalchemy_object,
    unwrap_sync_connection,
)
from .resource_manager import PostgresResourceManager

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from syncpoint.coordinator.locks.lock import LockHandle


class AsyncPostgreSQL(Protocol):
    """The part of `PostgreSQL` that its synchronous API wraps."""

    drivers: DriverBranches
    _django: Any

    @property
    def name(self) -> str: ...

    def _require_open(self) -> PostgresResourceManager: ...


class BlockingPostgreSQL:
    """Synchronous API of a `PostgreSQL` participant, available as `PostgreSQL.blocking`.

    The threads of a synchronous transaction may use it concurrently. Its methods raise
    `TransactionError` in an asynchronous transaction, and on a thread with a running event loop,
    which they would block.
    """

    def __init__(self, participant: AsyncPostgreSQL) -> None:
        self._participant = participant

    def __repr__(self) -> str:
        return f"{self._participant!r}.blocking"

    def connection(self, *, lock: LockHandle | None = None) -> psycopg.Connection[Any]:
        """Return the current transaction's connection; see `PostgreSQL.connection`.

        Args:
            lock: A lock whose fencing token the database checks first.

        Returns:
            The connection. It may be used with `with`; leaving the block has no effect.

        Raises:
            TransactionError: No synchronous transaction is active.
            TransactionAborted: No connection became free before the deadline. Retryable.
            LockLost: The database has seen a later holder of `lock`.
        """
        transaction = required(f"{self._participant.name}.blocking.connection()", blocking=True)
        if (django := self._participant._django) is not None:
            return cast("psycopg.Connection[Any]", django.join(lock))
        return self._participant._require_open().get_sync_connection(transaction, lock)

    def fenced(self, lock: LockHandle) -> AbstractContextManager[psycopg.Connection[Any]]:
        """Run a local transaction under a lock; see `PostgreSQL.fenced`.

        Args:
            lock: The held lock.

        Returns:
            A context manager that yields the connection and commits when the block ends.
        """
        return fenced_blocking(self._participant.name, lock, self.connection)

    def session(self, *, lock: LockHandle | None = None) -> Session:
        """Return the current transaction's SQLAlchemy session; see `PostgreSQL.session`.

        Args:
            lock: A lock whose fencing token the database checks first.

        Returns:
            The session, which is flushed before the commit.

        Raises:
            ConfigurationError: SQLAlchemy is not installed.
        """
        transaction = required(f"{self._participant.name}.blocking.session()", blocking=True)
        return self._participant.drivers.blocking_session(transaction, lock)

    def enlist(
        self, made_elsewhere: Any, *, lock: LockHandle | None = None, flush_on_commit: bool = False
    ) -> None:
        """Enlist a caller-owned connection or session; see `PostgreSQL.enlist`.

        Args:
            made_elsewhere: A synchronous connection of psycopg or psycopg2 with no open
                transaction, `django.db.connection`, or a SQLAlchemy connection or session that has
                only read.
            lock: A lock whose fencing token the database checks first.
            flush_on_commit: Make `commit()` on the SQLAlchemy object only flush, and `rollback()`
                abort the global transaction. By default both raise `TransactionError`.

        Raises:
            TransactionError: The connection is in use or closed.
            ConfigurationError: The connection has the wrong type, database or role, or has done
                more than read.
        """
        transaction = required(f"{self._participant.name}.blocking.enlist()", blocking=True)
        drivers = self._participant.drivers
        self._participant._require_open()
        check_flush_option(made_elsewhere, flush_on_commit)
        if enlist_django(self._participant, transaction, made_elsewhere, lock):
            return
        with unwrap_sync_connection(made_elsewhere, transaction) as (raw, owner):
            if isinstance(raw, DriverSession):
                entry = transaction.run(drivers.enlist(transaction, raw))
            else:
                self._enlist_psycopg(transaction, raw, owner)
        if isinstance(raw, DriverSession):
            transaction.run(drivers.check_locks(transaction, entry, lock))
        else:
            self._participant._require_open().get_sync_connection(transaction, lock)
        if is_sqlalchemy_object(made_elsewhere):
            from .orm.enlist import enter_blocking

            enter_blocking(made_elsewhere, flush_on_commit=flush_on_commit)

    def _enlist_psycopg(
        self, transaction: GlobalTransaction, raw: psycopg.Connection[Any], owner: str
    ) -> None:
        manager = self._participant._require_open()
        name = self._participant.name
        if manager.is_enlisted(transaction, raw):
            return
        if not raw.lock.acquire(blocking=False):
            raise enlist_error(name, "a statement is running on it", "Wait for it to finish")
        external = ExternalConnection(raw, owner)
        try:
            transaction.run(manager.enlist(transaction, external))
        except BaseException:
            external.restore()  # after an interrupt, the event loop may still be using it
            raise
        finally:
            raw.lock.release()
            external.deliver_notifications()
