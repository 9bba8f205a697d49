"""Read dead letters for display, with masked and bounded keys, values and messages.

Like `status`, this needs no open coordinator. Its results have application data.

A secret in one part of a record may be repeated in another, and a truncated value may no longer
show what is secret. So a record is either fetched and masked as a whole, or not shown at all.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.engine.statistics.consumers import DeadLetterRecord, DeadLetterSummary
from syncpoint.coordinator.runtime.payloads import Payloads

from ..participant import Kafka
from .error_messages import extract_message, identify_error, locate_error
from .masking import MAX_TRACEBACK_CHARACTERS, RecordMasker, mask_stored_error
from .status import has_tables
from .stored_errors import NO_CODEC, NOT_STORED, UNREADABLE, decode_error

MAX_RECORD_BYTES = 2**20
"""The largest record that is masked, and the most that one statement fetches of several."""
MAX_ERROR_CHARACTERS = 4 * MAX_TRACEBACK_CHARACTERS
"""Has room for an encoded traceback."""
MAX_KEY_CHARACTERS = 200
MAX_MESSAGE_CHARACTERS = 500
MAX_VALUE_CHARACTERS = 20_000
MAX_HEADER_CHARACTERS = 1000
MAX_HEADERS = 50
MAX_CACHED_KEYS = 2000
MAX_CACHED_RECORDS = 20


_OF_GROUP = "FROM syncpoint_dead_letter WHERE participant = {0} AND group_id = {1}"
_PAGE = f"(SELECT xmin, * {_OF_GROUP} AND id > {{2}} ORDER BY id LIMIT {{3}}) AS letter"
# With an empty table's statistics, `id = ANY(...)` reads all of the group's rows.
_BY_IDS = f"""unnest({{2}}::bigint[]) AS wanted (wanted_id),
LATERAL (SELECT xmin, * {_OF_GROUP} AND id = wanted_id LIMIT 1) AS letter"""
_ERROR = f"error_type, left(error, {MAX_ERROR_CHARACTERS}) AS error"
RECORD_SIZE = """
coalesce(octet_length(key), 0)::bigint + coalesce(octet_length(value), 0) + (
    SELECT coalesce(sum(coalesce(octet_length(part), 0) + 1), 0)
      FROM unnest(header_keys || header_values) AS part) AS size"""
_LETTER = f"""
id, topic, partition, record_offset AS "offset", timestamp_ms, {_ERROR}, key IS NOT NULL AS has_key,
(extract(epoch FROM created_at) * 1000)::bigint AS created_ms, {RECORD_SIZE}"""
RECORD_COLUMNS = """
id, encode(key, 'base64') AS key, encode(value, 'base64') AS value,
ARRAY(SELECT ARRAY[encode(name, 'base64'), encode(data, 'base64')]
        FROM unnest(header_keys, header_values) AS header (name, data)) AS headers"""
_VERSIONS = """
coalesce(array_agg(id), ARRAY[]::bigint[]) AS ids,
coalesce(array_agg(xmin::text::bigint), ARRAY[]::bigint[]) AS versions"""


class DeadLetterReader:
    """Reads one group's dead letters, and caches masked records, which never change."""

    def __init__(self, events: Kafka, group: str, payloads: Payloads = NO_CODEC) -> None:
        self._events = events
        self._payloads = payloads
        self._group = group
        self._has_table = False
        self._keys: dict[tuple[int, int], str | None] = {}
        self._records: dict[tuple[int, int], _MaskedRecord] = {}

    async def list_page(
        self, after: int, limit: int, max_bytes: int | None = None
    ) -> list[DeadLetterSummary]:
        """Return the first dead letters whose id is greater than `after`.

        Keys are withheld beyond `max_bytes` of records that no earlier call has masked.
        """
        return await self._summarize(await self._select(_LETTER, _PAGE, after, limit), max_bytes)

    async def list_by_ids(
        self, ids: Sequence[int], max_bytes: int | None = None
    ) -> list[DeadLetterSummary]:
        """Like `list_page`, for those of these dead letters that exist."""
        return await self._summarize(await self._select(_LETTER, _BY_IDS, list(ids)), max_bytes)

    async def read(self, letter_id: int) -> tuple[DeadLetterSummary, DeadLetterRecord] | None:
        """Return a dead letter with its record and traceback, or None if there is none."""
        rows = await self._select(_LETTER, _BY_IDS, [letter_id])
        if not rows:
            return None
        row = msgspec.convert(rows[0], _LetterRow)
        masked = self._records.get(row.identity)
        if masked is None and row.size <= MAX_RECORD_BYTES:
            masked = (await self._mask([row], _mask_record)).get(row.id)
            if masked is None:
                return None
            _remember(self._records, {row.identity: masked}, MAX_CACHED_RECORDS)
        shown = masked or _MaskedRecord()
        traceback = _read_traceback(self._payloads, row.error)
        message = _read_message(row.error_type, traceback)
        return row.summarize(shown.key, message, is_withheld=masked is None), DeadLetterRecord(
            value=shown.value,
            headers=shown.headers,
            is_shortened=shown.is_shortened,
            size=row.size,
            timestamp_ms=row.timestamp_ms,
            traceback=mask_stored_error(traceback),
        )

    async def list_versions(self, after: int, limit: int) -> dict[int, int]:
        """Return a number for each id, which changes with the row. This reads no traceback."""
        rows = await self._select(_VERSIONS, _PAGE, after, limit)
        return dict(zip(rows[0]["ids"], rows[0]["versions"], strict=True)) if rows else {}

    async def read_errors(self, ids: Sequence[int]) -> list[LetterError]:
        """Return the errors of those of these dead letters that exist."""
        rows = await self._select(
            f"id, xmin::text::bigint AS version, {_ERROR}", _BY_IDS, list(ids)
        )
        return await asyncio.to_thread(
            lambda: [_parse_error(self._payloads, **row) for row in rows]
        )

    async def _summarize(
        self, found: Sequence[dict[str, Any]], max_bytes: int | None
    ) -> list[DeadLetterSummary]:
        rows = msgspec.convert(found, list[_LetterRow])
        keys = {row.id: self._keys[row.identity] for row in rows if row.identity in self._keys}
        keys |= {row.id: None for row in rows if not row.has_key}
        for batch in _batch([row for row in rows if row.id not in keys], max_bytes):
            keys |= await self._mask(batch, _mask_key)
            masked = {row.identity: keys[row.id] for row in batch if row.id in keys}
            _remember(self._keys, masked, MAX_CACHED_KEYS)
        return [
            row.summarize(
                keys.get(row.id),
                _shorten(
                    _read_message(row.error_type, _read_traceback(self._payloads, row.error)),
                    MAX_MESSAGE_CHARACTERS,
                ),
                is_withheld=row.id not in keys,
            )
            for row in rows
        ]

    async def _mask[T](
        self, rows: Sequence[_LetterRow], mask: Callable[[ConsumerRecord], T]
    ) -> dict[int, T]:
        found = await self._select(RECORD_COLUMNS, _BY_IDS, [row.id for row in rows])
        return await asyncio.to_thread(
            lambda: {row["id"]: mask(decode_record(row)) for row in found}
        )

    async def _select(self, columns: str, source: str, *values: object) -> list[dict[str, Any]]:
        statement = f"SELECT {columns} FROM {source}"
        outbox = self._events._outbox
        self._has_table = self._has_table or await has_tables(self._events)
        if outbox is None or not self._has_table:
            return []
        return await outbox.fetch_for_monitoring(statement, self._events.name, self._group, *values)


class LetterError(msgspec.Struct, frozen=True):
    """A dead letter's error, at a `version` of its row. `digest` names its class and place."""

    id: int
    version: int
    error_type: str
    digest: str
    message: str
    place: str


class _LetterRow(msgspec.Struct, frozen=True):
    id: int
    topic: str
    partition: int
    offset: int
    timestamp_ms: int | None
    error_type: str
    error: str
    has_key: bool
    created_ms: int
    size: int

    @property
    def identity(self) -> tuple[int, int]:
        """An id alone can be used again after a restore."""
        return self.id, self.created_ms

    def summarize(self, key: str | None, message: str, *, is_withheld: bool) -> DeadLetterSummary:
        origin = self.id, self.topic, self.partition, self.offset
        return DeadLetterSummary(
            *origin, self.error_type, self.created_ms, key, message, is_withheld
        )


class _MaskedRecord(msgspec.Struct, frozen=True):
    key: str | None = None
    value: str | None = None
    headers: Sequence[tuple[str, str | None]] = ()
    is_shortened: bool = False


def _read_traceback(payloads: Payloads, stored: str) -> str:
    return decode_error(payloads, stored)[:MAX_TRACEBACK_CHARACTERS]


def _read_message(error_type: str, traceback: str) -> str:
    if traceback in (UNREADABLE, NOT_STORED):
        return traceback
    return mask_stored_error(extract_message(error_type, traceback))


def _parse_error(
    payloads: Payloads, id: int, version: int, error_type: str, error: str
) -> LetterError:
    traceback = _read_traceback(payloads, error)
    message = _read_message(error_type, traceback)
    place = locate_error(error_type, traceback)
    digest = identify_error(error_type, place, message)
    message = _shorten(message, MAX_MESSAGE_CHARACTERS)
    return LetterError(id, version, error_type, digest, message, place)


def _batch(rows: Sequence[_LetterRow], max_bytes: int | None) -> Iterator[list[_LetterRow]]:
    """Yield the rows whose records may be fetched, smallest first, for one statement at a time."""
    batch: list[_LetterRow] = []
    batch_bytes = 0
    total = 0
    for row in sorted(rows, key=lambda row: row.size):
        total += row.size
        if row.size > MAX_RECORD_BYTES or (max_bytes is not None and total > max_bytes):
            break
        if batch_bytes + row.size > MAX_RECORD_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(row)
        batch_bytes += row.size
    if batch:
        yield batch


def decode_record(row: dict[str, Any]) -> ConsumerRecord:
    """Return a record that has only the key, value and headers from `RECORD_COLUMNS`."""

    def decode(text: str | None) -> Any:
        return None if text is None else b64decode(text)

    headers = [
        (decode(name).decode(errors="replace"), decode(data)) for name, data in row["headers"]
    ]
    key = decode(row["key"])
    return ConsumerRecord("", 0, 0, 0, 0, key, decode(row["value"]), None, 0, 0, headers)


def _mask_key(record: ConsumerRecord) -> str | None:
    key = RecordMasker(record).format_bytes(record.key)
    return key and _shorten(key, MAX_KEY_CHARACTERS)


def _mask_record(record: ConsumerRecord) -> _MaskedRecord:
    masker = RecordMasker(record)
    is_shortened = len(record.headers) > MAX_HEADERS

    def mask(data: bytes | None, limit: int, header: str = "") -> str | None:
        nonlocal is_shortened
        text = masker.format_bytes(data, header)
        is_shortened |= len(text or "") > limit
        return text and _shorten(text, limit)

    key = mask(record.key, MAX_HEADER_CHARACTERS)
    value = mask(record.value, MAX_VALUE_CHARACTERS)
    headers = [
        (_shorten(name, MAX_KEY_CHARACTERS), mask(data, MAX_HEADER_CHARACTERS, name))
        for name, data in record.headers[:MAX_HEADERS]
    ]
    return _MaskedRecord(key, value, headers, is_shortened)


def _shorten(masked: str, limit: int) -> str:
    """Truncate text, and escape the lone surrogates that JSON can have but UTF-8 cannot."""
    text = masked if len(masked) <= limit else f"{masked[: limit - 1]}…"
    return text.encode(errors="backslashreplace").decode()


def _remember[T](cache: dict[Any, T], entries: dict[Any, T], limit: int) -> None:
    cache.update(entries)
    for oldest in list(cache)[:-limit]:
        del cache[oldest]
