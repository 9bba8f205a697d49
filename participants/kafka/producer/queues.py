"""Per-partition queues of batches, with the futures that wait for their acknowledgment.

Each batch has a sequence number, the count of the branch's earlier records in that partition
(KIP-98), so a resent batch is never written twice. One batch per partition is in flight at a time.
"""

from __future__ import annotations

import asyncio
from collections import deque

from aiokafka.structs import RecordMetadata

from syncpoint.coordinator.errors import TransactionAborted

from ..client.cluster import TopicPartition
from ..twophase.completion import WrittenRange
from .records import Batch, KafkaRecord, ProducerOptions

UNKNOWN_OFFSET = -1


class PendingBatch:
    """A batch awaiting acknowledgment. If `whole`, one future covers all its records."""

    __slots__ = ("batch", "bytes", "settled", "waiters", "whole")

    def __init__(self, batch: Batch, *, whole: bool = False) -> None:
        self.batch = batch
        self.whole = whole
        self.bytes: bytes | None = None
        self.settled = asyncio.get_running_loop().create_future()
        self.waiters: list[tuple[asyncio.Future[RecordMetadata], int]] = []

    def add_waiter(self, created_ms: int = -1) -> asyncio.Future[RecordMetadata]:
        """Return a future for the metadata of the last appended record, or of the whole batch."""
        future: asyncio.Future[RecordMetadata] = asyncio.get_running_loop().create_future()
        self.waiters.append((future, created_ms))
        return future

    def complete(
        self, topic_partition: TopicPartition, base_offset: int, broker_ms: int, log_start: int
    ) -> None:
        for index, (future, created_ms) in enumerate(self.waiters):
            if not future.done():
                offset = (
                    base_offset
                    if base_offset == UNKNOWN_OFFSET or self.whole
                    else base_offset + index
                )
                is_create_time = broker_ms == -1
                timestamp = created_ms if is_create_time else broker_ms
                future.set_result(
                    RecordMetadata(
                        *topic_partition,
                        topic_partition,
                        offset,
                        timestamp,
                        0 if is_create_time else 1,
                        log_start,
                    )
                )
        self._settle()

    def fail(self, failure: TransactionAborted) -> None:
        for future, _ in self.waiters:
            if not future.done():
                future.set_exception(TransactionAborted(str(failure), retryable=failure.retryable))
                future.exception()  # mark it as retrieved: the vote reports the failure
        self._settle()

    def _settle(self) -> None:
        if not self.settled.done():
            self.settled.set_result(None)


class PartitionQueue:
    """The pending batches of one branch for one partition."""

    def __init__(self, topic: str, partition: int) -> None:
        self.topic_partition = TopicPartition(topic, partition)
        self.batches: deque[PendingBatch] = deque()
        self.is_added = False
        """True once AddPartitionsToTxn has succeeded for the partition."""
        self._sequence = 0
        self._first_offset = self._last_offset = UNKNOWN_OFFSET

    def __str__(self) -> str:
        return f"{self.topic_partition.topic}[{self.topic_partition.partition}]"

    def append(
        self, record: KafkaRecord, options: ProducerOptions
    ) -> asyncio.Future[RecordMetadata]:
        """Append a record to the open batch, or to a new one."""
        last = self.batches[-1] if self.batches else None
        appended = None
        if last is not None and not last.whole:
            appended = last.batch.append_record(record)
        if last is None or appended is None:
            last = PendingBatch(Batch(options))
            appended = last.batch.append_record(record)
            self.batches.append(last)
        return last.add_waiter(appended.timestamp)

    def append_batch(self, batch: Batch) -> asyncio.Future[RecordMetadata]:
        pending = PendingBatch(batch, whole=True)
        self.batches.append(pending)
        return pending.add_waiter()

    def encode_next(self, producer_id: int, epoch: int) -> bytes:
        """Return the encoded first batch. The bytes are cached, so every retry is identical."""
        pending = self.batches[0]
        if pending.bytes is None:
            pending.bytes = pending.batch.build(producer_id, epoch, self._sequence)
        return pending.bytes

    def acknowledge(self, base_offset: int, broker_ms: int, log_start: int) -> str:
        """Complete the first batch. Returns an error message if the offset went back, else ""."""
        if base_offset != UNKNOWN_OFFSET:
            if base_offset <= self._last_offset:
                return (
                    f"{self} was recreated, or has lost records, while the transaction wrote to it"
                )
            if self._first_offset == UNKNOWN_OFFSET and self._sequence == 0:
                self._first_offset = base_offset
            self._last_offset = base_offset + self.batches[0].batch.record_count() - 1
        pending = self.batches.popleft()
        self._sequence += pending.batch.record_count()
        pending.complete(self.topic_partition, base_offset, broker_ms, log_start)
        return ""

    def fail(self, failure: TransactionAborted) -> None:
        while self.batches:
            self.batches.popleft().fail(failure)

    @property
    def result(self) -> WrittenRange | None:
        """The range of records written, or None if there is none."""
        if not self._sequence:
            return None
        return WrittenRange(
            self.topic_partition.topic,
            self.topic_partition.partition,
            self._first_offset,
            self._sequence,
        )
