"""Run the outbox's INSERT on a connection of Django, psycopg, psycopg2 or asyncpg.

The statement goes through the object's public methods, so its tracers, its tenant and its settings
for a pooler apply. Values are parameters, which keeps them out of traces and query logs.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus
from psycopg.rows import tuple_row

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.schema.interface import SchemaTarget
from syncpoint.coordinator.transaction.transaction import RunningTransaction

from ...orm.interface import get_django_alias, unwrap_proxy
from ..sql.parameters import bind_parameters
from .table import CommitSignal, Insert, OutboxTable

WRITE_BOTH = "write the rows and {words.verb} the {words.item}"
_RAW_CURSORS = (psycopg.RawCursor, psycopg.AsyncRawCursor)


class CallerConnection(ABC):
    """The argument `connection` of one call.

    On a synchronous object the methods block and do not suspend, as `run_blocking` requires.
    """

    is_async = False
    runs_in_greenlet = False
    """True for the synchronous object that SQLAlchemy gives to an async engine's listeners."""

    def __init__(self, given: Any, outbox: OutboxTable) -> None:
        self._given = given
        self._outbox = outbox

    async def find_participant(self, transaction: RunningTransaction) -> Any:
        """Return the participant in whose branch the object's next statement would run, or None."""
        for participant in transaction.engine.participants.configured:
            django = getattr(participant, "_django", None)
            if django is not None and django.has_driver_connection(self._given):
                return participant
        return find_branch_owner(transaction, self._given)

    async def before_joined_send(self) -> None:
        """Count the branch's next record as the object's write, if it has a commit of its own."""
        return

    def after_joined_send(self) -> None:
        """Note that the branch has stored that record."""
        return

    @abstractmethod
    async def require_transaction(self) -> None:
        """Raise `TransactionError` if a statement would commit on its own."""

    @abstractmethod
    async def fetch(self, query: str) -> Any:
        """Return the rows of a query, each as a sequence."""

    @abstractmethod
    async def execute(self, insert: Insert) -> int:
        """Run a statement, after `require_transaction`, and return its row count."""

    async def fetch_row(self, query: str) -> Sequence[Any]:
        """Return the only row of a query that only a process's first calls need."""
        row: Sequence[Any] = (await self.fetch(query))[0]
        return row

    def wake_reader(self, signal: CommitSignal) -> None:
        """Send the signal after the commit, or now if the object has no hook for that."""
        signal.wake_before_commit()

    def has_address(self, database: Any, address: SchemaTarget) -> bool:
        """Return True if the object is known to have connected to this participant's address."""
        return is_connected_to(self._given, address)

    def _autocommit_error(self, problem: str, fix: str) -> TransactionError:
        """`fix` may refer to the attributes of `Wording`, as `{words.item}`."""
        words = self._outbox.wording
        return TransactionError(
            f"{self._outbox.name}: connection {problem}, so the {words.item} would commit without "
            f"the rows that it describes. Fix: {fix.format(words=words)}"
        )

    def _vendor_error(self, vendor: str) -> ConfigurationError:
        return ConfigurationError(
            f"{self._outbox.name}: connection uses {vendor}, but the outbox needs PostgreSQL with "
            f"psycopg, psycopg2 or asyncpg. Fix: pass a connection to {self._outbox.database_name}"
        )


class DjangoCaller(CallerConnection):
    """`django.db.connection`, or an item of `django.db.connections`."""

    def __init__(self, given: Any, outbox: OutboxTable) -> None:
        super().__init__(given, outbox)
        if given.vendor != "postgresql":
            raise self._vendor_error(given.vendor)

    async def find_participant(self, transaction: RunningTransaction) -> Any:
        for participant in transaction.engine.participants.configured:
            if get_django_alias(participant) == self._given.alias:
                return participant
        return find_branch_owner(transaction, self._given.connection)

    async def require_transaction(self) -> None:
        connection = self._given
        if len(sys.modules["django.db"].connections.settings) > 1:
            self._require_alias_of_signal()
        if not connection.in_atomic_block and connection.get_autocommit():
            using = "" if connection.alias == "default" else f"using={connection.alias!r}"
            fix = (
                f"{WRITE_BOTH} inside `with transaction.atomic({using})`. "
                "For a signal receiver, put that block around the call of save()"
            )
            raise self._autocommit_error("is outside atomic()", fix)

    def _require_alias_of_signal(self) -> None:
        from .django_signals import find_signal_alias

        alias = self._given.alias
        if (using := find_signal_alias()) not in (None, alias):
            words = self._outbox.wording
            raise TransactionError(
                f"{self._outbox.name}: connection has the alias {alias!r}, but the signal is for a "
                f"row in {using!r}, so the {words.item} would not share that row's commit or "
                f"rollback. Fix: pass connections[using], and {words.other_database_fix} that "
                "database; or use a global transaction for both databases"
            )

    async def fetch_row(self, query: str) -> Sequence[Any]:
        connection = self._given
        connection.validate_no_broken_transaction()
        with connection.cursor() as wrapper, connection.wrap_database_errors:
            wrapper.cursor.execute(query)  # or `assertNumQueries` would depend on the tests' order
            row: Sequence[Any] = wrapper.cursor.fetchone()
            return row

    async def fetch(self, query: str) -> Any:
        with self._given.cursor() as cursor:
            cursor.execute(query)
            return cursor.fetchall()

    async def execute(self, insert: Insert) -> int:
        connection = self._given
        try:
            with connection.cursor() as cursor:
                cursor.execute(*bind_binary(insert, connection.Database))
                return int(cursor.rowcount)
        except TransactionError:  # Syncpoint has refused the statement, or aborts the transaction
            raise
        except Exception:
            # As after a failed save(), a block that catches this must not run `on_commit` hooks.
            if connection.in_atomic_block:
                connection.set_rollback(True)
            raise

    def wake_reader(self, signal: CommitSignal) -> None:
        from ...orm.django.testing import is_in_test_case

        connection = self._given
        if not (connection.in_atomic_block and connection.commit_on_exit):
            super().wake_reader(signal)  # a manual commit neither runs callbacks nor discards them
        elif not is_in_test_case(connection):  # it never commits, and may count its callbacks
            connection.on_commit(signal.wake)

    def has_address(self, database: Any, address: SchemaTarget) -> bool:
        from ...orm.django.testing import has_test_database

        connection = self._given
        alias = get_django_alias(database)
        if alias is None and has_test_database(connection.settings_dict):
            return True  # the test runner does not change the URL of such a participant
        return alias == connection.alias or is_connected_to(connection.connection, address)


class _LibpqCaller(CallerConnection):
    _fix: str

    async def require_transaction(self) -> None:
        connection = self._given
        if not connection.autocommit:
            return
        if connection.info.transaction_status == TransactionStatus.ACTIVE:
            await self._wait_for_results()
        if connection.info.transaction_status == TransactionStatus.IDLE:
            raise self._autocommit_error("is in autocommit mode", self._fix)

    async def _wait_for_results(self) -> None:
        """Wait for earlier statements, during which libpq does not report the transaction."""
        with self._given.cursor() as cursor:
            cursor.execute("SELECT")


class Psycopg2Caller(_LibpqCaller):
    """A connection of psycopg2."""

    _fix = "set connection.autocommit = False, and commit after the rows and the {words.item}"

    async def fetch(self, query: str) -> Any:
        from psycopg2 import extensions

        with self._given.cursor(cursor_factory=extensions.cursor) as cursor:
            cursor.execute(query)
            return cursor.fetchall()

    async def execute(self, insert: Insert) -> int:
        import psycopg2

        with self._given.cursor() as cursor:
            cursor.execute(*bind_binary(insert, psycopg2))
            return int(cursor.rowcount)


class PsycopgCaller(_LibpqCaller):
    """A `psycopg.Connection`."""

    _fix = f"{WRITE_BOTH} inside `with connection.transaction()`"

    async def _wait_for_results(self) -> None:
        if not self._given.pgconn.pipeline_status:
            return await super()._wait_for_results()
        with self._given.pipeline():  # a nested block synchronizes the pipeline
            return None

    async def fetch(self, query: str) -> Any:
        with self._given.cursor(row_factory=tuple_row) as cursor:
            cursor.execute(query)
            return cursor.fetchall()

    async def execute(self, insert: Insert) -> int:
        with self._given.cursor() as cursor:
            cursor.execute(*bind_binary(insert, psycopg, isinstance(cursor, _RAW_CURSORS)))
            return int(cursor.rowcount)


class AsyncPsycopgCaller(_LibpqCaller):
    """A `psycopg.AsyncConnection`."""

    is_async = True
    _fix = f"{WRITE_BOTH} inside `async with connection.transaction()`"

    async def _wait_for_results(self) -> None:
        if self._given.pgconn.pipeline_status:
            async with self._given.pipeline():  # a nested block synchronizes the pipeline
                return
        await self._given.execute("SELECT")

    async def fetch(self, query: str) -> Any:
        async with self._given.cursor(row_factory=tuple_row) as cursor:
            await cursor.execute(query)
            return await cursor.fetchall()

    async def execute(self, insert: Insert) -> int:
        async with self._given.cursor() as cursor:
            await cursor.execute(*bind_binary(insert, psycopg, isinstance(cursor, _RAW_CURSORS)))
            return int(cursor.rowcount)


class AsyncpgCaller(CallerConnection):
    """A connection of asyncpg, also one that was acquired from a pool."""

    is_async = True

    async def require_transaction(self) -> None:
        if not self._given.is_in_transaction():
            fix = f"{WRITE_BOTH} inside `async with connection.transaction()`"
            raise self._autocommit_error("is outside a transaction", fix)

    async def fetch(self, query: str) -> Any:
        return await self._given.fetch(query)

    async def execute(self, insert: Insert) -> int:
        statement, values = bind_hexadecimal(insert)
        status = await self._given.execute(statement, *values)
        return int(status.rpartition(" ")[2])


def is_connected_to(connection: Any, address: SchemaTarget) -> bool:
    """Return True if a driver's connection is known to have this host, port and database name."""
    try:
        if info := getattr(connection, "info", None):
            host, port, database = info.host, info.port, info.dbname
        else:  # asyncpg has no public attributes for them
            (host, port), database = connection._addr, connection._params.database
    except AttributeError, ValueError:
        return False
    return (f"{host}:{port}", database) == (address.server, address.database)


def find_branch_owner(transaction: RunningTransaction, connection: Any) -> Any:
    """Return the participant whose branch runs on a driver's connection, or None."""
    if (raw := unwrap_proxy(connection)) is not None:
        for each in transaction.engine.participants.values():
            drivers = getattr(each, "_outbox_drivers", None)
            if drivers is not None and drivers.runs_on(transaction, raw):
                return each
    return None


def bind_binary(
    insert: Insert, driver: Any, is_numbered: bool = False
) -> tuple[str, tuple[Any, ...]]:
    """Bind with the driver's `Binary`, to which no application's adapter for `bytes` applies."""
    statement, values = bind_parameters(*insert, "${}" if is_numbered else "%s")
    return statement, tuple(map(driver.Binary, values))


def bind_hexadecimal(insert: Insert) -> tuple[str, tuple[str, ...]]:
    """Bind for asyncpg, whose public methods would apply an application's codec for `bytea`."""
    statement, values = bind_parameters(*insert, "decode(${}::varchar, 'hex')")
    return statement, tuple(map(bytes.hex, values))
