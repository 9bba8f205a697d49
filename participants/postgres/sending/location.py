"""Store rows only in an outbox table that a relay or a worker reads.

Each INSERT has a condition on the identifiers of its table, which costs no round trip and notices a
change of the search path. If it stores no row, the identifiers are read again, because a restart, a
failover or a restore changes them.

The table that is read is the one that a participant's own connections find. Such a connection is
not needed for the participant's own address, if that database has only one such table.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextvars import Context
from datetime import UTC, datetime, timedelta
from typing import Any, Protocol

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.runtime.loop_thread import LoopThread
from syncpoint.coordinator.schema.interface import SchemaTarget

from ..sql.row_changes import CATALOG_QUERY
from .table import Insert, OutboxTable

_Execute = Callable[[str, Sequence[Any]], Any]

_EPOCH = datetime.fromtimestamp(0, UTC)

# A physical copy has the system identifier of its original, but another start time.
_SERVER = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
# A database has the table OIDs of its template. Reading its own OID would need a subquery.
_DATABASE = "hashtextextended(current_database(), '0')"


class TableIdentity(msgspec.Struct, frozen=True):
    """An outbox table in one run of a server. `name` is only for messages."""

    server: int
    database: int
    table: int
    is_only_table: bool
    name: str


class InsertTarget(Protocol):
    """A connection of the application, which may lead to any database."""

    is_async: bool

    async def execute(self, insert: Insert) -> int:
        """Run a statement. Return its row count, which is negative in a pipeline."""

    async def fetch_row(self, query: str) -> Sequence[Any]:
        """Return a query's only row."""

    def has_address(self, database: object, address: SchemaTarget) -> bool:
        """Return True if the connection is known to use this participant's address."""


class OutboxLocation:
    """The identifiers of one outbox's tables, as far as this process has verified them."""

    def __init__(self, outbox: OutboxTable) -> None:
        self._outbox = outbox
        self._oid = f"'{outbox.table}'::regclass::oid"
        is_only_table = f"""NOT EXISTS (
    SELECT FROM pg_catalog.pg_class WHERE relname = '{outbox.table}' AND oid <> {self._oid})"""
        self._query = f"""
SELECT {_SERVER} AS server, {_DATABASE} AS database, {self._oid}::bigint AS table,
       {is_only_table} AS is_only_table,
       (SELECT concat_ws('.', current_database(), relnamespace::regnamespace, relname)
          FROM pg_catalog.pg_class WHERE oid = {self._oid}) AS name"""
        self._conditions: dict[str, str] = {}
        """By participant, the condition that holds only on a connection to its table."""
        self._clause = ""
        self._branch_clause = f" WHERE {is_only_table}"
        """Ends the INSERT of a global transaction, whose database has already been verified."""
        self._fetching: dict[str, asyncio.Task[list[dict[str, Any]]]] = {}
        self._thread_lock = threading.Lock()

    async def insert(self, target: InsertTarget, insert: Insert) -> None:
        """Run an INSERT. Raises `ConfigurationError` if the connection finds another table."""
        statement, values = insert
        clause = self._clause
        count = await target.execute((statement + clause, values)) if clause else 0
        while count <= 0:
            # Applications often have codecs for `bigint`, `text` and `json`.
            query = f"{CATALOG_QUERY}SELECT to_json(found)::varchar FROM ({self._query}) AS found"
            (text,) = await target.fetch_row(query)
            found = msgspec.json.decode(text, type=TableIdentity)
            condition = self._build_condition(found)
            if condition in clause:
                if count < 0:
                    return
                raise self._discarded_error(found)
            owner = await self._find_owner(target, found)
            conditions = self._conditions = {**self._conditions, owner.name: condition}
            clause = self._clause = f" WHERE {' OR '.join(conditions.values())}"
            count = await target.execute((statement + clause, values))

    async def insert_in_branch(self, execute: _Execute, insert: Insert, blocking: bool) -> None:
        """Like `insert`, with a method of a branch's executor. If `blocking`, it never suspends.

        The outbox must have a single database.
        """
        statement, values = insert
        clause = self._branch_clause
        while not await _count_rows(execute, statement + clause, values, blocking):
            (database,) = self._outbox.list_databases()
            own = self._identify_blocking(database) if blocking else await self._identify(database)
            failed, clause = clause, f" WHERE {self._oid} = '{own.table:d}'"
            self._branch_clause = clause
            if clause == failed:
                raise self._search_path_error(f"another {self._outbox.table}", own)

    def _build_condition(self, table: TableIdentity) -> str:
        # Quoted constants need no casts, which halves the server's work for this condition.
        started = _EPOCH + timedelta(microseconds=table.server)
        return (
            f"{self._oid} = '{table.table:d}' AND {_DATABASE} = '{table.database:d}' "
            f"AND pg_postmaster_start_time() = '{started.isoformat()}'"
        )

    async def _find_owner(self, target: InsertTarget, found: TableIdentity) -> Any:
        """Return the participant whose table the connection has found, or raise."""
        outbox = self._outbox
        databases = outbox.list_databases()
        for database in databases:
            if found.is_only_table and target.has_address(database, outbox.find_address(database)):
                return database
        errors: list[Exception] = []
        for database in databases:
            try:
                if target.is_async:
                    own = await self._identify(database)
                else:
                    own = self._identify_blocking(database)
            except Exception as error:  # the table may belong to another participant
                errors.append(error)
                continue
            if (found.server, found.database) != (own.server, own.database):
                errors.append(self._database_error(found, own, database.name))
            elif found.table != own.table:
                errors.insert(0, self._search_path_error(found.name, own))
            else:
                return database
        raise errors[0]

    async def _identify(self, database: Any) -> TableIdentity:
        """Return the table of a participant's own connections.

        Concurrent calls share one connection, and resume in their order, which their rows keep.
        """
        loop = asyncio.get_running_loop()
        task = self._fetching.get(database.name)
        if task is None or task.done() or task.get_loop() is not loop:
            # An engine's listeners may choose a tenant by the caller's context variables.
            fetching = self._outbox.fetch_from(database, self._query)
            task = self._fetching[database.name] = loop.create_task(fetching, context=Context())
        (row,) = await asyncio.shield(task)
        return TableIdentity(**row)

    def _identify_blocking(self, database: Any) -> TableIdentity:
        with self._thread_lock:  # a burst of first calls must not exhaust the server's connections
            thread = LoopThread("syncpoint-outbox")
            try:
                return thread.run(self._identify(database))
            finally:
                thread.stop()

    def _database_error(
        self, found: TableIdentity, own: TableIdentity, participant: str
    ) -> ConfigurationError:
        outbox = self._outbox
        server = "" if found.server == own.server else " on another server"
        return ConfigurationError(
            f"{outbox.name}: connection leads to {found.name}{server}, but the outbox is "
            f"{own.name} of the participant {participant}, so {outbox.wording.unread}. Fix: pass a "
            f"connection to the database of {outbox.database_name}, or "
            f"{outbox.wording.other_database_fix} the connection's database"
        )

    def _search_path_error(self, found: str, own: TableIdentity) -> ConfigurationError:
        return ConfigurationError(
            f"{self._outbox.name}: the transaction's search_path leads to {found}, but the outbox "
            f"is {own.name}, so {self._outbox.wording.unread}. Fix: share that table, by "
            "dropping the other once it is empty and keeping the outbox's schema on every "
            "search_path; or give the tenant participants of its own, with its search_path in "
            "their URL"
        )

    def _discarded_error(self, table: TableIdentity) -> TransactionError:
        return TransactionError(
            f"{self._outbox.name}: the INSERT into {table.name} stored no row. Fix: remove the "
            "trigger or rule that discards it, and do not change search_path during "
            f"{self._outbox.wording.call}"
        )


async def _count_rows(
    execute: _Execute, statement: str, values: Sequence[Any], blocking: bool
) -> int:
    """Run a statement on a branch, whose executor returns a count or a cursor of psycopg."""
    result = execute(statement, values) if blocking else await execute(statement, values)
    if isinstance(result, int):
        return result
    if result.rowcount < 0:  # a nested block synchronizes the pipeline
        if blocking:
            with result.connection.pipeline():
                pass
        else:
            async with result.connection.pipeline():
                pass
    return int(result.rowcount)
