"""Run a consumer's statements in the database of an outbox."""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from typing import Any

from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError, TransactionAborted, one_line
from syncpoint.coordinator.runtime.log_setup import get_sqlstate
from syncpoint.coordinator.stores.postgresql.planner import SET_INDEX_SCAN
from syncpoint.coordinator.transaction.transaction import RunningTransaction, as_running

from ..outbox.consumer_tables import TABLES, describe_fix
from ..outbox.outbox import Outbox, fetch_rows
from .failures import ClientFailed
from .positions import PositionChanged

_INSUFFICIENT_PRIVILEGE = "42501"
_IN_FAILED_TRANSACTION = "25P02"
_UNDEFINED_TABLE = "42P01"
_LOCK_NOT_AVAILABLE = "55P03"
_QUERY_CANCELED = "57014"

_SET_UP = (
    "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL lock_timeout = '200ms'; "
    + SET_INDEX_SCAN
)
_LOCATE = """
SELECT relnamespace::regnamespace::text, current_setting('role')
  FROM pg_class WHERE oid = 'syncpoint_position'::regclass"""
_RETURN_TO_TABLES = "SELECT set_config('search_path', %s, true), set_config('role', %s, true)"
_SWITCH_ROLE = """
SELECT set_config('syncpoint.handler_role', current_setting('role'), true),
       set_config('role', %s, true)"""
_RESTORE_ROLE = "SELECT set_config('role', current_setting('syncpoint.handler_role'), true)"
_READ_SIZE = "SELECT pg_relation_size('syncpoint_position')"


class ConsumerDatabase:
    """Access to the tables of positions and dead letters. Call `query` before the first `write`."""

    def __init__(self, coordinator: Coordinator, outbox: Outbox) -> None:
        self._coordinator = coordinator
        self._outbox = outbox
        self.payloads = coordinator._payloads
        self._schema = ""
        self._role = ""
        self._padding = ""
        """Changes the text of a write, and so replaces its cached plan, as the positions grow.

        A planner setting in the handler's transaction would cost a statement for each record.
        """
        self.switches_role = False
        """True if `write` leaves the handler's role, which costs two more statements."""

    @property
    def location(self) -> tuple[str, str]:
        """The tables' quoted schema, and the role that uses them. Both are empty before `query`."""
        return self._schema, self._role

    async def try_fetch_outside_transaction(self, request: str) -> Sequence[Sequence[Any]] | None:
        """Run a request on any idle connection. Return its rows as text, or None if it fails."""
        return await self._outbox.database._try_fetch_outside_transaction(request)

    async def query(self, statement: str, *values: object) -> list[Any]:
        """Run a statement in a transaction of its own, without waiting long for a row."""
        async with self._begin() as connection:
            return await fetch_rows(connection, statement, values)

    async def query_each(
        self, statement: str, values: Sequence[Sequence[object]]
    ) -> list[list[Any]]:
        """Like `query` for each set of values, but in one transaction and one pipeline."""
        if len(values) <= 1:
            return [await self.query(statement, *each) for each in values]
        from psycopg.rows import tuple_row

        from ..outbox.string_loaders import register_string_loaders  # needs psycopg

        async with (
            self._begin() as connection,
            connection.cursor(row_factory=tuple_row, binary=True) as cursor,
        ):
            register_string_loaders(cursor)
            await cursor.executemany(statement, values, returning=True)
            results = [await cursor.fetchall()]
            while cursor.nextset():
                results.append(await cursor.fetchall())
            return results

    @asynccontextmanager
    async def _begin(self) -> AsyncIterator[Any]:
        async with self._coordinator.transaction(propagation="requires_new") as transaction:
            as_running(transaction).mark_internal()
            connection = await self._outbox.connect()
            with self._translate_errors():
                await connection.execute(_SET_UP, prepare=False)
                if self._schema:  # a handler's SET can outlast its transaction
                    await fetch_rows(connection, _RETURN_TO_TABLES, (self._schema, self._role))
                    ((size,),) = await fetch_rows(connection, _READ_SIZE, ())
                    self._padding = " " * size.bit_length()
                else:
                    ((self._schema, self._role),) = await fetch_rows(connection, _LOCATE, ())
                yield connection

    async def write(
        self,
        transaction: RunningTransaction,
        statement: str,
        *values: object,
        is_last: bool = False,
    ) -> int:
        """Run a statement after `finish_work`, and return the number of rows that it changed.

        `{schema}` in the statement is the tables' schema. In a synchronous transaction, this blocks
        instead of suspending. `is_last` saves an exchange if a one-phase commit follows directly.
        """
        statement = statement.format(schema=_escape_percent(self._schema)) + self._padding
        with self._translate_errors():
            if self.switches_role:
                await self._execute(transaction, _SWITCH_ROLE, [self._role])
                count = await self._execute(transaction, statement, values)
                await self._execute(transaction, _RESTORE_ROLE, [])  # for deferred triggers
                return count
            try:
                return await self._execute(transaction, statement, values, is_last=is_last)
            except Exception as error:
                if get_sqlstate(error) != _INSUFFICIENT_PRIVILEGE:
                    raise
                self.switches_role = True
                reason = "the handler's role may not write the position, so retries switch roles"
                raise TransactionAborted(reason, retryable=True) from None

    def hash_identity(self) -> str:
        """Return a digest that a failover keeps, but that differs in a copy from a dump."""
        engine = self._coordinator._require_engine()
        database = self._outbox.database
        if database.name not in engine.participants:
            raise ClientFailed(engine.participants.left_out[database.name].reason)
        return hashlib.sha256(getattr(database, "identity", "").encode()).hexdigest()[:12]

    def has_other_branch(self, transaction: RunningTransaction) -> bool:
        """Return True if some of the transaction's rows may become visible after these."""
        name = self._outbox.database.name
        branches = transaction.driver.core.branches
        return transaction.calls.has_called or any(each.participant != name for each in branches)

    async def _execute(
        self,
        transaction: RunningTransaction,
        statement: str,
        values: Sequence[Any],
        *,
        is_last: bool = False,
    ) -> int:
        executor = None
        try:
            if transaction.blocking:
                executor = self._outbox._blocking_executor()
            else:
                executor = await self._outbox.database._outbox_drivers.executor()
            execute = executor.execute_last if is_last else executor.execute
            result = execute(statement, values)
            if not transaction.blocking:
                result = await result
        except Exception as error:
            if get_sqlstate(error) == _IN_FAILED_TRANSACTION:
                raise self._explain_swallowed_error(executor) from None
            raise
        return result if isinstance(result, int) else int(result.rowcount)

    def _explain_swallowed_error(self, executor: object) -> TransactionAborted:
        """Return the abort that the commit would have raised. Only psycopg keeps the failure."""
        failure, retryable = getattr(executor, "last_failure", ("", False))
        reason = (
            f"a statement on {self._outbox.database.name} failed and the error was swallowed "
            f"(SQLSTATE {_IN_FAILED_TRANSACTION})"
        )
        return TransactionAborted(reason + (failure and f": {failure}"), retryable=retryable)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:
            state = get_sqlstate(error)
            if state in (_LOCK_NOT_AVAILABLE, _QUERY_CANCELED):
                raise PositionChanged("an unfinished transaction has locked its row") from None
            if state in (_UNDEFINED_TABLE, _INSUFFICIENT_PRIVILEGE):
                raise ConfigurationError(
                    f"a consumer needs {' and '.join(TABLES)} in {self._outbox.database.name}: "
                    f"{one_line(str(error).splitlines()[0])}. "
                    f"Fix: {describe_fix(self._outbox.name)}"
                ) from error
            raise


def _escape_percent(identifier: str) -> str:
    """Spell a quoted identifier without `%`, which only some drivers take for a placeholder."""
    if "%" not in identifier:
        return identifier
    return "U&" + identifier.replace("\\", r"\\").replace("%", r"\0025")


async def finish_work(transaction: RunningTransaction) -> None:
    """Run the `before_commit` callbacks now, because one may still roll back to a savepoint."""
    if transaction.abort_cause is None:
        if transaction.blocking:
            transaction.hooks.run_before_commit_blocking()
        else:
            await transaction.hooks.run_before_commit()
    if transaction.abort_cause is not None:
        raise transaction.abort_cause
