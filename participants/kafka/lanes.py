"""Per-partition queues of batches, with the futures that wait for their acknowledgment.

Each batch has a sequence number, the count of the branch's earlier records in that partition
(KIP-98), so a resent batch is never written twice. One batch per partition is in flight at a time.
"""

from __future__ import annotations

import asyncio
from collections import deque

from aiokafka.structs import RecordMetadata  # type: ignore[import-untyped]

from syncpoint.coordinator.errors import TransactionAborted
from syncpoint.participants.kafka.cluster import TopicPartition
from syncpoint.participants.kafka.finishing import Written
from syncpoint.participants.kafka.records import Batch, Options, Record

UNKNOWN_OFFSET = -1


class Parcel:
    """A batch awaiting acknowledgment. If `whole`, one future covers all its records."""

    __slots__ = ("batch", "bytes", "settled", "waiters", "whole")

    def __init__(self, batch: Batch, *, whole: bool = False) -> None:
        self.batch = batch
        self.whole = whole
        self.bytes: bytes | None = None
        self.settled = asyncio.get_running_loop().create_future()
        self.waiters: list[tuple[asyncio.Future[RecordMetadata], int]] = []

    def wait(self, created_ms: int = -1) -> asyncio.Future[RecordMetadata]:
        """Return a future for the metadata of the last appended record, or of the whole batch."""
        future: asyncio.Future[RecordMetadata] = asyncio.get_running_loop().create_future()
        self.waiters.append((future, created_ms))
        return future

    def written(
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

    def failed(self, failure: TransactionAborted) -> None:
        for future, _ in self.waiters:
            if not future.done():
                future.set_exception(TransactionAborted(str(failure), retryable=failure.retryable))
                future.exception()  # mark it as retrieved: the vote reports the failure
        self._settle()

    def _settle(self) -> None:
        if not self.settled.done():
            self.settled.set_result(None)


class Lane:
    """The pending batches of one branch for one partition."""

    def __init__(self, topic: str, partition: int) -> None:
        self.where = TopicPartition(topic, partition)
        self.parcels: deque[Parcel] = deque()
        self.is_added = False
        """True once AddPartitionsToTxn has succeeded for the partition."""
        self._sequence = 0
        self._first = self._last = UNKNOWN_OFFSET

    def __str__(self) -> str:
        return f"{self.where.topic}[{self.where.partition}]"

    def append(self, record: Record, options: Options) -> asyncio.Future[RecordMetadata]:
        """Append a record to the open batch, or to a new one."""
        last = self.parcels[-1] if self.parcels else None
        appended = None
        if last is not None and not last.whole:
            appended = last.batch.append_record(record)
        if last is None or appended is None:
            last = Parcel(Batch(options))
            appended = last.batch.append_record(record)
            self.parcels.append(last)
        return last.wait(appended.timestamp)

    def append_batch(self, batch: Batch) -> asyncio.Future[RecordMetadata]:
        pending = Parcel(batch, whole=True)
        self.parcels.append(pending)
        return pending.wait()

    def next_bytes(self, producer_id: int, epoch: int) -> bytes:
        """Return the encoded first batch. The bytes are cached, so every retry is identical."""
        pending = self.parcels[0]
        if pending.bytes is None:
            pending.bytes = pending.batch.build(producer_id, epoch, self._sequence)
        return pending.bytes

    def delivered(self, base_offset: int, broker_ms: int, log_start: int) -> str:
        """Complete the first batch. Returns an error message if the offset went back, else ""."""
        if base_offset != UNKNOWN_OFFSET:
            if base_offset <= self._last:
                return (
                    f"{self} was recreated, or has lost records, while the transaction wrote to it"
                )
            if self._first == UNKNOWN_OFFSET and self._sequence == 0:
                self._first = base_offset
            self._last = base_offset + self.parcels[0].batch.record_count() - 1
        pending = self.parcels.popleft()
        self._sequence += pending.batch.record_count()
        pending.written(self.where, base_offset, broker_ms, log_start)
        return ""

    def fail(self, failure: TransactionAborted) -> None:
        while self.parcels:
            self.parcels.popleft().failed(failure)

    @property
    def result(self) -> Written | None:
        """The range of records written, or None if there is none."""
        if not self._sequence:
            return None
        return Written(self.where.topic, self.where.partition, self._first, self._sequence)
