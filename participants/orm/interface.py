"""The interface between the ORM integrations and the adapter of a SQL database.

Its methods are synchronous. They run where the ORM itself does: in the thread of a synchronous
transaction, or in SQLAlchemy's greenlet. A `connection` is the DBAPI connection that the ORM holds.
"""

from __future__ import annotations

from collections.abc import Collection, Coroutine, Sequence
from typing import Any, Protocol, TypeVar

from syncpoint.adapter import Participant, Transaction

_T = TypeVar("_T")

Statement = tuple[str, Any]
"""SQL and its parameters, as they are passed to a DBAPI cursor."""


class ORMBranch(Protocol):
    """A branch on an ORM's connection. The ORM's commit and rollback must not reach the driver."""

    @property
    def is_lost(self) -> bool:
        """True if the connection was closed, so that the ORM must discard it."""

    def before_statement(self, statement: str) -> None:
        """Raise `TransactionError` unless the statement would be part of the branch."""

    def after_statement(self, statement: str, rowcount: int) -> None:
        """Record that a statement has succeeded."""

    def note_error(self, error: BaseException) -> None:
        """Record the driver's exception for a statement."""


class SQLDatabase(Protocol):
    """An open participant's database."""

    participant: Participant
    dialects: Collection[str]
    """The names of SQLAlchemy's dialects and Django's vendors for this kind of server."""

    def begin(self, transaction: Transaction, connection: Any, lock: Any = None) -> ORMBranch:
        """Begin the transaction's branch on an idle connection, or return the one that it has.

        The connection is idle or lost by the time that later `after_end` callbacks run.

        Raises:
            TransactionError: The transaction has another connection to this database.
            ConfigurationError: The connection leads elsewhere, or is in a transaction.
            TransactionAborted: The connection is dead. Retryable.
        """

    def end_read_transaction(
        self, connection: Any, history: Sequence[Statement] | None
    ) -> Sequence[Statement]:
        """End the server's open transaction, if any, provided that it has only read.

        Args:
            connection: The ORM's connection. The ORM's own transaction stays open.
            history: The statements of that transaction, or None if they are not all known.

        Returns:
            The statements that restore the transaction's local settings.

        Raises:
            ConfigurationError: The transaction has done more than read. It is still open.
        """

    def is_target_of(self, connection: Any) -> bool:
        """Return True if a connection that is not enlisted leads to this database."""

    def has_written(self, connection: Any) -> bool | None:
        """Return whether the connection's open transaction has written, or None if unknown.

        MySQL sees only the writes since the previous call, so ask before and after a statement.
        """


def run_coroutine(transaction: Transaction, coroutine: Coroutine[Any, Any, _T]) -> _T:
    """Run a coroutine on the transaction's loop, from its thread or SQLAlchemy's greenlet."""
    if transaction.blocking:
        return transaction.run(coroutine)
    from sqlalchemy import util

    wait = getattr(util, "await_", None) or util.await_only  # renamed in SQLAlchemy 2.1
    return wait(coroutine)
