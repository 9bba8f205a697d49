"""Build the statement that stores records in the outbox table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .outbox_table import TABLE
from .producer.records import KafkaRecord

_COLUMNS = "participant, topic, partition, key, value, header_keys, header_values, timestamp_ms"
_VALUES = "%s, %s, %s::int, %s::bytea, %s::bytea, %s::text[], %s::bytea[], %s::bigint"


def build_insert(
    participant: str,
    topic: str,
    partition: int | None,
    records: Sequence[KafkaRecord],
    ordered: bool = False,
) -> tuple[str, list[Any]]:
    """Return the statement and parameters that insert these records in order."""
    columns = f"{_COLUMNS}, ordered" if ordered else _COLUMNS
    row = f"({_VALUES}, true)" if ordered else f"({_VALUES})"
    statement = f"INSERT INTO {TABLE} ({columns}) VALUES {', '.join([row] * len(records))}"
    parameters: list[Any] = []
    for record in records:
        keys = [key for key, _ in record.headers] or None
        values = [value for _, value in record.headers] or None
        parameters += (participant, topic, partition, record.key, record.value)
        parameters += (keys, values, record.timestamp_ms)
    return statement, parameters
