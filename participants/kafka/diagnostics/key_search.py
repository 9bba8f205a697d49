"""Find dead letters and unpublished outbox rows by their key, and the former by class or group.

No index has the keys, so a search scans the table, and the server cancels it after a timeout. Only
a whole key matches: a search by parts could reveal a secret in it, which operators see masked.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any
from uuid import UUID

import msgspec

from ..outbox.outbox import CREATED_AT, TOPIC, Outbox
from ..outbox.table import TABLE

_HAS_TABLE = "SELECT true AS is_present WHERE to_regclass({}) IS NOT NULL"
# IS TRUE and `id + 0` keep the planner from reading each row through the primary key, as it would
# with an empty table's statistics. That is slower, and evicts the application's shared buffers.
_FIND_DEAD_LETTERS = """
SELECT id, group_id AS "group", topic, error_type, matched,
       (extract(epoch FROM created_at) * 1000)::bigint AS created_ms
  FROM syncpoint_dead_letter, LATERAL (SELECT CASE
           WHEN key IN ({keys}) THEN 'key'
           WHEN convert_to(error_type, 'UTF8') IN ({names})
             OR convert_to(lower(split_part(error_type, ' ', 1)), 'UTF8') IN ({classes})
           THEN 'error class'
           WHEN convert_to(group_id, 'UTF8') IN ({groups}) THEN 'group'
       END) AS found (matched)
 WHERE (participant = {{}}) IS TRUE AND matched IS NOT NULL
 ORDER BY id + 0 DESC LIMIT {{}}"""
_FIND_ROWS = f"""
SELECT id, {TOPIC} AS topic, (extract(epoch FROM {CREATED_AT}) * 1000)::bigint AS created_ms,
       greatest(extract(epoch FROM clock_timestamp() - {CREATED_AT}), 0) AS seconds
  FROM {TABLE} AS entry WHERE (participant = {{{{}}}}) IS TRUE AND key IN ({{keys}})
 ORDER BY id + 0 LIMIT {{{{}}}}"""
_FIND_FIRST_OF_TOPIC = f"""
SELECT id FROM {TABLE} WHERE participant = {{0}} AND id <= {{1}}
   AND topic = (SELECT topic FROM {TABLE} WHERE participant = {{0}} AND id = {{1}})
 ORDER BY id LIMIT 1"""


class DeadLetterMatch(msgspec.Struct, frozen=True):
    """A dead letter that a search has found by the field `matched`."""

    id: int
    group: str
    topic: str
    error_type: str
    created_ms: int
    matched: str


class OutboxRowMatch(msgspec.Struct, frozen=True):
    """An unpublished row that has the key, and has waited for `seconds`."""

    id: int
    topic: str
    created_ms: int
    seconds: float


def encode_keys(spellings: Iterable[str]) -> set[bytes]:
    """Return the keys that a producer may have made of these texts, without I/O.

    Each is taken as it is, in lower case and in upper case, both plain and as a JSON string. A UUID
    is also taken without hyphens, and as its 16 bytes.
    """
    texts = set(spellings)
    keys = set()
    for text in list(texts):
        with suppress(ValueError):
            uuid = UUID(text)
            texts |= {str(uuid), uuid.hex}
            keys.add(uuid.bytes)
    texts |= {form for text in texts for form in (text.lower(), text.upper())}
    for text in texts:
        forms = text, json.dumps(text), json.dumps(text, ensure_ascii=False)
        keys |= {form.encode() for form in forms}
    return keys


async def find_dead_letters(
    outbox: Outbox, keys: Collection[bytes], names: Collection[str], limit: int, timeout: float
) -> list[DeadLetterMatch]:
    """Return the newest dead letters that have one of these keys, or a class or group in `names`.

    A class may have its module and any case, and a group its participant.
    """
    groups = {*names, *(name.removeprefix(f"{outbox.name}/") for name in names)}
    query = _FIND_DEAD_LETTERS.format(
        keys=_format_constants(keys),
        names=_format_constants(name.encode() for name in names),
        classes=_format_constants(name.rpartition(".")[2].lower().encode() for name in names),
        groups=_format_constants(group.encode() for group in groups),
    )
    rows = await scan_table(outbox, "syncpoint_dead_letter", query, limit, timeout)
    return msgspec.convert(rows, list[DeadLetterMatch])


async def find_outbox_rows(
    outbox: Outbox, keys: Collection[bytes], limit: int, timeout: float
) -> list[OutboxRowMatch]:
    """Return the oldest unpublished rows that have one of these keys."""
    query = _FIND_ROWS.format(keys=_format_constants(keys))
    rows = await scan_table(outbox, TABLE, query, limit, timeout)
    return msgspec.convert(rows, list[OutboxRowMatch])


async def find_first_of_topic(outbox: Outbox, row_id: int, timeout: float) -> list[int]:
    """Return the id of the first row that has this row's topic, or none if the row is published."""
    query = _FIND_FIRST_OF_TOPIC
    rows = await outbox.fetch_for_monitoring(query, outbox.name, row_id, timeout=timeout)
    return [row["id"] for row in rows]


async def scan_table(
    outbox: Outbox, table: str, query: str, limit: int, timeout: float
) -> list[dict[str, Any]]:
    """Run a query for the participant and `limit`, unless its table is missing.

    The table is looked up first, since the server would log each failed query.
    """
    if not await outbox.fetch_for_monitoring(_HAS_TABLE, table):
        return []
    return await outbox.fetch_for_monitoring(query, outbox.name, limit, timeout=timeout)


def _format_constants(values: Iterable[bytes]) -> str:
    """Return a list for IN. As constants, the values are hashed instead of compared one by one."""
    return ", ".join(f"decode('{value.hex()}', 'hex')" for value in values) or "NULL"
