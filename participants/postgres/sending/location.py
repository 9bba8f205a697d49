"""Store records only in the outbox table that the participant's relay reads.

Each INSERT has a condition on the identifiers of its table, which costs no round trip and notices a
change of the search path. If it stores no row, the identifiers are read again, because a restart, a
failover or a restore changes them.

The relay's table is the one that the participant's own connections find. Such a connection is not
needed for the participant's own address, if that database has only one outbox table.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Sequence
from contextvars import Context
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.coordinator.runtime.loop_thread import LoopThread
from syncpoint.coordinator.schema.interface import SchemaTarget

from ...kafka.outbox.table import TABLE

if TYPE_CHECKING:
    from ...kafka.outbox.outbox import Outbox

Insert = tuple[str, Sequence[Any]]
_Execute = Callable[[str, Sequence[Any]], Any]

_EPOCH = datetime.fromtimestamp(0, UTC)

# A physical copy has the system identifier of its original, but another start time.
_SERVER = "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint"
# A database has the table OIDs of its template. Reading its own OID would need a subquery.
_DATABASE = "hashtextextended(current_database(), '0')"
_TABLE = f"'{TABLE}'::regclass::oid"
_IS_ONLY_TABLE = f"""NOT EXISTS (
    SELECT FROM pg_catalog.pg_class WHERE relname = '{TABLE}' AND oid <> {_TABLE})"""

_IDENTIFY = f"""
SELECT {_SERVER} AS server, {_DATABASE} AS database, {_TABLE}::bigint AS table,
       {_IS_ONLY_TABLE} AS is_only_table,
       (SELECT concat_ws('.', current_database(), relnamespace::regnamespace, relname)
          FROM pg_catalog.pg_class WHERE oid = {_TABLE}) AS name"""
# Applications often have codecs for `bigint`, `text` and `json`.
_IDENTIFY_AS_JSON = f"SELECT to_json(found)::varchar FROM ({_IDENTIFY}) AS found"


class TableIdentity(msgspec.Struct, frozen=True):
    """An outbox table in one run of a server. `name` is only for messages."""

    server: int
    database: int
    table: int
    is_only_table: bool
    name: str

    @property
    def clause(self) -> str:
        """The WHERE clause that holds only on a connection that leads to this table."""
        # Quoted constants need no casts, which halves the server's work for this clause.
        started = _EPOCH + timedelta(microseconds=self.server)
        return (
            f" WHERE {_TABLE} = '{self.table:d}' AND {_DATABASE} = '{self.database:d}' "
            f"AND pg_postmaster_start_time() = '{started.isoformat()}'"
        )


class InsertTarget(Protocol):
    """A connection of the application, which may lead to any database."""

    is_async: bool

    async def execute(self, insert: Insert) -> int:
        """Run a statement. Return its row count, which is negative in a pipeline."""

    async def fetch_row(self, query: str) -> Sequence[Any]:
        """Return a query's only row."""

    def has_address(self, address: SchemaTarget) -> bool:
        """Return True if the connection is known to have been made to this address."""


class OutboxLocation:
    """The identifiers of one participant's table, as far as this process has verified them."""

    def __init__(self, outbox: Outbox) -> None:
        self._outbox = outbox
        self._clause = ""
        self._branch_clause = f" WHERE {_IS_ONLY_TABLE}"
        """Ends the INSERT of a global transaction, whose database has already been verified."""
        self._fetching: asyncio.Task[list[dict[str, Any]]] | None = None
        self._thread_lock = threading.Lock()

    async def insert(self, target: InsertTarget, insert: Insert) -> None:
        """Run an INSERT. Raises `ConfigurationError` if the connection finds another table."""
        statement, values = insert
        clause = self._clause
        count = await target.execute((statement + clause, values)) if clause else 0
        while count <= 0:
            (text,) = await target.fetch_row(_IDENTIFY_AS_JSON)
            found = msgspec.json.decode(text, type=TableIdentity)
            if found.clause == clause:
                if count < 0:
                    return
                raise self._discarded_error(found)
            await self._verify(target, found)
            clause = self._clause = found.clause
            count = await target.execute((statement + clause, values))

    async def insert_in_branch(self, execute: _Execute, insert: Insert, blocking: bool) -> None:
        """Like `insert`, with a method of a branch's executor. If `blocking`, it never suspends."""
        statement, values = insert
        clause = self._branch_clause
        while not await _count_rows(execute, statement + clause, values, blocking):
            own = self._identify_blocking() if blocking else await self._identify()
            failed, clause = clause, f" WHERE {_TABLE} = '{own.table:d}'"
            self._branch_clause = clause
            if clause == failed:
                raise self._search_path_error(f"another {TABLE}", own)

    async def _verify(self, target: InsertTarget, found: TableIdentity) -> None:
        outbox = self._outbox
        if found.is_only_table and target.has_address(outbox.resolve_schema().target):
            return
        own = await self._identify() if target.is_async else self._identify_blocking()
        if (found.server, found.database) != (own.server, own.database):
            server = "" if found.server == own.server else " on another server"
            raise ConfigurationError(
                f"{outbox.name}: connection leads to {found.name}{server}, but the outbox is "
                f"{own.name} of the participant {outbox.database_name}, so no relay would publish "
                f"the record. Fix: pass a connection to the database of {outbox.database_name}, or "
                "send with a Kafka participant whose outbox is in the connection's database"
            )
        if found.table != own.table:
            raise self._search_path_error(found.name, own)

    async def _identify(self) -> TableIdentity:
        """Return the table of the participant's own connections.

        Concurrent calls share one connection, and resume in their order, which their records keep.
        """
        loop = asyncio.get_running_loop()
        task = self._fetching
        if task is None or task.done() or task.get_loop() is not loop:
            # An engine's listeners may choose a tenant by the caller's context variables.
            fetching = self._outbox.fetch_for_monitoring(_IDENTIFY)
            task = self._fetching = loop.create_task(fetching, context=Context())
        (row,) = await asyncio.shield(task)
        return TableIdentity(**row)

    def _identify_blocking(self) -> TableIdentity:
        with self._thread_lock:  # a burst of first calls must not exhaust the server's connections
            thread = LoopThread("syncpoint-outbox")
            try:
                return thread.run(self._identify())
            finally:
                thread.stop()

    def _search_path_error(self, found: str, own: TableIdentity) -> ConfigurationError:
        return ConfigurationError(
            f"{self._outbox.name}: the transaction's search_path leads to {found}, but the outbox "
            f"is {own.name}, so no relay would publish the record. Fix: share that table, by "
            "dropping the other once it is empty and keeping the outbox's schema on every "
            "search_path; or give the tenant participants of its own, with its search_path in "
            "their URL"
        )

    def _discarded_error(self, table: TableIdentity) -> TransactionError:
        return TransactionError(
            f"{self._outbox.name}: the INSERT into {table.name} stored no row. Fix: remove the "
            "trigger or rule that discards it, and do not change search_path during send()"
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
