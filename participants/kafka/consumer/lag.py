"""Count the records that a `read_committed` consumer would get after some offsets.

A difference of offsets would include transaction markers and aborted records, so a group that has
handled everything could appear to lag forever. This reads the headers of the next record batches
instead, without decompressing them. Only the offsets beyond those batches count as a record each.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import msgspec
from aiokafka import TopicPartition

from syncpoint.coordinator.errors import TransactionError, one_line
from syncpoint.coordinator.runtime.scheduling import now_ms, run_together

from ..client import requests, schemas
from ..client.cluster import KafkaCluster
from ..client.failures import required_acl
from ..client.requests import KafkaErrorCode, KafkaRequest, format_error_code

PARTITION_BYTES = 2**14, 2**17, 2**20, 2**22
"""The limit of each fetch from a partition, until one of them finds a record."""
MAX_RESPONSE_BYTES = 2**22

_HEADER = struct.Struct(">qi4xb4xhi8xqq6xi")
_LENGTH_END = 12
"""The bytes of a batch that its length does not include."""
_MAGIC = 2
_TRANSACTIONAL = 0x10
_CONTROL = 0x20


class PartitionLag(msgspec.Struct, frozen=True):
    """Kafka's part of a `PartitionStatus`."""

    lag: int | None = None
    end_offset: int | None = None
    age_seconds: float = 0.0
    problem: str = ""
    monitored: bool = True
    may_be_dropped: bool = False
    """True if the problem is typical of a topic that the group no longer reads."""

    @classmethod
    def from_error(cls, error: TransactionError) -> PartitionLag:
        return cls(problem=one_line(error))

    @classmethod
    def from_code(cls, partition: TopicPartition, code: int) -> PartitionLag:
        name = f"{partition.topic}/{partition.partition}"
        if required_acl(code):
            problem = f"the ACL Read on {partition.topic} is missing"
            return cls(problem=problem, monitored=False, may_be_dropped=True)
        if code == KafkaErrorCode.OFFSET_OUT_OF_RANGE:
            return cls(problem=f"{name} no longer has the group's offset", may_be_dropped=True)
        if code == KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
            return cls(problem=f"{name} does not exist", may_be_dropped=True)
        return cls(problem=f"{name}: {format_error_code(code)}")


class _BatchHeader(NamedTuple):
    base_offset: int
    length: int
    magic: int
    attributes: int
    last_offset_delta: int
    max_timestamp: int
    producer_id: int
    records: int


async def measure_lag(
    cluster: KafkaCluster,
    offsets: Mapping[TopicPartition, int],
    found: dict[TopicPartition, PartitionLag],
) -> None:
    """Add each partition's lag to `found`, where it survives a timeout at another broker."""
    topics = sorted({topic for topic, _ in offsets})
    metadata = await cluster.request_any_broker(requests.metadata(topics, create=False))
    codes = {topic.name: topic.error_code for topic in metadata.topics}
    leaders = {
        (topic.name, row.partition_index): row.leader_id
        for topic in metadata.topics
        for row in topic.partitions
    }
    by_leader: dict[int, dict[TopicPartition, int]] = {}
    for partition, offset in offsets.items():
        if partition not in leaders:
            code = codes[partition.topic] or KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION
            found[partition] = PartitionLag.from_code(partition, code)
        elif leaders[partition] < 0:
            code = KafkaErrorCode.LEADER_NOT_AVAILABLE
            found[partition] = PartitionLag.from_code(partition, code)
        else:
            by_leader.setdefault(leaders[partition], {})[partition] = offset
    await run_together(
        *(_measure_at_leader(cluster, leader, led, found) for leader, led in by_leader.items())
    )


async def _measure_at_leader(
    cluster: KafkaCluster,
    leader: int,
    pending: dict[TopicPartition, int],
    found: dict[TopicPartition, PartitionLag],
) -> None:
    for max_bytes in PARTITION_BYTES:
        try:
            response = await cluster.request(leader, build_fetch(pending, max_bytes))
        except TransactionError as error:
            found.update(dict.fromkeys(pending, PartitionLag.from_error(error)))
            return
        for topic, rows in response.topics:
            for row in rows:
                partition = TopicPartition(topic, row.partition_index)
                offset = pending.pop(partition)
                if row.error_code:
                    found[partition] = PartitionLag.from_code(partition, row.error_code)
                    continue
                found[partition], continue_at = _parse_lag(row, offset)
                if continue_at is not None:
                    pending[partition] = continue_at
        if not pending:
            return


def build_fetch(offsets: Mapping[TopicPartition, int], max_bytes: int) -> KafkaRequest:
    """Build a `read_committed` Fetch that has no session and does not wait."""
    topics: dict[str, list[tuple[int, ...]]] = {}
    for (topic, number), offset in offsets.items():
        topics.setdefault(topic, []).append((number, -1, offset, -1, max_bytes))
    return KafkaRequest(
        "Fetch", schemas.FETCH, -1, 0, 0, MAX_RESPONSE_BYTES, 1, 0, -1, list(topics.items()), []
    )


def _parse_lag(row: Any, offset: int) -> tuple[PartitionLag, int | None]:
    """Return a fetched partition's lag, and where to look further for its first record."""
    records = 0
    age_seconds = 0.0
    for batch, is_visible in _iter_batches(row.records, row.aborted_transactions or ()):
        end = batch.base_offset + batch.last_offset_delta + 1
        if is_visible and batch.records:
            if not records and batch.max_timestamp > 0:
                age_seconds = max(now_ms() - batch.max_timestamp, 0) / 1000
            records += min(batch.records, end - offset)
        offset = end
    unread = max(row.last_stable_offset - offset, 0)
    lag = PartitionLag(records + unread, row.last_stable_offset, age_seconds)
    return lag, offset if unread and not records else None


def _iter_batches(content: bytes, aborted: Iterable[Any]) -> Iterator[tuple[_BatchHeader, bool]]:
    """Yield each batch's header, and whether consumers get its records."""
    upcoming = sorted(aborted, key=lambda transaction: transaction.first_offset, reverse=True)
    aborting: set[int] = set()
    start = 0
    while start + _HEADER.size <= len(content):
        batch = _BatchHeader(*_HEADER.unpack_from(content, start))
        if batch.magic != _MAGIC:  # older formats have no transactions, so offsets are records
            return
        while upcoming and upcoming[-1].first_offset <= batch.base_offset:
            aborting.add(upcoming.pop().producer_id)
        if batch.attributes & _CONTROL:
            aborting.discard(batch.producer_id)
            yield batch, False
        else:
            yield batch, not (batch.attributes & _TRANSACTIONAL and batch.producer_id in aborting)
        start += _LENGTH_END + batch.length
