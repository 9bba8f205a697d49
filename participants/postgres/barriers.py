"""Make a saga step's work in PostgreSQL commit at most once, without two-phase commit.

The step commits a *barrier* row with its work, on its own connection, and a later attempt finds
that row. Before a compensation, the saga engine *closes* the barrier by inserting the row itself,
so that the step cannot run late. See `coordinator.barrier`.

Closing and purging use the participant's connections. If the step's transaction is still open,
closing waits for a second, and then fails and must be repeated. The server ends an idle transaction
at the step's deadline.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import (
    AbstractContextManager,
    ExitStack,
    asynccontextmanager,
    contextmanager,
    suppress,
)
from functools import partial
from typing import Any

import psycopg

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.errors import (
    ConfigurationError,
    ProtocolError,
    TransactionError,
    one_line,
)
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.runtime.log_setup import get_sqlstate
from syncpoint.coordinator.runtime.temporary_errors import is_temporary_in_postgresql, walk_causes
from syncpoint.coordinator.stores.postgresql.ddl import (
    ADMIN_FIX,
    INVALID_SCHEMA_NAME,
    describe_creation,
)

from ..local.adapters import adapt_async, adapt_blocking, is_instance
from ..local.connections import (
    DECLARE_GUARD,
    LocalConnection,
    Row,
    ended_inside_block_error,
    run_blocking,
)
from ..orm import is_from_package
from ..orm.interface import unwrap_proxy
from .connection.factory import ConnectionFactory
from .connection.psycopg_compat import can_reject_commit, rejecting_commit
from .diagnostics.read_only_session import open_read_only
from .managed.base import BaseManagedConnection
from .managed.external import check_idle
from .resource_manager import PostgresResourceManager
from .sql import barrier_table
from .sql.barrier_table import ENDED_INSIDE_BLOCK, TABLE, BarrierStatus, BarrierTable
from .sql.responses import (
    SETUP_SQLSTATES,
    UNDEFINED_OBJECT,
    DatabaseUnavailable,
    PostgresReply,
    abort_if_unavailable,
    is_configuration_error,
    is_replication_warning,
)
from .sql.statements import AWAIT_STANDBYS, UNCONFIRMED

CLOSE_TIMEOUT = 1.0
"""Seconds for which `close` waits for a running operation before it raises."""

CHECK_TIMEOUT = 20.0

UNDEFINED_TABLE = "42P01"


class PostgreSQLBarriers:
    """Implementation of the `BarrierStore` interface for one PostgreSQL participant."""

    def __init__(
        self,
        name: str,
        factory: ConnectionFactory,
        get_manager: Callable[[], PostgresResourceManager],
    ) -> None:
        self._name = name
        self._factory = factory
        self._get_manager = get_manager
        self._cached_table: tuple[PostgresResourceManager, BarrierTable] | None = None

    async def barrier(
        self, row: BarrierRow, *, timeout: float
    ) -> Callable[[Any], BarrierTransaction]:
        """Return a factory of barrier transactions on the step's own connection or session."""
        with abort_if_unavailable():
            table = await self._get_table()
        return partial(BarrierTransaction, self._name, table, row, time.monotonic() + timeout)

    async def close(self, row: BarrierRow) -> bytes | None:
        """Prevent an operation from starting; return its result if it has already run."""
        table = await self._get_table()
        reply = await self._execute(table.close_sql(row, int(CLOSE_TIMEOUT * 1000)))
        if reply.replication_unconfirmed:
            raise DatabaseUnavailable(f"the barrier of {self._name} is {UNCONFIRMED}")
        ((status, result),) = reply.rows
        match status:
            case BarrierStatus.INSERTED | BarrierStatus.CLOSED:
                return None
            case BarrierStatus.COMPLETED:
                return bytes.fromhex(result or "")
            case BarrierStatus.PURGED:
                raise purged_run_error(self._name, row)
        raise ProtocolError(f"{self._name} is a different database than when it was opened")

    def is_outage(self, error: BaseException) -> bool:
        """Return True if the error or one of its causes is a transient driver error."""
        return any(map(is_temporary_in_postgresql, walk_causes(error)))

    async def forget(self, before: RunId, limit: int) -> int:
        """Raise the horizon and delete up to `limit` older rows; return the number deleted."""
        if await self._find_table_name() is None:
            return 0
        table = await self._get_table()
        await self._execute(table.raise_horizon_sql(before))
        reply = await self._execute(table.delete_sql(before, limit))
        return int(reply.tag.removeprefix("DELETE "))

    async def _list_runs(self, after: RunId, before: RunId, limit: int) -> list[RunId]:
        if await self._find_table_name() is None:
            return []
        table = await self._get_table()
        reply = await self._execute(table.list_runs_sql(after, before, limit))
        return [RunId(_to_text(run)) for (run,) in reply.rows]

    async def _forget_between(self, after: RunId, before: RunId, batch_size: int) -> None:
        table = await self._get_table()
        await self._execute(table.add_range_sql(after, before))
        while (await self._execute(table.delete_sql(before, batch_size, after))).tag != "DELETE 0":
            pass

    async def check(self) -> Finding | None:
        """Report whether the barrier table exists; return None if the server cannot be queried."""
        try:
            async with asyncio.timeout(CHECK_TIMEOUT), open_read_only(self._factory) as reader:
                rows = await reader.fetch(barrier_table.FIND, dict[str, str])
        except psycopg.Error, DatabaseUnavailable, ConfigurationError, TimeoutError:
            return None
        if rows:
            return Finding("barriers", Level.OK, f"table {TABLE} exists, for saga steps")
        problem, _, fix = self._missing_table_message().partition(". Fix: ")
        return Finding("barriers", Level.MUST_CHANGE, f"{problem}, and saga steps need it", fix)

    async def create(self) -> bool:
        """Create the table; return False if it already exists."""
        if await self._find_table_name():
            return False
        try:
            await self._execute(barrier_table.CREATE)
        except DatabaseUnavailable:
            if await self._find_table_name():  # IF NOT EXISTS fails if it races with a CREATE
                return False
            raise
        return True

    async def _find_table_name(self) -> str | None:
        """Return the table's schema-qualified name, or None if it does not exist."""
        reply = await self._execute(barrier_table.FIND)
        return reply.rows[0][0] if reply.rows else None

    async def _get_table(self) -> BarrierTable:
        """Return the barrier table, cached while the participant is open.

        If the server has a clone it is not cached, because only the current incarnation
        distinguishes the two.
        """
        manager = self._get_manager()
        if self._cached_table and self._cached_table[0] is manager and not manager.clones:
            return self._cached_table[1]
        name = await self._find_table_name()
        if name is None:
            raise ConfigurationError(self._missing_table_message())
        incarnation = await manager.fetch_incarnation() if manager.clones else 0
        table = BarrierTable(
            name, manager.server_info.database, manager.server_info.system_identifier, incarnation
        )
        self._cached_table = manager, table
        return table

    def _missing_table_message(self) -> str:
        fix = describe_creation(f"barrier create {self._name}")
        return f"{self._name} has no table {TABLE}. Fix: {fix}"

    async def _execute(self, statement: str) -> PostgresReply:
        reply = await self._get_manager().completer.execute(statement.encode())
        if reply.succeeded:
            return reply
        if reply.sqlstate == UNDEFINED_TABLE:
            self._cached_table = None
            raise ConfigurationError(self._missing_table_message())
        if is_configuration_error(reply.sqlstate) or reply.sqlstate == INVALID_SCHEMA_NAME:
            raise ConfigurationError(f"{self._name}: {reply}. Fix: {ADMIN_FIX}")
        raise DatabaseUnavailable(f"barrier query on {self._name} failed: {reply}")


_canary_numbers = itertools.count()
"""A canary ends with its transaction, so it only has to be unique within this process."""


class BarrierTransaction:
    """Context manager that implements `Barrier`. `deadline` is in `time.monotonic` seconds.

    It runs on the step's own connection, with one message before the step's statements and one
    after them. A canary detects a commit inside the block, so that partial work is never recorded
    as the complete step.

    On psycopg those messages include BEGIN and COMMIT. Other libraries must send them themselves,
    at a round trip each. An empty result means None, so a step that returns None does not update
    its row.
    """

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
        self._connection = unwrap_proxy(connection)
        self._sends_commit = can_reject_commit(self._connection)
        self._guard = ""
        """The name of the cursor that makes the server reject a commit in the block, if needed."""
        self._canary = f"{next(_canary_numbers):016x}"
        self._result = b""

    def result(self, value: bytes) -> None:
        """Set the result that is stored with the step's effect."""
        self._result = value

    async def __aenter__(self) -> BarrierTransaction:
        self._context = self._transaction(adapt_async)
        await self._context.__aenter__()
        return self

    async def __aexit__(self, *details: Any) -> None:
        await self._context.__aexit__(*details)

    def __enter__(self) -> BarrierTransaction:
        self._context = self._transaction(adapt_blocking)
        run_blocking(self._context.__aenter__())
        return self

    def __exit__(self, *details: Any) -> None:
        run_blocking(self.__aexit__(*details))

    @asynccontextmanager
    async def _transaction(
        self, adapt: Callable[[Any, str], LocalConnection]
    ) -> AsyncIterator[None]:
        local = adapt(self._connection, f"the barrier of {self._participant}")
        self._check_available(local)
        already_done = None
        block = _guard_block(self._connection) if self._sends_commit else local.transaction()
        with ExitStack() as after_commit:
            async with block as raw:
                warnings = after_commit.enter_context(collect_replication_warnings(raw))
                with self._explain_setup_error():
                    is_admitted = await local.finds_row(self._enter_sql(local))
                if is_admitted:
                    with self._explain_early_end():
                        yield
                        await local.execute(self._finish_sql())
                else:
                    status = await local.fetch_row(self._table.status_sql(self._row))
                    already_done = self._parse_status(status)
                    await local.execute(self._as_last_message(AWAIT_STANDBYS))
        if warnings:  # the commit stopped waiting for the standbys, so fail like a lost connection
            raise psycopg.OperationalError(f"the barrier of {self._participant} is {UNCONFIRMED}")
        if already_done is not None:
            raise already_done

    def _check_available(self, local: LocalConnection) -> None:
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

    def _enter_sql(self, local: LocalConnection) -> str:
        remaining = self._deadline - time.monotonic()
        if remaining <= 0:
            raise TransactionError(f"the step's deadline passed before its barrier: {self._row}")
        limit_ms = max(int(remaining * 1000), 1)
        statements = self._table.enter_sql(self._row, self._canary, limit_ms)
        if self._sends_commit and self._connection.autocommit:  # otherwise psycopg begins
            statements = f"BEGIN; {statements}"
        if not local.rejects_commit and not is_from_package(self._connection, "sqlalchemy"):
            self._guard = f"syncpoint_{self._canary}"
            statements += f"; {DECLARE_GUARD.format(name=self._guard)}"
        return f"{statements}; {self._table.admit_sql(self._row, self._canary)}"

    def _finish_sql(self) -> str:
        return self._as_last_message(self._table.finish_sql(self._row, self._canary, self._result))

    def _as_last_message(self, statements: str) -> str:
        """Complete the last message, with the commit or so that the server accepts one."""
        if self._sends_commit:
            return f"{statements}; COMMIT"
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

    @contextmanager
    def _explain_setup_error(self) -> Iterator[None]:
        """Raise `ConfigurationError` if an operator must fix the cause of the block's error."""
        try:
            yield
        except Exception as error:
            if get_sqlstate(error) not in SETUP_SQLSTATES:
                raise
            raise ConfigurationError(
                f"the barrier of {self._participant} cannot use table {TABLE} on this connection: "
                f"{one_line(error)}. Fix: connect it to the database of {self._participant}, and "
                "have an administrator run what `syncpoint barrier create "
                f"{self._participant} --print` prints"
            ) from error

    @contextmanager
    def _explain_early_end(self) -> Iterator[None]:
        """Raise `TransactionError` if the block has ended its transaction, or asks to."""
        try:
            yield
        except psycopg.Rollback as error:
            raise TransactionError(
                f"psycopg.Rollback was raised in the barrier of {self._participant}: the step had "
                "no effect; raise your own exception to give the reason"
            ) from error
        except Exception as error:
            if get_sqlstate(error) != UNDEFINED_OBJECT or ENDED_INSIDE_BLOCK not in str(error):
                raise
            barrier = f"the barrier transaction of {self._participant}"
            raise ended_inside_block_error(barrier) from None


@asynccontextmanager
async def _guard_block(raw: Any) -> AsyncIterator[Any]:
    """Act like psycopg's `transaction()` for a block that begins and commits by itself."""
    try:
        with rejecting_commit(raw):
            yield raw
    except BaseException:
        with suppress(psycopg.Error):  # a lost connection must not hide the block's exception
            if isinstance(raw, psycopg.AsyncConnection):
                await raw.rollback()
            else:
                raw.rollback()
        raise


def purged_run_error(participant: str, row: BarrierRow) -> TransactionError:
    """Build the error for an operation of a run that is older than the horizon."""
    return TransactionError(
        f"{participant} accepts no more steps of saga run {row.run}: runs of that age have been "
        "purged. If it has just started, the clock of the process that started it is wrong"
    )


def _to_text(value: str | bytes | None) -> str:
    """Convert a column to text; psycopg returns bytes if the session has no encoding."""
    return value.decode() if isinstance(value, bytes) else value or ""


def collect_replication_warnings(raw: Any) -> AbstractContextManager[list[object]]:
    """Yield a list that, after the block, has the warnings about cancelled waits for standbys."""
    if is_instance(raw, "asyncpg", "Connection"):
        from .connection import asyncpg_driver

        return asyncpg_driver.collect_replication_warnings(raw)
    if is_instance(raw, "psycopg2.extensions", "connection"):
        from .connection import psycopg2_driver

        return psycopg2_driver.collect_replication_warnings(raw)
    return _collect_psycopg_warnings(raw)


@contextmanager
def _collect_psycopg_warnings(raw: Any) -> Iterator[list[object]]:
    warnings: list[object] = []

    def on_notice(notice: psycopg.errors.Diagnostic) -> None:
        if is_replication_warning(notice.sqlstate or "", notice.source_file or ""):
            warnings.append(notice)

    raw.add_notice_handler(on_notice)
    try:
        yield warnings
    finally:
        raw.remove_notice_handler(on_notice)
