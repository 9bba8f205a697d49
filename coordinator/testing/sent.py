"""`sent_records`: read the Kafka records that a test has sent, without a broker.

They are read from the outbox table, so the database decides which ones a rollback has discarded.
aiokafka and psycopg are optional, so the functions import them when they are called.
"""

from __future__ import annotations

import base64
import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ..coordinator import Coordinator
from ..errors import ConfigurationError
from ..stores.postgresql.quoting import hex_bytea
from ..transaction.context import active_transaction

if TYPE_CHECKING:
    from syncpoint.participants.kafka.outbox import Outbox

# JSON as lines of base64, which every driver can read, whatever its encoding and field size limit.
_SELECT = """\
SELECT unnest(string_to_array(
           encode(convert_to(json_agg(entry ORDER BY id)::text, 'UTF8'), 'base64'), chr(10)))
  FROM (SELECT id, topic, partition, timestamp_ms, header_keys,
               encode(key, 'hex') AS key, encode(value, 'hex') AS value,
               ARRAY(SELECT encode(unnest(header_values), 'hex')) AS header_values
          FROM syncpoint_outbox
         WHERE convert_to(participant, 'UTF8') = {participant} AND {condition}
       ) AS entry"""

# A visible row whose writer is in progress belongs to this transaction or one of its savepoints.
# xmin lacks the epoch, so its full id is derived from its distance to the transaction's own id.
_OWN_XID = "pg_current_xact_id_if_assigned()::text::bigint"
_DISTANCE = f"((xmin::text::bigint - {_OWN_XID}) & 4294967295)"
_IS_OWN_ROW = f"""CASE WHEN {_DISTANCE} < 2147483648
    THEN pg_xact_status(({_OWN_XID} + {_DISTANCE})::text::xid8) = 'in progress' END"""


@dataclasses.dataclass(frozen=True)
class SentRecord:
    """A record that `sent_records` returns.

    Attributes:
        topic: The topic name.
        value: The encoded value, or None for a tombstone.
        key: The encoded key.
        headers: (name, value) pairs.
        partition: The partition, if the sender chose one.
        timestamp_ms: The timestamp, if the sender gave one.
    """

    topic: str
    value: bytes | None
    key: bytes | None
    headers: Sequence[tuple[str, bytes | None]]
    partition: int | None
    timestamp_ms: int | None

    def json(self) -> Any:
        """Parse the value as JSON.

        Returns:
            The parsed value, or None for a tombstone.

        Raises:
            ValueError: The value is not JSON.
        """
        return None if self.value is None else msgspec.json.decode(self.value)


async def sent_records(coordinator: Coordinator, topic: str | None = None) -> list[SentRecord]:
    """Return the records that were sent in mode `outbox` and not rolled back. It needs no broker.

    Under `rolled_back`, these are the records of the test's transaction, or none after an exception
    has aborted it. Outside a transaction, they are all committed records that no relay has
    published, so delete the rows of `syncpoint_outbox` between such tests.

    Args:
        coordinator: The application's open coordinator.
        topic: Return only this topic's records.

    Returns:
        Each participant's records, oldest first.

    Raises:
        ConfigurationError: No participant is in mode `outbox`.
    """
    records = []
    for outbox, query in _build_queries(coordinator):
        async with coordinator.transaction():
            executor = await outbox.database._outbox_drivers.executor()
            with outbox.translate_errors():
                if hasattr(executor, "fetch"):  # on asyncpg, `execute` returns no cursor
                    rows = await executor.fetch(query)
                else:
                    rows = await _use_tuples(await executor.execute(query, ())).fetchall()
        records += _parse_records(rows, topic)
    return records


def sent_records_blocking(coordinator: Coordinator, topic: str | None = None) -> list[SentRecord]:
    """Return the records that a synchronous test has sent; see `sent_records`.

    Args:
        coordinator: The application's coordinator.
        topic: Return only this topic's records.

    Returns:
        Each participant's records, oldest first.

    Raises:
        ConfigurationError: No participant is in mode `outbox`.
    """
    records = []
    for outbox, query in _build_queries(coordinator):
        with coordinator.blocking.transaction():
            executor = outbox._blocking_executor()
            with outbox.translate_errors():
                if hasattr(executor, "fetch"):  # on psycopg2, `execute` returns no cursor
                    rows = executor.fetch(query)
                else:
                    rows = _use_tuples(executor.execute(query, ())).fetchall()
        records += _parse_records(rows, topic)
    return records


def _build_queries(coordinator: Coordinator) -> list[tuple[Outbox, str]]:
    """Return each outbox that may have records of the test, with the query for them."""
    outboxes = _list_outboxes(coordinator)
    condition = "true"
    if (transaction := active_transaction()) is not None:
        if transaction._is_doomed:
            return []
        # A query would begin a branch, and the test could no longer enlist its own connection.
        enlisted = {branch.participant for branch in transaction._driver.core.branches}
        outboxes = [outbox for outbox in outboxes if outbox.database.name in enlisted]
        condition = _IS_OWN_ROW
    return [
        (
            outbox,
            _SELECT.format(participant=hex_bytea(outbox.name.encode()), condition=condition),
        )
        for outbox in outboxes
    ]


def _list_outboxes(coordinator: Coordinator) -> list[Outbox]:
    from syncpoint.participants.kafka.participant import Kafka

    if not isinstance(coordinator, Coordinator):
        raise ConfigurationError(
            f"sent_records() got {type(coordinator).__name__}: give the application's Coordinator"
        )
    outboxes = [
        each._outbox
        for each in coordinator.participants
        if isinstance(each, Kafka) and each._outbox is not None
    ]
    if not outboxes:
        raise ConfigurationError(
            "sent_records() reads the outbox, and this coordinator has none: create the test's "
            "Kafka participant with outbox=..., or read the topic from a broker"
        )
    return outboxes


def _use_tuples(cursor: Any) -> Any:
    from psycopg.rows import tuple_row

    cursor.row_factory = tuple_row
    return cursor


def _parse_records(rows: Sequence[Sequence[str]], topic: str | None) -> list[SentRecord]:
    data = b"".join(base64.b64decode(line) for (line,) in rows)
    entries = msgspec.json.decode(data or b"[]")
    return [_parse_record(entry) for entry in entries if topic in (None, entry["topic"])]


def _parse_record(entry: dict[str, Any]) -> SentRecord:
    header_values = map(_decode_hex, entry["header_values"])
    return SentRecord(
        topic=entry["topic"],
        value=_decode_hex(entry["value"]),
        key=_decode_hex(entry["key"]),
        headers=list(zip(entry["header_keys"] or (), header_values, strict=True)),
        partition=entry["partition"],
        timestamp_ms=entry["timestamp_ms"],
    )


def _decode_hex(text: str | None) -> bytes | None:
    return None if text is None else bytes.fromhex(text)
