"""Build the statement that stores records in the outbox table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any
from zlib import crc32

from syncpoint.coordinator.model import TransactionId, id_time_ms
from syncpoint.coordinator.stores.postgresql.quoting import ascii_text

from ..producer.records import KafkaRecord
from .table import TABLE

MAX_ROWS_PER_INSERT = 500
"""asyncpg allows 32,767 parameters per statement, and a row has five."""

_RECORD_COLUMNS = "key, value, header_keys, header_values, timestamp_ms"
_RECORD = "%s::bytea, %s::bytea, %s::text[], %s::bytea[], %s::bigint"


def build_insert(
    participant: str,
    topic: str,
    partition: int | None,
    records: Sequence[KafkaRecord],
    ordered: bool = False,
    transaction: TransactionId | None = None,
) -> tuple[str, list[Any]]:
    """Return the statement and parameters that insert these records in order.

    If `transaction` is given, the relay publishes them only when all of its rows are visible. A
    WHERE clause can be appended to the statement.
    """
    columns = "participant, topic, partition"
    # A constant is cheaper, but each topic would then need its own prepared statement.
    selected = f"{ascii_text(participant)}, %s, %s"
    parameters: list[Any] = [topic, partition]
    if ordered:
        columns += ", ordered"
        selected += ", true"
    if transaction is not None:
        columns += ", created_at"
        selected += ", 'epoch'::timestamptz + %s::bigint * interval '1 microsecond'"
        parameters.append(encode_transaction(transaction))
    if len(records) == 1:  # the server plans this form faster, and it needs no casts
        source = f"SELECT {selected}, %s, %s, %s, %s, %s"
    else:
        rows = ", ".join([f"({_RECORD})"] * len(records))
        source = f"SELECT {selected}, * FROM (VALUES {rows}) AS record"
    statement = f"INSERT INTO {TABLE} ({columns}, {_RECORD_COLUMNS}) {source}"
    for record in records:
        keys = [_validate_header_key(key) for key, _ in record.headers] or None
        values = [value for _, value in record.headers] or None
        parameters += (record.key, record.value, keys, values, record.timestamp_ms)
    return statement, parameters


def split_records(records: list[KafkaRecord]) -> Iterator[list[KafkaRecord]]:
    """Yield the records of each statement."""
    for start in range(0, len(records), MAX_ROWS_PER_INSERT):
        yield records[start : start + MAX_ROWS_PER_INSERT]


def encode_transaction(transaction: TransactionId) -> int:
    """Return the `created_at`, in Unix microseconds, by which rows name their transaction.

    It is the millisecond in which the transaction began, followed by a hash of its id. A new column
    would need a migration, and the relay publishes every header. Two transactions rarely have the
    same value, and then their rows only wait for both.
    """
    return id_time_ms(transaction) * 1000 + crc32(transaction.encode()) % 1000


def _validate_header_key(key: str) -> str:
    if "\0" in key:
        from psycopg import DataError  # the other modes work without psycopg

        raise DataError(
            f"the key of header {key!r:.100} has a NUL character, which the outbox table cannot "
            "store: rename the header"
        )
    return key
