"""Find out whether a group has handled a later record with a dead letter's key.

Consumers store nothing for this. A group has handled each record before its position that is not
a dead letter, so the answer is in the partition, whichever release consumed it. A later dead letter
that was discarded leaves no trace, and counts as handled.

Retention and compaction remove the records of a key from the oldest on. So the absence of a later
record proves something only if Kafka still has the dead letter's own record after the search.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Container, Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Any

import msgspec
from aiokafka import TopicPartition
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.engine.statistics.consumers import DeadLetterSummary, Supersession
from syncpoint.coordinator.errors import TransactionError

from ..client.aiokafka_compat import DefaultPartitioner
from ..client.cluster import KafkaCluster
from ..participant import Kafka
from .offsets import Position
from .partition_reader import PartitionReader

PAGE_ROWS = 5000
DISPLAY_SECONDS = 5.0
"""How long a list or a preview may search. The retry itself has no such limit."""

_OF_GROUP = "participant = {0} AND group_id = {1}"
_LETTER = """id, record_offset AS "offset", timestamp_ms, encode(sha256(key), 'hex') AS digest"""
# With an empty table's statistics, `id = ANY(...)` reads all of the group's rows.
_READ_LETTERS = f"""
SELECT {_LETTER}, topic, partition, next_offset, metadata
  FROM unnest({{2}}::bigint[]) AS wanted_id, LATERAL (
           SELECT * FROM syncpoint_dead_letter WHERE {_OF_GROUP} AND id = wanted_id LIMIT 1
       ) AS letter LEFT JOIN LATERAL (
           SELECT next_offset, metadata FROM syncpoint_position
            WHERE {_OF_GROUP} AND topic = letter.topic AND partition = letter.partition LIMIT 1
       ) AS stored ON true
 WHERE key IS NOT NULL"""
_READ_MISSING = f"""
SELECT wanted_id AS id FROM unnest({{2}}::bigint[]) AS wanted_id
 WHERE (SELECT true FROM syncpoint_dead_letter WHERE {_OF_GROUP} AND id = wanted_id) IS NULL"""
# A partition's dead letters commit in the order of their ids, because each advances its position.
_READ_NEWER = f"""
SELECT {_LETTER} FROM syncpoint_dead_letter
 WHERE {_OF_GROUP} AND id > {{2}} AND topic = {{3}} AND partition = {{4}} AND key IS NOT NULL
 ORDER BY id LIMIT {PAGE_ROWS}"""


class SupersessionSearch:
    """Searches one group's partitions, and continues each search where it has stopped."""

    def __init__(self, events: Kafka, group: str) -> None:
        self._events = events
        self._group = group
        self._scans: dict[TopicPartition, _PartitionScan] = {}
        self._lock = asyncio.Lock()

    async def check(self, ids: Sequence[int]) -> dict[int, Supersession]:
        """Return the state of each dead letter. The participant must be open.

        One that is gone has the state `NONE`. A server's failure raises `TransactionError`.
        """
        found: dict[int, Supersession] = {}
        await self._search(ids, found, None)
        return found

    async def preview(
        self, ids: Sequence[int], seconds: float | None = None
    ) -> dict[int, Supersession]:
        """Like `check`, but with `UNCHECKED` after a failure or a timeout, and without opening."""
        found = dict.fromkeys(ids, Supersession.UNCHECKED)
        cluster = KafkaCluster(self._events.name, self._events._connection_config)
        try:
            with suppress(TimeoutError, TransactionError):
                async with asyncio.timeout(seconds or DISPLAY_SECONDS):
                    await self._search(ids, found, cluster)
        finally:
            await cluster.close()
        return found

    async def annotate(
        self, letters: Sequence[DeadLetterSummary], seconds: float | None = None
    ) -> list[DeadLetterSummary]:
        """Return these dead letters with the states from `preview`."""
        found = await self.preview([letter.id for letter in letters], seconds)
        return [msgspec.structs.replace(each, supersession=found[each.id]) for each in letters]

    async def list_earlier(self, letter_id: int) -> list[int]:
        """After `check`, return the remaining dead letters that precede one with the same key."""
        ids = [each for scan in self._scans.values() for each in scan.list_earlier(letter_id)]
        return sorted(set(ids).difference(await self.list_missing(ids)))

    async def list_missing(self, ids: list[int]) -> list[int]:
        """Return those of these dead letters that have been retried or discarded."""
        missing: list[int] = []
        for start in range(0, len(ids), PAGE_ROWS):
            rows = await self._fetch(_READ_MISSING, ids[start : start + PAGE_ROWS])
            missing.extend(row["id"] for row in rows)
        return missing

    def clear(self) -> None:
        """Release the memory of the finished searches."""
        self._scans.clear()

    async def _search(
        self, ids: Sequence[int], found: dict[int, Supersession], cluster: KafkaCluster | None
    ) -> None:
        for start in range(0, len(ids), PAGE_ROWS):
            page = list(ids[start : start + PAGE_ROWS])
            async with self._lock:
                rows = await self._fetch(_READ_LETTERS, page)
                keyed = {row["id"] for row in rows}
                found.update((each, Supersession.NONE) for each in page if each not in keyed)
                by_partition = defaultdict(list)
                for row in rows:
                    by_partition[TopicPartition(row["topic"], row["partition"])].append(row)
                for partition, of_partition in by_partition.items():
                    cluster = cluster or await self._events._connect_cluster()
                    reader = PartitionReader(cluster, partition)
                    await self._search_partition(reader, of_partition, found)

    async def _search_partition(
        self,
        reader: PartitionReader,
        rows: Sequence[dict[str, Any]],
        found: dict[int, Supersession],
    ) -> None:
        letters = sorted(msgspec.convert(rows, list[_KeyedLetter]), key=lambda each: each.offset)
        position = Position.decode(rows[0]["next_offset"] or 0, rows[0]["metadata"])
        scan = await self._update_scan(reader.partition, letters, position.offset)
        await scan.extend(reader, position.offset)
        scan.count_as_handled(await self.list_missing(scan.list_later_letters(letters)))
        for letter in letters:
            if scan.has_later_record(letter):
                found[letter.id] = Supersession.SUPERSEDED
            elif await scan.is_complete(reader, letter, position):
                found[letter.id] = Supersession.NONE
            else:
                found[letter.id] = Supersession.UNKNOWN

    async def _update_scan(
        self, partition: TopicPartition, letters: Sequence[_KeyedLetter], position: int
    ) -> _PartitionScan:
        """Return a scan that has all dead letters from the first of these to `position`."""
        start = min(letters[0].offset, position)
        scan = self._scans.get(partition)
        if scan is not None and start <= scan.end <= position:
            if position > scan.end:
                await self._add_newer_letters(partition, scan)
            if scan.covers(letters):
                return scan
        # The first search, one for other offsets, or one after a restore or a reset of the group.
        scan = self._scans[partition] = _PartitionScan(start)
        await self._add_newer_letters(partition, scan)
        return scan

    async def _add_newer_letters(self, partition: TopicPartition, scan: _PartitionScan) -> None:
        while True:
            rows = await self._fetch(_READ_NEWER, scan.last_id, *partition)
            scan.add_letters(msgspec.convert(rows, list[_KeyedLetter]))
            if len(rows) < PAGE_ROWS:
                return

    async def _fetch(self, statement: str, *values: object) -> list[dict[str, Any]]:
        """Read what has committed, whatever the snapshot of a handler's transaction is."""
        outbox = self._events._outbox
        assert outbox is not None
        return await outbox.fetch_for_monitoring(statement, self._events.name, self._group, *values)


class _KeyedLetter(msgspec.Struct, frozen=True):
    id: int
    offset: int
    timestamp_ms: int | None
    digest: str


class _PartitionScan:
    """The records from the offset `start` to `end` that have the key of a dead letter."""

    def __init__(self, start: int) -> None:
        self.end = start
        self.last_id = 0
        self._ids: dict[str, list[int]] = defaultdict(list)
        """All dead letters by the digest of their key, including those before `start`."""
        self._letters: dict[int, _KeyedLetter] = {}
        self._by_key: dict[str, dict[int, int]] = {}
        """The id of the dead letter at each offset, by the digest of its key."""
        self._handled: dict[str, int] = {}
        """The offset of each key's latest record that is not a dead letter."""
        self._complete_until: dict[int, int] = {}

    def add_letters(self, letters: Iterable[_KeyedLetter]) -> None:
        """Watch the keys of dead letters, except those whose offset the scan has passed."""
        for letter in letters:
            self.last_id = max(self.last_id, letter.id)
            self._ids[letter.digest].append(letter.id)
            if letter.offset >= self.end:
                self._letters[letter.id] = letter
                self._by_key.setdefault(letter.digest, {})[letter.offset] = letter.id

    def covers(self, letters: Iterable[_KeyedLetter]) -> bool:
        return all(self._letters.get(letter.id) == letter for letter in letters)

    async def extend(self, reader: PartitionReader, position: int) -> None:
        """Read up to `position`, or as far as Kafka has records."""
        while self.end < position:
            records, end = await reader.read(self.end)
            if end <= self.end:
                return
            for offset, digest in await asyncio.to_thread(_match_keys, records, self._by_key):
                if offset < position and offset not in self._by_key[digest]:
                    self._note_handled(digest, offset)
            self.end = min(end, position)

    def has_later_record(self, letter: _KeyedLetter) -> bool:
        return self._handled.get(letter.digest, -1) > letter.offset

    def list_earlier(self, letter_id: int) -> list[int]:
        """Return the ids of the dead letters that precede a watched one with the same key."""
        letter = self._letters.get(letter_id)
        return [each for each in self._ids[letter.digest] if each < letter_id] if letter else []

    def list_later_letters(self, letters: Sequence[_KeyedLetter]) -> list[int]:
        """Return the ids of the dead letters that follow one of these with the same key."""
        first: dict[str, int] = {}
        for letter in letters:
            first[letter.digest] = min(letter.offset, first.get(letter.digest, letter.offset))
        return [
            letter_id
            for digest, after in first.items()
            for offset, letter_id in self._by_key.get(digest, {}).items()
            if offset > after
        ]

    def count_as_handled(self, ids: Iterable[int]) -> None:
        """Note dead letters that have been deleted."""
        for letter in map(self._letters.__getitem__, ids):
            self._note_handled(letter.digest, letter.offset)

    def _note_handled(self, digest: str, offset: int) -> None:
        self._handled[digest] = max(offset, self._handled.get(digest, offset))

    async def is_complete(
        self, reader: PartitionReader, letter: _KeyedLetter, position: Position
    ) -> bool:
        """Return whether the scan has seen each handled record that has a dead letter's key."""
        if not letter.offset < position.offset == self.end:
            return False
        if self._complete_until.get(letter.id) == self.end:
            return True
        record = await reader.read_one(letter.offset)
        if record is None or record.key is None:
            return False
        if (record.timestamp, _hash_key(record.key)) != (letter.timestamp_ms, letter.digest):
            return False  # the topic was recreated or truncated
        if 0 < position.initial_partitions < reader.partition_count:
            numbers = list(range(reader.partition_count))
            if DefaultPartitioner()(record.key, numbers, numbers) != record.partition:
                return False  # the added partitions may have moved the key
        self._complete_until[letter.id] = self.end
        return True


def _match_keys(
    records: Iterable[ConsumerRecord], digests: Container[str]
) -> list[tuple[int, str]]:
    """Return the offset and the key's digest of each record that has one of these keys."""
    hashed = ((each.offset, _hash_key(each.key)) for each in records if each.key is not None)
    return [(offset, digest) for offset, digest in hashed if digest in digests]


def _hash_key(key: bytes) -> str:
    return sha256(key).hexdigest()
