"""The synchronous psycopg connection that user code holds during a global transaction.

An event loop in another thread ends the transaction and does not touch the session before that. To
take the session away, it shuts down the socket, which wakes the user's thread.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any, NoReturn, TypeVar

import psycopg
from psycopg import Connection, Transaction
from psycopg.abc import PQGen
from psycopg.pq import PipelineStatus, TransactionStatus
from psycopg.rows import Row

from syncpoint.participants.postgres.connection import ServerConnection
from syncpoint.participants.postgres.exchanges import run_blocking
from syncpoint.participants.postgres.leased import CANCEL_SECONDS_MAX, LATE, Leased, Terms, refuse

_T = TypeVar("_T")


class BlockingLease(Leased[Row], Connection[Row]):
    """A `psycopg.Connection` whose transaction the coordinator begins and ends.

    Statements of concurrent threads are serialized, and `transaction()` creates a savepoint. It
    raises `TransactionError` for methods that would end the transaction, and for any use after the
    transaction's end or deadline. The deadline also interrupts a running statement.
    """

    def __init__(self, session: ServerConnection, terms: Terms) -> None:
        super().__init__(session, terms)
        # Duplicate the descriptor: libpq may close its own in the other thread just before the
        # shutdown, and the number could then belong to another connection.
        self._stream = os.dup(self.pgconn.socket)

    def wait(
        self, gen: PQGen[_T], interval: float = 0.1, timeout: float | None = None, **_: object
    ) -> _T:
        """Run one exchange with the server. All of psycopg's I/O passes through here."""
        self._enter(gen)
        try:
            if timeout is not None:  # psycopg expects its own timeout exception
                return super().wait(gen, timeout=timeout)
            result = run_blocking(gen, self.pgconn.socket)
            self._note_what_was_answered()
            return result
        except psycopg.Error as error:
            self._failed(error)
            raise
        except BaseException:  # Ctrl-C, or another exception from a signal handler
            self._interrupt(gen)
            raise
        finally:
            self._leave()

    @contextmanager
    def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> Iterator[Transaction]:
        """Run the block in a savepoint, which is rolled back if the block raises."""
        savepoint = _Savepoint(self, savepoint_name, force_rollback)
        if self.pgconn.pipeline_status != PipelineStatus.OFF:
            with self.pipeline(), savepoint, self.pipeline():
                yield savepoint
        else:
            with savepoint:
                yield savepoint

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Create a cursor, unless the connection is no longer usable."""
        self._refuse_if_over()
        return self._watch(super().cursor(*args, **options))

    def __enter__(self) -> BlockingLease[Row]:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        """Do nothing: the transaction continues after the block."""

    def commit(self) -> NoReturn:
        refuse("commit")

    def rollback(self) -> NoReturn:
        refuse("rollback")

    def close(self) -> NoReturn:
        refuse("close")

    def set_autocommit(self, value: bool) -> NoReturn:
        refuse("set_autocommit")

    def tpc_begin(self, xid: object) -> NoReturn:
        refuse("tpc_begin")

    def tpc_prepare(self) -> NoReturn:
        refuse("tpc_prepare")

    def tpc_commit(self, xid: object = None) -> NoReturn:
        refuse("tpc_commit")

    def tpc_rollback(self, xid: object = None) -> NoReturn:
        refuse("tpc_rollback")

    def cancel_safe(self, *, timeout: float = 30.0) -> None:
        """Cancel the running statement, waiting up to `timeout` seconds."""
        self._refuse_if_over()
        super().cancel_safe(timeout=timeout)

    def _shut_down(self) -> None:
        with socket.socket(fileno=os.dup(self._stream)) as stream:
            stream.shutdown(socket.SHUT_RDWR)

    def _ended(self) -> None:
        super()._ended()
        if self._stream >= 0:
            os.close(self._stream)
            self._stream = -1

    def _interrupt(self, gen: PQGen[Any]) -> None:
        """Cancel an interrupted thread's statement, or abandon the connection if that fails."""
        if self.pgconn.transaction_status != TransactionStatus.ACTIVE or self._lost:
            return
        timeout = min(self.terms.seconds_left, CANCEL_SECONDS_MAX)
        if timeout <= 0:
            self.lose(LATE)
            return
        try:
            self.cancel_safe(timeout=timeout)
            run_blocking(gen, self.pgconn.socket, timeout)
        except psycopg.errors.QueryCanceled:
            self._was_cancelled()
        except BaseException as error:
            self.lose("a statement was interrupted and did not end in time")
            if not isinstance(error, Exception):
                raise


class _Savepoint(Transaction):
    """Savepoint that does not mask the user's exception if the connection is unusable."""

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> bool:
        managed = self.connection
        if exc_val is not None and isinstance(managed, BlockingLease) and not managed.is_usable:
            self.status = self.Status.FAILED
            return False
        return super().__exit__(exc_type, exc_val, exc_tb)
