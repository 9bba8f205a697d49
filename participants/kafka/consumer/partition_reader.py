"""Read a partition's committed records at any offset, without joining a group."""

from __future__ import annotations

import asyncio

from aiokafka import TopicPartition
from aiokafka.errors import KafkaError
from aiokafka.structs import ConsumerRecord

from syncpoint.coordinator.errors import TransactionError, one_line

from ..client import aiokafka_compat, requests
from ..client.cluster import KafkaCluster, RequestRefused
from ..client.failures import KafkaUnavailable, raise_for_code
from ..client.requests import KafkaErrorCode
from .lag import build_fetch

FETCH_BYTES = 2**20
SINGLE_RECORD_BYTES = 2**14
"""A broker returns the first batch even if that is larger."""


class PartitionReader:
    """One pass over a partition. `partition_count` is that of its topic, after the first read."""

    def __init__(self, cluster: KafkaCluster, partition: TopicPartition) -> None:
        self.partition = partition
        self.partition_count = 0
        self._cluster = cluster
        self._name = f"{partition.topic}/{partition.partition}"
        self._leader: int | None = None
        self._fetched: dict[int, ConsumerRecord] = {}

    async def read(
        self, offset: int, max_bytes: int = FETCH_BYTES
    ) -> tuple[list[ConsumerRecord], int]:
        """Return the next records that still exist, and the offset at which to continue.

        That is `offset` itself at the end of the partition, or if there is no such partition.
        """
        leader = await self._find_leader()
        if leader is None:
            return [], offset
        fetch = build_fetch({self.partition: offset}, max_bytes)
        response = await self._cluster.request(leader, fetch)
        if not response.topics:
            raise KafkaUnavailable(f"a quota has delayed the records of {self._name}")
        ((_, (row,)),) = response.topics
        if row.error_code == KafkaErrorCode.OFFSET_OUT_OF_RANGE:
            return [], max(offset, await self._read_first_offset(leader))
        raise_for_code(row.error_code, f"the records of {self._name}")
        aborted = [(each.producer_id, each.first_offset) for each in row.aborted_transactions or ()]
        fetched = self.partition, bytes(row.records), aborted, offset
        try:
            return await asyncio.to_thread(aiokafka_compat.decode_records, *fetched)
        except KafkaError as error:  # such as a missing library for the compression
            raise TransactionError(f"cannot decode {self._name}: {one_line(error)}") from error

    async def read_one(self, offset: int) -> ConsumerRecord | None:
        """Return the record at an offset, or None if Kafka no longer has it."""
        if offset not in self._fetched:
            records, _ = await self.read(offset, SINGLE_RECORD_BYTES)
            self._fetched = {record.offset: record for record in records}
        return self._fetched.get(offset)

    async def _find_leader(self) -> int | None:
        if self._leader is None:
            if not self._cluster.identity:
                await self._cluster.open()
            try:
                topic = await self._cluster.topic(self.partition.topic)
            except RequestRefused as error:
                if error.code != KafkaErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                    raise
                return None
            self.partition_count = len(topic.partitions)
            self._leader = topic.leaders.get(self.partition.partition)
            if self._leader is None and self.partition.partition in topic.partitions:
                raise KafkaUnavailable(f"{self._name} has no leader")
        return self._leader

    async def _read_first_offset(self, leader: int) -> int:
        topic, number = self.partition
        request = requests.list_offsets({topic: [number]}, requests.EARLIEST)
        ((_, (row,)),) = (await self._cluster.request(leader, request)).topics
        raise_for_code(row.error_code, f"the first offset of {self._name}")
        return int(row.offset)
