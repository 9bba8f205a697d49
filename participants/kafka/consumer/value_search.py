"""Find dead letters by text in their value, as operators see it after masking.

The text is compared only with masked values, so neither a match nor the duration of a search can
confirm a guess of a secret. That rules out a faster filter on the stored values.
"""

from __future__ import annotations

import asyncio
import json
import unicodedata
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

import msgspec

from ..diagnostics.key_search import DeadLetterMatch, scan_table
from ..outbox.outbox import Outbox
from .letter_reader import MAX_RECORD_BYTES, RECORD_COLUMNS, RECORD_SIZE, decode_record
from .masking import RecordMasker

MAX_SCANNED_LETTERS = 10_000
MAX_SCANNED_BYTES = 4 * 2**20

# For IS TRUE and `id + 0`, see `key_search`.
_LIST_NEWEST = f"""
SELECT id, group_id AS "group", topic, error_type, 'value' AS matched,
       (extract(epoch FROM created_at) * 1000)::bigint AS created_ms, {RECORD_SIZE}
  FROM syncpoint_dead_letter WHERE (participant = {{}}) IS TRUE AND value IS NOT NULL
 ORDER BY id + 0 DESC LIMIT {{}}"""
_READ_RECORDS = f"""
SELECT {RECORD_COLUMNS}
  FROM unnest({{1}}::text[], {{2}}::bigint[]) AS wanted (wanted_group, wanted_id), LATERAL (
           SELECT * FROM syncpoint_dead_letter
            WHERE participant = {{0}} AND group_id = wanted_group AND id = wanted_id LIMIT 1
       ) AS letter"""


class ValueSearch:
    """One search of the newest dead letters of all groups. Its results outlast a cancellation.

    Attributes:
        matches: The dead letters that have the text, newest first.
        scanned: The number of the newest dead letters that the search has passed.
        too_large: How many of those could not be masked, and so were not searched.
        is_complete: Whether it has passed all.
    """

    def __init__(self, outbox: Outbox, text: str) -> None:
        self.matches: list[DeadLetterMatch] = []
        self.scanned = 0
        self.too_large = 0
        self.is_complete = False
        self._outbox = outbox
        self._text = text

    async def run(self, limit: int, timeout: float) -> None:
        """Search until there are `limit` matches or a bound is reached. `timeout` is per query."""
        outbox = self._outbox
        rows = await scan_table(
            outbox, "syncpoint_dead_letter", _LIST_NEWEST, MAX_SCANNED_LETTERS + 1, timeout
        )
        letters = msgspec.convert(rows[:MAX_SCANNED_LETTERS], list[_SizedLetter])
        for batch in _split_into_batches(letters):
            wanted = [letter for letter in batch if letter.size <= MAX_RECORD_BYTES]
            groups = [letter.group for letter in wanted]
            ids = [letter.id for letter in wanted]
            records = await outbox.fetch_for_monitoring(
                _READ_RECORDS, outbox.name, groups, ids, timeout=timeout
            )
            found = await asyncio.to_thread(_find_text, records, self._text)
            self.matches += [letter for letter in wanted if letter.id in found]
            self.scanned += len(batch)
            self.too_large += len(batch) - len(wanted)
            if len(self.matches) >= limit:
                break
        self.is_complete = self.scanned == len(rows)


class _SizedLetter(DeadLetterMatch, frozen=True):
    size: int


def _split_into_batches(letters: Sequence[_SizedLetter]) -> Iterator[list[_SizedLetter]]:
    """Yield the dead letters for one statement at a time, up to `MAX_SCANNED_BYTES`."""
    batch: list[_SizedLetter] = []
    batch_bytes = 0
    total = 0
    for letter in letters:
        size = letter.size if letter.size <= MAX_RECORD_BYTES else 0
        total += size
        if total > MAX_SCANNED_BYTES:
            break
        if batch_bytes + size > MAX_RECORD_BYTES:
            yield batch
            batch = []
            batch_bytes = 0
        batch.append(letter)
        batch_bytes += size
    if batch:
        yield batch


def _find_text(rows: Sequence[dict[str, Any]], text: str) -> set[int]:
    """Return the ids of the records that have the text in their masked value."""
    wanted = _fold(text)
    found = set()
    for row in rows:
        record = decode_record(row)
        if _contains(RecordMasker(record).format_bytes(record.value) or "", wanted):
            found.add(row["id"])
    return found


def _contains(value: str, wanted: str) -> bool:
    if wanted in _fold(value):
        return True
    if "\\u" in value:  # JSON may have escaped the letters that are not ASCII
        with suppress(ValueError, RecursionError):
            return wanted in _fold(json.dumps(json.loads(value), ensure_ascii=False))
    return False


def _fold(text: str) -> str:
    return unicodedata.normalize("NFC", text).casefold()
