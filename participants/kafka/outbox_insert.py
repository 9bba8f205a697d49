"""Build the statement that stores records in the outbox table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .outbox_table import TABLE
from .producer.records import KafkaRecord

_COLUMNS = "participant, topic, partition, key, value, header_keys, header_values, timestamp_ms"
_RECORD = "(%s::bytea, %s::bytea, %s::text[], %s::bytea[], %s::bigint)"


def build_insert(
    participant: str,
    topic: str,
    partition: int | None,
    records: Sequence[KafkaRecord],
    ordered: bool = False,
) -> tuple[str, list[Any]]:
    """Return the statement and parameters that insert these records in order."""
    columns = f"{_COLUMNS}, ordered" if ordered else _COLUMNS
    selected = "%s, %s, %s::int, *, true" if ordered else "%s, %s, %s::int, *"
    rows = ", ".join([_RECORD] * len(records))
    statement = f"INSERT INTO {TABLE} ({columns}) SELECT {selected} FROM (VALUES {rows}) AS record"
    parameters: list[Any] = [participant, topic, partition]
    for record in records:
        keys = [_validate_header_key(key) for key, _ in record.headers] or None
        values = [value for _, value in record.headers] or None
        parameters += (record.key, record.value, keys, values, record.timestamp_ms)
    return statement, parameters


def _validate_header_key(key: str) -> str:
    if "\0" in key:
        from psycopg import DataError  # the other modes work without psycopg

        raise DataError(
            f"the key of header {key!r:.100} has a NUL character, which the outbox table cannot "
            "store: rename the header"
        )
    return key
