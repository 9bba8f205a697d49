"""The synchronous psycopg connection that user code holds during a global transaction.

An event loop in another thread ends the transaction and does not touch the session before that. To
take the session away, it shuts down the socket, which wakes the user's thread.
"""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import TracebackType
from typing import Any

import psycopg
from psycopg import Connection, Transaction
from psycopg.abc import PQGen
from psycopg.rows import Row

from syncpoint.coordinator.runtime.loop_thread import run_on_loop

from ..connection.channel import ExchangeTimeout, run_blocking
from ..connection.first_exchange import BeginUnconfirmed, FirstExchange
from ..connection.psycopg_compat import exchange_arguments, rebind_notifies
from ..connection.server_connection import ServerConnection
from .base import REJECTIONS, BaseManagedConnection, BranchContext, fail_savepoint_if_unusable
from .before_begin import cursor_class_before_begin


class ManagedSyncConnection(BaseManagedConnection[Row], Connection[Row]):
    """A `psycopg.Connection` whose transaction the coordinator begins and ends.

    Statements of concurrent threads are serialized, and `transaction()` creates a savepoint. It
    raises `TransactionError` for methods that would end the transaction, and for any use after the
    transaction's end or deadline. The deadline also interrupts a running statement.
    """

    def __init__(self, session: ServerConnection, context: BranchContext) -> None:
        super().__init__(session, context)
        self.lock = threading.Lock()  # psycopg's does not yield if gevent patched after its import
        self._begin_lock = threading.Lock()  # a reader of `pgconn` sends BEGIN without `lock`
        # Duplicate the descriptor: libpq may close its own in the other thread just before the
        # shutdown, and the number could then belong to another connection.
        self._socket_fd = os.dup(self.pgconn.socket)

    def wait[T](
        self,
        gen: PQGen[T],
        interval: float | None = None,
        timeout: float | None = None,
        **_: object,
    ) -> T:
        """Run one exchange with the server. All of psycopg's I/O passes through here."""
        arguments = self._begin_exchange(gen)
        try:
            if not self.has_begun:
                with self._begin_lock:
                    remainder = gen if self.has_begun else self._begin_branch(gen, arguments)
                if remainder is None:
                    self._record_command_tag(arguments)
                    return None  # type: ignore[return-value]  # the result of `execute`
                gen = remainder
            if self._rebound is not None:
                self._rebind(exchange_arguments(gen).get("self"))
                gen = rebind_notifies(gen, self.pgconn)
            if timeout is not None:  # psycopg expects its own timeout exception
                return super().wait(gen, timeout=timeout)
            if interval is not None:  # before psycopg 3.3.6, `notifies()` polls for its timeout
                return super().wait(gen, interval)
            result = run_blocking(gen, self.pgconn.socket)
            self._record_command_tag(arguments)
            return result
        except psycopg.Error as error:
            self._record_failure(error)
            raise
        except BaseException as error:
            # Ctrl-C or a signal handler interrupts an exchange. Its own errors have finished it.
            if not isinstance(error, Exception) or getattr(gen, "gi_frame", gen) is not None:
                self._interrupt(gen)
            raise
        finally:
            self._end_exchange()

    def _begin_branch(self, gen: PQGen[Any], arguments: Mapping[str, Any]) -> PQGen[Any] | None:
        """Send BEGIN, if possible with the exchange `gen`; return the exchange that remains."""
        branch = self.deferred_begin
        if branch is None:
            raise self._unusable_error()
        first = FirstExchange(self.pgconn)
        descriptor = self.pgconn.socket
        statement = self._find_user_statement(gen, arguments)
        exchange = first.run(branch.take_begin_commands(self._exchange_started_at), statement)
        try:
            try:
                try:
                    run_blocking(exchange, descriptor, branch.begin_timeout)
                except ExchangeTimeout:
                    if first.has_begun:  # the limit is for BEGIN only
                        run_blocking(exchange, descriptor)
            except BeginUnconfirmed:
                pass
            except BaseException:  # has no effect if the statement has already ended
                self._interrupt(exchange)
                raise
            if not first.has_begun:
                run_on_loop(self.context.loop, branch.begin_on_new_session())
            elif statement is not None:
                return None
        finally:
            self._end_first_exchange(first, arguments)
        return gen if statement is None else statement.restart()

    def begin_blocking(self) -> None:
        """Send a deferred BEGIN, while the statements of other threads wait."""
        if self._waiting:  # a running exchange sends it, and may hold the lock for long
            return
        with self._begin_lock:
            super().begin_blocking()

    @contextmanager
    def transaction(
        self, savepoint_name: str | None = None, force_rollback: bool = False
    ) -> Iterator[Transaction]:
        """Run the block in a savepoint, which is rolled back if the block raises."""
        savepoint = _SyncSavepoint(self, savepoint_name, force_rollback)
        if self.is_in_pipeline:
            with self.pipeline(), savepoint, self.pipeline():
                yield savepoint
        else:
            with savepoint:
                yield savepoint

    def cursor(self, *args: Any, **options: Any) -> Any:
        """Create a cursor, unless the connection is no longer usable."""
        self._check_usable()
        cursor = super().cursor(*args, **options)
        if not self.has_begun:
            cursor_class: Any = type(cursor)
            cursor.__class__ = cursor_class_before_begin(cursor_class)
        return self._track_cursor(cursor)

    def __enter__(self) -> ManagedSyncConnection[Row]:
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> None:
        """Do nothing: the transaction continues after the block."""

    def cancel_safe(self, *, timeout: float = 30.0) -> None:
        """Cancel the running statement, waiting up to `timeout` seconds."""
        self._check_usable()
        super().cancel_safe(timeout=timeout)

    def _shut_down(self) -> None:
        with socket.socket(fileno=os.dup(self._socket_fd)) as stream:
            stream.shutdown(socket.SHUT_RDWR)

    def _on_move(self) -> None:
        if self._socket_fd >= 0:
            os.close(self._socket_fd)
            self._socket_fd = os.dup(self.pgconn.socket)

    def _on_unused(self) -> None:
        if self._socket_fd >= 0:
            os.close(self._socket_fd)
            self._socket_fd = -1

    def _interrupt(self, gen: PQGen[Any]) -> None:
        """Cancel an interrupted thread's statement, or abandon the connection if that fails."""
        timeout = self._begin_interrupt()
        if timeout is None:
            return
        try:
            self.cancel_safe(timeout=timeout)
            run_blocking(gen, self.pgconn.socket, timeout)
        except BaseException as error:
            self._end_interrupt(error, "a statement was interrupted and did not end in time")
            if not isinstance(error, Exception):
                raise


for _name, _method in REJECTIONS.items():
    setattr(ManagedSyncConnection, _name, _method)


class _SyncSavepoint(Transaction):
    """Savepoint that does not mask the user's exception if the connection is unusable."""

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc_val: BaseException | None,
        exc_tb: TracebackType | None,
    ) -> bool:
        if exc_val is not None and fail_savepoint_if_unusable(self):
            return False
        return super().__exit__(exc_type, exc_val, exc_tb)
