"""`sent_records`: read the Kafka records that a test has sent, without a broker.

They are read from the outbox table, so the database decides which ones a rollback has discarded.
aiokafka and psycopg are optional, so the functions import them when they are called.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ..coordinator import Coordinator
from ..errors import ConfigurationError, TransactionError
from ..stores.postgresql.quoting import hex_bytea
from ..transaction.context import active_transaction
from .rows import (
    fetch_in_transaction,
    fetch_in_transaction_blocking,
    parse_json_lines,
    select_as_json_lines,
)

if TYPE_CHECKING:
    from syncpoint.participants.kafka.outbox.outbox import Outbox

_SELECT = select_as_json_lines("""\
SELECT id, topic, partition, timestamp_ms, header_keys,
       encode(key, 'hex') AS key, encode(value, 'hex') AS value,
       ARRAY(SELECT encode(unnest(header_values), 'hex')) AS header_values
  FROM syncpoint_outbox
 WHERE convert_to(participant, 'UTF8') = {participant} AND {condition}""")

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


async def sent_records(
    coordinator: Coordinator, topic: str | None = None, *, connection: object = None
) -> list[SentRecord]:
    """Return the records that were sent in mode `outbox` and not rolled back. It needs no broker.

    Under `rolled_back`, these are the records of the test's transaction, or none after an exception
    has aborted it. Otherwise they are all visible records that no relay has published: committed
    ones, and those in the transaction of `connection` or of a Django `TestCase`. If tests commit
    outside Django's runners, delete the rows of `syncpoint_outbox` between them.

    Args:
        coordinator: The application's coordinator. It must be open, unless `connection` is given
            or the outbox is in a Django alias.
        topic: Return only this topic's records.
        connection: Return the records that this session or connection sees, such as that of a
            fixture that rolls back. It takes the same objects as in `Kafka.send`.

    Returns:
        Each participant's records, oldest first.

    Raises:
        ConfigurationError: No participant is in mode `outbox`, or `connection` is unsuitable.
    """
    records = []
    for outbox, query in _build_queries(coordinator, connection):
        if connection is not None:
            rows = await _fetch_on(coordinator, outbox, query, connection, is_async=True)
        else:
            rows = await _fetch(coordinator, outbox, query)
        records += _parse_records(rows, topic)
    return records


def sent_records_blocking(
    coordinator: Coordinator, topic: str | None = None, *, connection: object = None
) -> list[SentRecord]:
    """Return the records that a synchronous test has sent; see `sent_records`.

    Args:
        coordinator: The application's coordinator.
        topic: Return only this topic's records.
        connection: Return the records that this synchronous session or connection sees.

    Returns:
        Each participant's records, oldest first.

    Raises:
        ConfigurationError: No participant is in mode `outbox`, or `connection` is unsuitable.
    """
    records = []
    for outbox, query in _build_queries(coordinator, connection):
        records += _parse_records(_fetch_blocking(coordinator, outbox, query, connection), topic)
    return records


async def _fetch(coordinator: Coordinator, outbox: Outbox, query: str) -> Any:
    alias = getattr(outbox.database, "_django", None)
    if alias is not None and active_transaction() is None:
        from asgiref.sync import sync_to_async  # runs in the thread of the test's connection

        if coordinator.is_closed or await sync_to_async(alias.is_in_test_case)():
            return await sync_to_async(_fetch_blocking)(coordinator, outbox, query, None)
    try:
        async with coordinator.transaction():
            with outbox.translate_errors():
                return await fetch_in_transaction(outbox.database, query)
    except TransactionError as error:
        if coordinator.is_closed:
            error.add_note("Or pass the test's session to sent_records() as connection=...")
        raise


def _fetch_blocking(
    coordinator: Coordinator, outbox: Outbox, query: str, connection: object
) -> Any:
    if connection is None and (alias := getattr(outbox.database, "_django", None)):
        from django.db import connections

        connection = connections[alias.alias]
    if connection is not None:
        from syncpoint.participants.local.connections import run_blocking

        return run_blocking(_fetch_on(coordinator, outbox, query, connection, is_async=False))
    with coordinator.blocking.transaction(), outbox.translate_errors():
        return fetch_in_transaction_blocking(outbox.database, query)


async def _fetch_on(
    coordinator: Coordinator, outbox: Outbox, query: str, connection: object, *, is_async: bool
) -> Any:
    events: Any = coordinator.participant(outbox.name)
    return await events._connection_sender.fetch(connection, query, is_async=is_async)


def _build_queries(coordinator: Coordinator, connection: object) -> list[tuple[Outbox, str]]:
    """Return each outbox that may have records of the test, with the query for them."""
    return [
        (outbox, _SELECT.format(participant=hex_bytea(outbox.name.encode()), condition=condition))
        for outbox in _list_outboxes(coordinator)
        if (condition := _build_condition(outbox, connection))
    ]


def _build_condition(outbox: Outbox, connection: object) -> str | None:
    """Return the condition for the test's rows, or None if there can be none."""
    if connection is not None or (transaction := active_transaction()) is None:
        return "true"
    if transaction.is_doomed:
        return None
    if (first_id := outbox.django_tests.find_first_id(transaction)) is not None:
        return f"id >= {first_id} AND {_IS_OWN_ROW}"
    # A query would begin a branch, and the test could no longer enlist its own connection.
    enlisted = {branch.participant for branch in transaction.driver.core.branches}
    return _IS_OWN_ROW if outbox.database.name in enlisted else None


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


def _parse_records(rows: Sequence[Sequence[str]], topic: str | None) -> list[SentRecord]:
    entries = parse_json_lines(rows)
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
