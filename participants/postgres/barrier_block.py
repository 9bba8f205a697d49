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

from syncpoint.coordinator.barrier import BarrierRow, OperationOver
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.participants.postgres.barrier_table import TABLE, Place, Standing
from syncpoint.participants.postgres.guest import comes_from_sqlalchemy, refuse_unless_at_rest
from syncpoint.participants.postgres.leased import Leased
from syncpoint.participants.postgres.replication import AWAIT_STANDBYS, UNCONFIRMED
from syncpoint.participants.postgres.replies import is_replication_warning

_MENDED_BY_PEOPLE = ("42P01", "42501")
"""undefined_table and insufficient_privilege, which an operator must fix."""


class Block:
    """Context manager that implements `Barrier`. `deadline` is in `time.monotonic` seconds."""

    def __init__(
        self, participant: str, table: Place, row: BarrierRow, deadline: float, connection: Any
    ) -> None:
        self._participant = participant
        self._place = table
        self._row = row
        self._deadline = deadline
        self._connection = connection
        self._marker = secrets.token_hex(8)
        self._result = b""
        self._inside: AbstractAsyncContextManager[None] | None = None
        self._inside_blocking: AbstractContextManager[None] | None = None

    def result(self, value: bytes) -> None:
        """Set the result that is stored with the step's effect."""
        self._result = value

    async def __aenter__(self) -> Block:
        self._inside = self._transaction()
        await self._inside.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._inside is not None
        await self._inside.__aexit__(kind, error, traceback)

    def __enter__(self) -> Block:
        self._inside_blocking = self._transaction_blocking()
        self._inside_blocking.__enter__()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        assert self._inside_blocking is not None
        self._inside_blocking.__exit__(kind, error, traceback)

    @asynccontextmanager
    async def _transaction(self) -> AsyncIterator[None]:
        with ExitStack() as after_commit:
            async with self._begun() as driver:
                after_commit.enter_context(self._require_replication(driver))
                async with driver.cursor(row_factory=tuple_row) as cursor:
                    with self._explained():
                        await cursor.execute(self._enter(), prepare=False)
                    while cursor.nextset():
                        pass
                    already_done = self._read(await cursor.fetchone())
                    if already_done is not None:
                        await cursor.execute(AWAIT_STANDBYS, prepare=False)
                if already_done is None:
                    with self._no_silent_end():
                        yield
                    async with driver.cursor() as cursor:
                        await cursor.execute(self._keep(), prepare=False)
                        self._refuse_unless_whole(cursor.rowcount)
        if already_done is not None:
            raise already_done

    @contextmanager
    def _transaction_blocking(self) -> Iterator[None]:
        with ExitStack() as after_commit, self._begun_blocking() as driver:
            after_commit.enter_context(self._require_replication(driver))
            with driver.cursor(row_factory=tuple_row) as cursor:
                with self._explained():
                    cursor.execute(self._enter(), prepare=False)
                while cursor.nextset():
                    pass
                already_done = self._read(cursor.fetchone())
                if already_done is not None:
                    cursor.execute(AWAIT_STANDBYS, prepare=False)
            if already_done is None:
                with self._no_silent_end():
                    yield
                with driver.cursor() as cursor:
                    cursor.execute(self._keep(), prepare=False)
                    self._refuse_unless_whole(cursor.rowcount)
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
    async def _begun(self) -> AsyncIterator[AsyncConnection[Any]]:
        connection = self._connection
        if comes_from_sqlalchemy(connection):
            from syncpoint.participants.postgres.barrier_sessions import begun

            async with begun(connection) as driver:
                yield driver
            return
        if not isinstance(connection, AsyncConnection):
            raise self._unfit("`async with` needs an asynchronous connection")
        self._refuse_unless_free(connection)
        async with connection.transaction():
            yield connection

    @contextmanager
    def _begun_blocking(self) -> Iterator[Connection[Any]]:
        connection = self._connection
        if comes_from_sqlalchemy(connection):
            from syncpoint.participants.postgres.barrier_sessions import begun_blocking

            with begun_blocking(connection) as driver:
                yield driver
            return
        if not isinstance(connection, Connection):
            raise self._unfit("`with` needs a synchronous connection")
        self._refuse_unless_free(connection)
        with connection.transaction():
            yield connection

    def _unfit(self, requirement: str) -> ConfigurationError:
        type_name = f"{type(self._connection).__module__}.{type(self._connection).__qualname__}"
        return ConfigurationError(
            f"the barrier of {self._participant} was given a {type_name}: {requirement} "
            "from psycopg, or a "
            "SQLAlchemy connection or session that uses psycopg"
        )

    def _refuse_unless_free(self, connection: AsyncConnection[Any] | Connection[Any]) -> None:
        if isinstance(connection, Leased):
            raise ConfigurationError(
                f"this connection belongs to a global transaction, and the barrier of "
                f"{self._participant} is a local one: give it a connection of the step's own, or "
                "make the step transactional"
            )
        refuse_unless_at_rest(self._participant, connection)

    # Statements and their results.

    def _enter(self) -> bytes:
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise TransactionError(f"the step's deadline passed before its barrier: {self._row}")
        limit_ms = max(int(remaining * 1000), 1)
        return self._place.enter(self._row, self._marker, limit_ms).encode()

    def _keep(self) -> bytes:
        return self._place.keep(self._row, self._marker, self._result).encode()

    def _read(self, row: Sequence[Any] | None) -> OperationOver | None:
        """Return the exception to raise once an existing row is known to be replicated."""
        status, result = row or (None, None)
        match _text(status):
            case Standing.OURS:
                return None
            case Standing.HAPPENED:
                return OperationOver(bytes.fromhex(_text(result)))
            case Standing.CLOSED:
                return OperationOver(None)
            case Standing.FORGOTTEN:
                raise forgotten(self._participant, self._row)
        raise ConfigurationError(
            f"the barrier's connection leads to a different database than {self._participant}, so "
            "recovery would not find the step: connect it to that database"
        )

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except psycopg.Error as error:
            if error.sqlstate not in _MENDED_BY_PEOPLE:
                raise
            raise ConfigurationError(
                f"the barrier of {self._participant} cannot use table {TABLE} on this connection: "
                f"{one_line(error)}. Fix: connect it to the database of {self._participant}, and "
                "have an administrator run what `syncpoint barrier create "
                f"{self._participant} --print` prints"
            ) from error

    @contextmanager
    def _no_silent_end(self) -> Iterator[None]:
        """Turn `psycopg.Rollback` into an error, or the step would be recorded as complete."""
        try:
            yield
        except psycopg.Rollback as error:
            raise TransactionError(
                f"psycopg.Rollback was raised in the barrier of {self._participant}: the step had "
                "no effect; raise your own exception to give the reason"
            ) from error

    def _refuse_unless_whole(self, rows: int) -> None:
        if rows != 1:
            raise TransactionError(
                f"the barrier transaction of {self._participant} was ended inside its block: "
                "earlier work is not undone, and the rest is rolled back. Leave the block to "
                "commit"
            )


def forgotten(participant: str, row: BarrierRow) -> TransactionError:
    """Build the error for an operation of a run that is older than the horizon."""
    return TransactionError(
        f"{participant} accepts no more steps of saga run {row.run}: runs of that age have been "
        "purged. If it has just started, the clock of the process that started it is wrong"
    )


def _text(value: str | bytes | None) -> str:
    """Convert a column to text; psycopg returns bytes if the session has no encoding."""
    return value.decode() if isinstance(value, bytes) else value or ""
