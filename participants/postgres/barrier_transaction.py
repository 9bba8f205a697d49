"""The local transaction in which a saga step runs behind its barrier.

It runs on the step's own connection and uses that library's methods to begin and commit. A marker
detects a commit inside the block, so that partial work is never recorded as the complete step.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from types import TracebackType
from typing import Any

import psycopg
from psycopg import AsyncConnection, Connection
from psycopg.rows import tuple_row

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line

from .barrier_table import TABLE, BarrierStatus, BarrierTable
from .managed.base import BaseManagedConnection
from .managed.external import check_idle, is_sqlalchemy_object
from .twophase.replication import AWAIT_STANDBYS, UNCONFIRMED
from .twophase.responses import is_replication_warning

_SETUP_SQLSTATES = ("42P01", "42501")
"""undefined_table and insufficient_privilege, which an operator must fix."""


class BarrierTransaction:
    """Context manager that implements `Barrier`. `deadline` is in `time.monotonic` seconds."""

    def __init__(
        self,
        participant: str,
        table: BarrierTable,
        row: BarrierRow,
        deadline: float,
        connection: Any,
    ) -> None:
        self._participant = participant
        self._table = table
        self._row = row
        self._deadline = deadline
        self._connection = connection
        self._marker = secrets.token_hex(8)
        self._result = b""
        self._context: AbstractAsyncContextManager[None] | None = None
        self._sync_context: AbstractContextManager[None] | None = None

    def result(self, value: bytes) -> None:
        """Set the result that is stored with the step's effect."""
        self._result = value

    async def __aenter__(self) -> BarrierTransaction:
        self._context = self._transaction()
        await self._context.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._context is not None
        await self._context.__aexit__(kind, error, traceback)

    def __enter__(self) -> BarrierTransaction:
        self._sync_context = self._transaction_blocking()
        self._sync_context.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._sync_context is not None
        self._sync_context.__exit__(kind, error, traceback)

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[None]:
        with ExitStack() as after_commit:
            async with self._begin() as driver:
                after_commit.enter_context(self._require_replication(driver))
                async with driver.cursor(row_factory=tuple_row) as cursor:
                    with self._translate_errors():
                        await cursor.execute(self._enter_sql(), prepare=False)
                    while cursor.nextset():
                        pass
                    already_done = self._parse_status(await cursor.fetchone())
                    if already_done is not None:
                        await cursor.execute(AWAIT_STANDBYS, prepare=False)
                if already_done is None:
                    with self._reject_rollback():
                        yield
                    async with driver.cursor() as cursor:
                        await cursor.execute(self._store_result_sql(), prepare=False)
                        self._check_not_interrupted(cursor.rowcount)
        if already_done is not None:
            raise already_done

    @contextmanager
    def _transaction_blocking(self) -> Iterator[None]:
        with ExitStack() as after_commit, self._begin_blocking() as driver:
            after_commit.enter_context(self._require_replication(driver))
            with driver.cursor(row_factory=tuple_row) as cursor:
                with self._translate_errors():
                    cursor.execute(self._enter_sql(), prepare=False)
                while cursor.nextset():
                    pass
                already_done = self._parse_status(cursor.fetchone())
                if already_done is not None:
                    cursor.execute(AWAIT_STANDBYS, prepare=False)
            if already_done is None:
                with self._reject_rollback():
                    yield
                with driver.cursor() as cursor:
                    cursor.execute(self._store_result_sql(), prepare=False)
                    self._check_not_interrupted(cursor.rowcount)
        if already_done is not None:
            raise already_done

    @contextmanager
    def _require_replication(self, driver: psycopg.BaseConnection[Any]) -> Iterator[None]:
        """Fail like a lost connection if a commit in the block stops waiting for its standbys."""
        cancelled = False

        def on_notice(notice: psycopg.errors.Diagnostic) -> None:
            nonlocal cancelled
            cancelled |= is_replication_warning(notice.sqlstate or "", notice.source_file or "")

        driver.add_notice_handler(on_notice)
        try:
            yield
        finally:
            driver.remove_notice_handler(on_notice)
        if cancelled:
            raise psycopg.OperationalError(f"the barrier of {self._participant} is {UNCONFIRMED}")

    # Beginning the transaction with the connection's own library.

    @asynccontextmanager
    async def _begin(self) -> AsyncIterator[AsyncConnection[Any]]:
        connection = self._connection
        if is_sqlalchemy_object(connection):
            from .orm.barrier import begin_barrier

            async with begin_barrier(connection) as driver:
                yield driver
            return
        if not isinstance(connection, AsyncConnection):
            raise self._wrong_type_error("`async with` needs an asynchronous connection")
        self._check_available(connection)
        async with connection.transaction():
            yield connection

    @contextmanager
    def _begin_blocking(self) -> Iterator[Connection[Any]]:
        connection = self._connection
        if is_sqlalchemy_object(connection):
            from .orm.barrier import begin_barrier_blocking

            with begin_barrier_blocking(connection) as driver:
                yield driver
            return
        if not isinstance(connection, Connection):
            raise self._wrong_type_error("`with` needs a synchronous connection")
        self._check_available(connection)
        with connection.transaction():
            yield connection

    def _wrong_type_error(self, requirement: str) -> ConfigurationError:
        type_name = f"{type(self._connection).__module__}.{type(self._connection).__qualname__}"
        return ConfigurationError(
            f"the barrier of {self._participant} was given a {type_name}: {requirement} "
            "from psycopg, or a "
            "SQLAlchemy connection or session that uses psycopg"
        )

    def _check_available(self, connection: AsyncConnection[Any] | Connection[Any]) -> None:
        if isinstance(connection, BaseManagedConnection):
            raise ConfigurationError(
                f"this connection belongs to a global transaction, and the barrier of "
                f"{self._participant} is a local one: give it a connection of the step's own, or "
                "make the step transactional"
            )
        check_idle(self._participant, connection)

    # Statements and their results.

    def _enter_sql(self) -> bytes:
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise TransactionError(f"the step's deadline passed before its barrier: {self._row}")
        limit_ms = max(int(remaining * 1000), 1)
        return self._table.enter_sql(self._row, self._marker, limit_ms).encode()

    def _store_result_sql(self) -> bytes:
        return self._table.store_result_sql(self._row, self._marker, self._result).encode()

    def _parse_status(self, row: Sequence[Any] | None) -> OperationAlreadyFinished | None:
        """Return the exception to raise once an existing row is known to be replicated."""
        status, result = row or (None, None)
        match _to_text(status):
            case BarrierStatus.INSERTED:
                return None
            case BarrierStatus.COMPLETED:
                return OperationAlreadyFinished(bytes.fromhex(_to_text(result)))
            case BarrierStatus.CLOSED:
                return OperationAlreadyFinished(None)
            case BarrierStatus.PURGED:
                raise purged_run_error(self._participant, self._row)
        raise ConfigurationError(
            f"the barrier's connection leads to a different database than {self._participant}, so "
            "recovery would not find the step: connect it to that database"
        )

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            if error.sqlstate not in _SETUP_SQLSTATES:
                raise
            raise ConfigurationError(
                f"the barrier of {self._participant} cannot use table {TABLE} on this connection: "
                f"{one_line(error)}. Fix: connect it to the database of {self._participant}, and "
                "have an administrator run what `syncpoint barrier create "
                f"{self._participant} --print` prints"
            ) from error

    @contextmanager
    def _reject_rollback(self) -> Iterator[None]:
        """Turn `psycopg.Rollback` into an error, or the step would be recorded as complete."""
        try:
            yield
        except psycopg.Rollback as error:
            raise TransactionError(
                f"psycopg.Rollback was raised in the barrier of {self._participant}: the step had "
                "no effect; raise your own exception to give the reason"
            ) from error

    def _check_not_interrupted(self, rows: int) -> None:
        if rows != 1:
            raise TransactionError(
                f"the barrier transaction of {self._participant} was ended inside its block: "
                "earlier work is not undone, and the rest is rolled back. Leave the block to "
                "commit"
            )


def purged_run_error(participant: str, row: BarrierRow) -> TransactionError:
    """Build the error for an operation of a run that is older than the horizon."""
    return TransactionError(
        f"{participant} accepts no more steps of saga run {row.run}: runs of that age have been "
        "purged. If it has just started, the clock of the process that started it is wrong"
    )


def _to_text(value: str | bytes | None) -> str:
    """Convert a column to text; psycopg returns bytes if the session has no encoding."""
    return value.decode() if isinstance(value, bytes) else value or ""
