"""The demo's Kafka topic, as a consumer sees it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer

from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Brokers

TOPIC_NAME = "transfers"
HANDWRITTEN_TRANSACTIONAL_ID = "transfers-by-hand"
"""The transactional id of the hand-written program."""
SETTLE_TIMEOUT = 10.0


class TopicContents(msgspec.Struct):
    """State of the topic for a read-committed consumer.

    Attributes:
        records: The number of visible records.
        blocked_offsets: The number of offsets from the first open transaction onwards.
        open_transactions: The transactional ids with an open transaction.
    """

    records: int
    blocked_offsets: int
    open_transactions: list[str]


class DemoTopic:
    """A single-partition topic, created on running brokers."""

    def __init__(self, brokers: Brokers) -> None:
        self.servers = brokers.bootstrap_servers
        brokers.create_topic(TOPIC_NAME)

    def read(self) -> TopicContents:
        """Return the topic's current contents."""
        return asyncio.run(self._read())

    def settle(self) -> TopicContents:
        """Return the contents once no transaction is open, or after `SETTLE_TIMEOUT`.

        Brokers acknowledge a commit when it is decided; consumers see it a moment later.
        """
        deadline = time.monotonic() + SETTLE_TIMEOUT
        while True:
            contents = self.read()
            if (
                not (contents.blocked_offsets or contents.open_transactions)
                or time.monotonic() > deadline
            ):
                return contents

    def restart_handwritten_producer(self) -> None:
        """Start the hand-written program's producer again, which aborts its open transaction."""
        asyncio.run(self._restart_producer())

    async def _read(self) -> TopicContents:
        async with self._open_consumer("read_uncommitted") as all_records:
            written = await _get_end_offset(all_records)
        async with self._open_consumer("read_committed") as consumer:
            end, records = await _get_end_offset(consumer), 0
            (partition,) = consumer.assignment()
            while await consumer.position(partition) < end:
                batches = await consumer.getmany(timeout_ms=100)
                records += sum(len(batch) for batch in batches.values())
        return TopicContents(records, written - end, await self._list_open_transactions())

    async def _list_open_transactions(self) -> list[str]:
        cluster = KafkaCluster("events", KafkaConnectionConfig.from_options("events", self.servers))
        try:
            await cluster.open()
            responses = await cluster.request_all_brokers(
                lambda: requests.list_transactions(["Ongoing"])
            )
        finally:
            await cluster.close()
        return [str(state[0]) for response in responses for state in response.transaction_states]

    async def _restart_producer(self) -> None:
        producer = AIOKafkaProducer(
            bootstrap_servers=self.servers, transactional_id=HANDWRITTEN_TRANSACTIONAL_ID
        )
        try:
            await producer.start()
        finally:
            await producer.stop()

    @asynccontextmanager
    async def _open_consumer(self, isolation_level: str) -> AsyncIterator[Any]:
        consumer = AIOKafkaConsumer(
            TOPIC_NAME,
            bootstrap_servers=self.servers,
            isolation_level=isolation_level,
            auto_offset_reset="earliest",
            fetch_max_wait_ms=50,
        )
        try:
            await consumer.start()
            yield consumer
        finally:
            await consumer.stop()


async def _get_end_offset(consumer: Any) -> int:
    """Return the topic's end offset at this consumer's isolation level."""
    (end,) = (await consumer.end_offsets(list(consumer.assignment()))).values()
    return int(end)
