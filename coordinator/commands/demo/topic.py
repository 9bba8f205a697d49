"""The demo's Kafka topic, as a consumer sees it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import msgspec
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer  # type: ignore[import-untyped]

from syncpoint.participants.kafka import messages
from syncpoint.participants.kafka.cluster import Cluster
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.location import Location

NAME = "transfers"
BY_HAND = "transfers-by-hand"
"""The transactional id of the hand-written program."""
SETTLE_SECONDS_MAX = 10.0


class Seen(msgspec.Struct):
    """State of the topic for a read-committed consumer.

    Attributes:
        records: The number of visible records.
        blocked_offsets: The number of offsets from the first open transaction onwards.
        open_transactions: The transactional ids with an open transaction.
    """

    records: int
    waiting: int
    is_open: list[str]


class Topic:
    """A single-partition topic, created on running brokers."""

    def __init__(self, brokers: Brokers) -> None:
        self.servers = brokers.bootstrap_servers
        brokers.create_topic(NAME)

    def look(self) -> Seen:
        """Return the topic's current contents."""
        return asyncio.run(self._look())

    def settle(self) -> Seen:
        """Return the contents once no transaction is open, or after `SETTLE_TIMEOUT`.

        Brokers acknowledge a commit when it is decided; consumers see it a moment later.
        """
        deadline = time.monotonic() + SETTLE_SECONDS_MAX
        while True:
            contents = self.look()
            if not (contents.waiting or contents.is_open) or time.monotonic() > deadline:
                return contents

    def start_again_by_hand(self) -> None:
        """Start the hand-written program's producer again, which aborts its open transaction."""
        asyncio.run(self._start_again())

    async def _look(self) -> Seen:
        async with self._reader("read_uncommitted") as all_records:
            written = await _end(all_records)
        async with self._reader("read_committed") as consumer:
            end, records = await _end(consumer), 0
            (partition,) = consumer.assignment()
            while await consumer.position(partition) < end:
                batches = await consumer.getmany(timeout_ms=100)
                records += sum(len(batch) for batch in batches.values())
        return Seen(records, written - end, await self._open_transactions())

    async def _open_transactions(self) -> list[str]:
        cluster = Cluster("events", Location.of("events", self.servers))
        try:
            await cluster.open()
            responses = await cluster.ask_every_broker(
                lambda: messages.list_transactions(["Ongoing"])
            )
        finally:
            await cluster.close()
        return [str(state[0]) for response in responses for state in response.transaction_states]

    async def _start_again(self) -> None:
        producer = AIOKafkaProducer(bootstrap_servers=self.servers, transactional_id=BY_HAND)
        try:
            await producer.start()
        finally:
            await producer.stop()

    @asynccontextmanager
    async def _reader(self, isolation_level: str) -> AsyncIterator[Any]:
        consumer = AIOKafkaConsumer(
            NAME,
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


async def _end(consumer: Any) -> int:
    """Return the topic's end offset at this consumer's isolation level."""
    (end,) = (await consumer.end_offsets(list(consumer.assignment()))).values()
    return int(end)
