"""The local transaction in which a saga step runs behind its barrier.

It runs on the step's own connection, with one message before the step's statements and one after
them, and uses that library's methods to begin and commit. A marker detects a commit inside the
block, so that partial work is never recorded as the complete step.

BEGIN and COMMIT cost a round trip each. An empty result means None, so a step that returns None
does not update its row.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import AsyncIterator, Iterator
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

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.errors import ConfigurationError, TransactionError, one_line
from syncpoint.coordinator.runtime.log_setup import get_sqlstate

from ..local.adapters import adapt_async, adapt_blocking, is_sqlalchemy_object
from ..local.base import (
    DECLARE_GUARD,
    AsyncLocalConnection,
    LocalConnection,
    Row,
    ended_inside_block_error,
)
from .barrier_table import ENDED_INSIDE_BLOCK, TABLE, BarrierStatus, BarrierTable
from .driver_reports import collect_replication_warnings
from .managed.base import BaseManagedConnection
from .managed.external import check_idle
from .sql.replication import AWAIT_STANDBYS, UNCONFIRMED

_SETUP_SQLSTATES = ("42P01", "42501")
"""undefined_table and insufficient_privilege, which an operator must fix."""
_UNDEFINED_OBJECT = "42704"

_marker_numbers = itertools.count()
"""A marker ends with its transaction, so it only has to be unique within this process."""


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
        self._guard = ""
        """The name of the cursor that makes the server reject a commit in the block, if needed."""
        self._marker = f"{next(_marker_numbers):016x}"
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
        local = adapt_async(self._connection, f"the barrier of {self._participant}")
        self._check_available(local)
        already_done = None
        with ExitStack() as after_commit:
            async with local.transaction() as raw:
                warnings = after_commit.enter_context(collect_replication_warnings(raw))
                try:
                    is_admitted = await local.finds_row(self._enter_sql(local))
                except Exception as error:
                    self._check_setup_error(error)
                    raise
                if is_admitted:
                    try:
                        yield
                        await local.execute(self._finish_sql())
                    except Exception as error:
                        self._check_block_error(error)
                        raise
                else:
                    status = await local.fetch_row(self._table.status_sql(self._row))
                    already_done = self._parse_status(status)
                    await local.execute(self._with_guard_closed(AWAIT_STANDBYS))
        self._check_commit(warnings, already_done)

    @contextmanager
    def _transaction_blocking(self) -> Iterator[None]:
        local = adapt_blocking(self._connection, f"the barrier of {self._participant}")
        self._check_available(local)
        already_done = None
        with ExitStack() as after_commit, local.transaction() as raw:
            warnings = after_commit.enter_context(collect_replication_warnings(raw))
            try:
                is_admitted = local.finds_row(self._enter_sql(local))
            except Exception as error:
                self._check_setup_error(error)
                raise
            if is_admitted:
                try:
                    yield
                    local.execute(self._finish_sql())
                except Exception as error:
                    self._check_block_error(error)
                    raise
            else:
                status = local.fetch_row(self._table.status_sql(self._row))
                already_done = self._parse_status(status)
                local.execute(self._with_guard_closed(AWAIT_STANDBYS))
        self._check_commit(warnings, already_done)

    def _check_commit(
        self, warnings: list[object], already_done: OperationAlreadyFinished | None
    ) -> None:
        """Raise unless this transaction ran the operation and its standbys have confirmed that."""
        if warnings:  # the commit stopped waiting for them, so fail like a lost connection
            raise psycopg.OperationalError(f"the barrier of {self._participant} is {UNCONFIRMED}")
        if already_done is not None:
            raise already_done

    def _check_available(self, local: LocalConnection | AsyncLocalConnection) -> None:
        connection = self._connection
        if isinstance(connection, BaseManagedConnection):
            raise ConfigurationError(
                f"this connection belongs to a global transaction, and the barrier of "
                f"{self._participant} is a local one: give it a connection of the step's own, or "
                "make the step transactional"
            )
        if isinstance(connection, psycopg.Connection | psycopg.AsyncConnection):
            check_idle(self._participant, connection)
        elif not local.is_idle:
            raise ConfigurationError(
                f"the {type(connection).__name__} has an open transaction, and a barrier begins "
                "one: hand it over before its first statement"
            )

    # Statements and their results.

    def _enter_sql(self, local: LocalConnection | AsyncLocalConnection) -> str:
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise TransactionError(f"the step's deadline passed before its barrier: {self._row}")
        limit_ms = max(int(remaining * 1000), 1)
        statements = self._table.enter_sql(self._row, self._marker, limit_ms)
        if not local.rejects_commit and not is_sqlalchemy_object(self._connection):
            self._guard = f"syncpoint_{self._marker}"
            statements += f"; {DECLARE_GUARD.format(name=self._guard)}"
        return f"{statements}; {self._table.admit_sql(self._row, self._marker)}"

    def _finish_sql(self) -> str:
        return self._with_guard_closed(
            self._table.finish_sql(self._row, self._marker, self._result)
        )

    def _with_guard_closed(self, statements: str) -> str:
        """Complete the last message, so that the server accepts the commit that follows."""
        return f"{statements}; CLOSE {self._guard}" if self._guard else statements

    def _parse_status(self, row: Row) -> OperationAlreadyFinished:
        """Return the exception to raise once an existing row is known to be replicated."""
        status, result = row or (None, None)
        match _to_text(status):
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

    def _check_setup_error(self, error: Exception) -> None:
        """Raise `ConfigurationError` if an operator must fix the cause of `error`."""
        if get_sqlstate(error) in _SETUP_SQLSTATES:
            raise ConfigurationError(
                f"the barrier of {self._participant} cannot use table {TABLE} on this connection: "
                f"{one_line(error)}. Fix: connect it to the database of {self._participant}, and "
                "have an administrator run what `syncpoint barrier create "
                f"{self._participant} --print` prints"
            ) from error

    def _check_block_error(self, error: Exception) -> None:
        """Raise `TransactionError` if the block has ended its transaction, or asks to."""
        if isinstance(error, psycopg.Rollback):
            raise TransactionError(
                f"psycopg.Rollback was raised in the barrier of {self._participant}: the step had "
                "no effect; raise your own exception to give the reason"
            ) from error
        if get_sqlstate(error) == _UNDEFINED_OBJECT and ENDED_INSIDE_BLOCK in str(error):
            barrier = f"the barrier transaction of {self._participant}"
            raise ended_inside_block_error(barrier) from None


def purged_run_error(participant: str, row: BarrierRow) -> TransactionError:
    """Build the error for an operation of a run that is older than the horizon."""
    return TransactionError(
        f"{participant} accepts no more steps of saga run {row.run}: runs of that age have been "
        "purged. If it has just started, the clock of the process that started it is wrong"
    )


def _to_text(value: str | bytes | None) -> str:
    """Convert a column to text; psycopg returns bytes if the session has no encoding."""
    return value.decode() if isinstance(value, bytes) else value or ""
