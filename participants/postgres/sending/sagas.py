"""Store the rows of the saga outbox on the caller's connection; see `coordinator.saga_outbox`."""

from __future__ import annotations

import logging
from collections.abc import Coroutine, Sequence
from math import inf
from time import monotonic
from typing import Any

from syncpoint.coordinator.engine.wakeups import QUIET_SECONDS
from syncpoint.coordinator.errors import ConfigurationError, one_line
from syncpoint.coordinator.model import TransactionId
from syncpoint.coordinator.participant import Participant
from syncpoint.coordinator.runtime.log_setup import emit, get_sqlstate
from syncpoint.coordinator.saga_outbox import SagaOutboxProvider, SagaOutboxRow
from syncpoint.coordinator.schema.interface import SchemaTarget
from syncpoint.coordinator.schema.postgresql import PostgresSchema
from syncpoint.coordinator.stores.postgresql.ddl import ADMIN_FIX, describe_creation
from syncpoint.coordinator.transaction.context import active_transaction

from ...local.connections import run_blocking
from ..sql.saga_outbox_table import TABLE, build_insert
from .connections import CallerConnection
from .location import OutboxLocation
from .table import Wording
from .writer import ConnectionWriter

logger = logging.getLogger("syncpoint.postgres")

_UNDEFINED_TABLE = "42P01"
_INSUFFICIENT_PRIVILEGE = "42501"


class PostgresSagaSender:
    """The `SagaOutboxSender` and `OutboxTable` of a coordinator's PostgreSQL participants."""

    name = "saga outbox"
    table = TABLE
    wording = Wording(
        item="saga or event",
        verb="store",
        participle="stored",
        call="enqueue() or send()",
        unread="no worker would read the saga or event",
        other_database_fix="give the coordinator a PostgreSQL participant for",
    )

    def __init__(self, participants: Sequence[object]) -> None:
        self._databases: list[Any] = [
            each for each in participants if isinstance(each, SagaOutboxProvider)
        ]
        self.database_name = " or ".join(each.name for each in self._databases)
        self._writer = ConnectionWriter(self, OutboxLocation(self))
        self._stored_at = -inf

    def adapt(self, connection: object) -> CallerConnection:
        """See `SagaOutboxSender.adapt`."""
        return self._writer.adapt(connection)

    async def check(self, caller: CallerConnection) -> TransactionId | None:
        """See `SagaOutboxSender.check`."""
        transaction = active_transaction()
        if transaction is not None and await self._writer.has_joined(caller):
            return transaction.id_in_logs
        await self._writer.require_own_transaction(caller)
        return None

    async def store(self, caller: CallerConnection, row: SagaOutboxRow) -> None:
        """See `SagaOutboxSender.store`."""
        now = monotonic()
        is_first = now >= self._stored_at + QUIET_SECONDS
        self._stored_at = now
        await self._writer.insert(caller, [build_insert(row, notifies=is_first)])

    def run_blocking[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """See `SagaOutboxSender.run_blocking`."""
        return run_blocking(coroutine)

    # The methods of `OutboxTable`.

    def list_databases(self) -> Sequence[Participant]:
        return self._databases

    def find_address(self, database: Participant) -> SchemaTarget:
        return self._resolve_schema(database).target

    async def fetch_from(self, database: Participant, query: str) -> list[dict[str, Any]]:
        open_reader = self._resolve_schema(database).open_reader
        assert open_reader is not None  # only a log's schema has none
        try:
            async with open_reader(False) as reader:
                return await reader.fetch(query, dict[str, Any])
        except Exception as error:
            if explained := self.explain_error(error, f"the database of {database.name}"):
                raise explained from error
            raise

    def _resolve_schema(self, database: Any) -> PostgresSchema:
        schema: PostgresSchema = database._build_schema()
        if schema.update_address is not None:
            schema.update_address()
        return schema

    def explain_error(self, error: BaseException, database: str) -> ConfigurationError | None:
        state = get_sqlstate(error)
        if state == _UNDEFINED_TABLE:
            return ConfigurationError(
                f"{self.name}: there is no table {TABLE} in {database}. Fix: "
                f"{describe_creation('schema --apply')}. If it exists, keep its "
                "schema on the transaction's search_path"
            )
        if state == _INSUFFICIENT_PRIVILEGE:
            return ConfigurationError(
                f"{self.name}: {one_line(error)} in {database}. Fix: {ADMIN_FIX}"
            )
        return None

    def log_loss(self, reason: str) -> None:
        emit(
            logger,
            logging.ERROR,
            "saga-not-committed",
            "a saga or event was discarded without commit() or rollback(), because its session or "
            "connection was {reason}. Fix: call commit() after enqueue() or send()",
            reason=reason,
        )
