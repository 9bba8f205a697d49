"""Poll the outbox with one read-only request, which costs much less than an empty round.

The probe only tells a relay whether to start a round. It runs on any idle connection of the
database, whose session may differ from a round's. It therefore names the table that a round has
found, with its schema, and is not used if row security or a view could hide rows. It expires
regularly, so a wrong answer delays the active relay's rows by at most `LIFETIME_SECONDS`.
"""

from __future__ import annotations

import asyncio
import math
from typing import Any, NamedTuple

from syncpoint.coordinator.stores.postgresql.planner import SET_ORDERED_SCAN
from syncpoint.coordinator.stores.postgresql.quoting import (
    escape_identifier,
    escape_literal,
    quote_identifier,
)

from ..outbox.outbox import TABLE, Outbox, fetch_rows
from .intents import IS_LEASED, intent_participant
from .outbox_floor import MIN_ID, SOURCE, OutboxFloor

LIFETIME_SECONDS = 10.0

# The two encodings have no conversion from Unicode, which the probe's escapes need.
_LOCATE_TABLE = f"""
SELECT convert_to(nspname, 'UTF8'), pg_class.oid::bigint,
       coalesce(pg_get_serial_sequence('{TABLE}', 'id')::regclass::oid::bigint, 0)
  FROM pg_catalog.pg_class JOIN pg_catalog.pg_namespace ON pg_namespace.oid = relnamespace
 WHERE pg_class.oid = '{TABLE}'::regclass AND relkind IN ('r', 'p') AND NOT relrowsecurity
   AND getdatabaseencoding() NOT IN ('SQL_ASCII', 'MULE_INTERNAL')
"""

# A serializable read could abort the application's transactions, and a wait for a migration's lock
# would occupy a connection that commits need. An abandoned intent makes it return no row.
_MEASURE = """
SET TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY;
SET LOCAL lock_timeout = '100ms';
{set_ordered_scan}
SELECT count(*), coalesce(sum(size), 0), coalesce(min(id), 0)
  FROM (SELECT id, coalesce(octet_length(key), 0) + coalesce(octet_length(value), 0) AS size
          FROM {table} WHERE participant = {participant} AND id >= '{floor:d}'
         ORDER BY id LIMIT {rows:d}) AS first
HAVING NOT EXISTS (
    SELECT FROM {table} WHERE participant = {intent} AND id = 0 AND ({is_leased}) IS NOT TRUE
) AND {is_valid}"""


class ProbeTarget(NamedTuple):
    """The table that a round has found, and the floor. The texts are SQL.

    Attributes:
        current_oid: An expression that differs from `oid` if the table has been replaced.
        is_valid: The condition under which the floor holds.
    """

    table: str
    oid: int
    current_oid: str
    floor: int
    is_valid: str


class PendingRows(NamedTuple):
    """The first unpublished rows: their count, bytes of keys and values, and lowest id."""

    rows: int
    size: int
    first_id: int


class OutboxProbe:
    """Measures the unpublished rows of an outbox without a transaction or the relay lock."""

    def __init__(self, outbox: Outbox, floor: OutboxFloor) -> None:
        self._outbox = outbox
        self._floor = floor
        self._location: tuple[bytes, int, int] | None = None
        """The table's schema, its oid and its sequence's oid."""
        self._expires_at = -math.inf

    async def renew_if_expired(self, connection: Any) -> None:
        """Look up the table that a round reads on this connection."""
        now = asyncio.get_running_loop().time()
        if now >= self._expires_at:
            locations = await fetch_rows(connection, _LOCATE_TABLE, {})
            self._location = locations[0] if locations else None
            self._expires_at = now + LIFETIME_SECONDS

    async def measure(self, rows_max: int, renewal_delay: float = 0.0) -> PendingRows | None:
        """Measure up to `rows_max` rows from the floor on. Return None if only a round can tell."""
        location = self._get_location(renewal_delay)
        if location is None:
            return None
        query = self._build_query(*location, rows_max)
        result = await self._outbox.database._try_fetch_outside_transaction(query)
        if result is None:
            self._location = None  # so that a lasting error does not fill the server's log
        return PendingRows(*map(int, result[0])) if result else None

    def get_target(self) -> ProbeTarget | None:
        """Return where a request outside a round may search, or None if a round is due."""
        location = self._get_location()
        return None if location is None else self._build_target(*location)

    def _get_location(self, renewal_delay: float = 0.0) -> tuple[bytes, int, int] | None:
        now = asyncio.get_running_loop().time() - renewal_delay
        is_expired = now >= self._expires_at or self._floor.is_search_due(now)
        return None if is_expired else self._location

    def _build_target(self, schema: bytes, table_oid: int, sequence_oid: int) -> ProbeTarget:
        floor, source = self._floor.current
        actual_source = SOURCE.format(table=table_oid, sequence=sequence_oid)
        is_valid = "true" if floor == MIN_ID else f"({actual_source} = {escape_literal(source)})"
        table = f"{escape_identifier(schema.decode())}.{TABLE}"
        name = escape_literal(f"{quote_identifier(schema.decode())}.{TABLE}")
        return ProbeTarget(table, table_oid, f"{name}::regclass::oid::bigint", floor, is_valid)

    def _build_query(self, schema: bytes, table_oid: int, sequence_oid: int, rows_max: int) -> str:
        return _MEASURE.format(
            **self._build_target(schema, table_oid, sequence_oid)._asdict(),
            participant=escape_literal(self._outbox.name),
            intent=escape_literal(intent_participant(self._outbox.name)),
            set_ordered_scan=SET_ORDERED_SCAN,
            is_leased=IS_LEASED,
            rows=rows_max,
        )
