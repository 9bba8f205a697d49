"""Read and delete rows of the saga outbox for operators; see `SagaOutboxInspector`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import closing
from typing import Any

import msgspec

from syncpoint.coordinator.saga_outbox_inspection import WaitingSagaRow
from syncpoint.coordinator.stores.postgresql.quoting import ascii_text, int_array_literal

from ..connection.factory import ConnectionFactory, connect_checked
from ..resource_manager import PostgresResourceManager
from ..sql.responses import DatabaseUnavailable, PostgresReply
from ..sql.saga_outbox_table import TABLE

STATEMENT_TIMEOUT_MS = 3_000
"""A wait for the table's lock would outlast a closed connection."""

_MISSING_PRIVILEGES = f"""
SELECT array_to_string(ARRAY(
    SELECT privilege FROM unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
    WHERE NOT has_table_privilege(found::oid, privilege)), ' ')
FROM to_regclass('{TABLE}') AS found WHERE found IS NOT NULL"""
_ROWS = f"""
SELECT id, saga, kind, name, target_service AS service, start_ms,
       (extract(epoch FROM created_at) * 1000)::bigint AS created_ms,
       coalesce(problem, '') AS problem, retry_at = 'infinity' AS is_final
FROM {TABLE}"""
_IS_DUE = "start_ms <= extract(epoch FROM now()) * 1000"


class PostgresSagaOutboxInspector:
    """Uses the connections of an open participant, or else one of its own for each request."""

    def __init__(
        self, name: str, factory: ConnectionFactory, manager: PostgresResourceManager | None
    ) -> None:
        self._name = name
        self._factory = factory
        self._manager = manager

    async def list_missing_privileges(self) -> Sequence[str] | None:
        rows = (await self._execute(_MISSING_PRIVILEGES)).rows
        return (rows[0][0] or "").split() if rows else None

    async def read_first(
        self, cluster: str, limit: int, *, due_only: bool
    ) -> Sequence[WaitingSagaRow]:
        rows = f"{_ROWS} WHERE cluster = {ascii_text(cluster)}"
        due = f"AND {_IS_DUE}" if due_only else ""
        first = f"ORDER BY retry_at, id LIMIT {limit}"
        return await self._fetch_rows(
            f"({rows} AND retry_at > '-infinity' {first}) UNION ALL "
            f"({rows} AND retry_at = '-infinity' {due} {first})"
        )

    async def read_sagas(
        self, cluster: str, sagas: Collection[str], limit: int
    ) -> Sequence[WaitingSagaRow]:
        ids = ", ".join(ascii_text(saga) for saga in sagas if "\0" not in saga) or "NULL"
        return await self._fetch_rows(
            f"{_ROWS} WHERE cluster = {ascii_text(cluster)} AND saga IN ({ids}) "
            f"ORDER BY problem IS NULL, id LIMIT {limit}"
        )

    async def find_other_cluster(self, cluster: str, seconds: float) -> str | None:
        name = ascii_text(cluster)
        rows = await self._fetch(
            f"SELECT cluster FROM {TABLE} WHERE (cluster < {name} OR cluster > {name}) AND "
            f"problem IS NULL AND created_at < now() - make_interval(secs => {seconds:f}) LIMIT 1"
        )
        return rows[0]["cluster"] if rows else None

    async def delete(self, saga: str, ids: Collection[int]) -> int:
        reply = await self._execute(
            f"DELETE FROM {TABLE} "
            f"WHERE saga = {ascii_text(saga)} AND id = ANY({int_array_literal(ids)})"
        )
        return int(reply.tag.removeprefix("DELETE "))

    async def _fetch_rows(self, query: str) -> list[WaitingSagaRow]:
        return [WaitingSagaRow(self._name, **row) for row in await self._fetch(query)]

    async def _fetch(self, query: str) -> list[dict[str, Any]]:
        # Hexadecimal digits do not depend on the session's client encoding.
        reply = await self._execute(
            "SELECT encode(convert_to(coalesce(json_agg(found), '[]')::text, 'UTF8'), 'hex') "
            f"FROM ({query}) AS found"
        )
        return msgspec.json.decode(bytes.fromhex(reply.rows[0][0] or ""), type=list[dict[str, Any]])

    async def _execute(self, sql: str) -> PostgresReply:
        statement = f"SET LOCAL statement_timeout = {STATEMENT_TIMEOUT_MS}; {sql}".encode()
        if self._manager is not None:
            reply = await self._manager.completer.execute(statement)
        else:
            with closing(await connect_checked(self._name, self._factory)) as connection:
                reply = await connection.execute(statement)
        if not reply.succeeded:
            raise DatabaseUnavailable(str(reply))
        return reply
