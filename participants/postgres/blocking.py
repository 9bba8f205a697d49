"""The synchronous API of the PostgreSQL participant.

Branches begin and complete on the coordinator's event loop. The user's statements in between run in
the user's thread.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, cast

import psycopg

from syncpoint.coordinator.transaction.context import required

from ..orm import check_flush_option, enlist_django
from .fencing import fenced_blocking

if TYPE_CHECKING:
    from sqlalchemy.orm import Session

    from syncpoint.coordinator.locks.lock import LockHandle

    from .participant import PostgreSQL


class BlockingPostgreSQL:
    """Synchronous API of a `PostgreSQL` participant, available as `PostgreSQL.blocking`.

    The threads of a synchronous transaction may use it concurrently. Its methods raise
    `TransactionError` in an asynchronous transaction, and on a thread with a running event loop,
    which they would block.
    """

    def __init__(self, participant: PostgreSQL) -> None:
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
        managed = self._participant._sql_database().get_connection(transaction, lock)
        return cast("psycopg.Connection[Any]", managed)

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
        session: Session = self._participant._sql_database().get_session(transaction, lock)
        return session

    def enlist(
        self, made_elsewhere: Any, *, lock: LockHandle | None = None, flush_on_commit: bool = False
    ) -> None:
        """Enlist a caller-owned connection or session; see `PostgreSQL.enlist`.

        Args:
            made_elsewhere: A synchronous connection of psycopg or psycopg2 with no open
                transaction, `django.db.connection`, or a SQLAlchemy connection or session that has
                only read.
            lock: A lock whose fencing token the database checks first.
            flush_on_commit: Make `commit()` only flush; see `PostgreSQL.enlist`.

        Raises:
            TransactionError: The connection is in use or closed.
            ConfigurationError: The connection has the wrong type, database or role, or has done
                more than read.
        """
        transaction = required(f"{self._participant.name}.blocking.enlist()", blocking=True)
        database = self._participant._sql_database()
        check_flush_option(made_elsewhere, flush_on_commit)
        if not enlist_django(self._participant, transaction, made_elsewhere, lock):
            database.enlist_blocking(transaction, made_elsewhere, lock, flush_on_commit)
