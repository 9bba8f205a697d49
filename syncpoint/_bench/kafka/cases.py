"""Transfers from a database to a topic: hand-written, and with Syncpoint in each mode.

A transfer debits one unit and sends a record whose value is the transfer's number, so that missing
and duplicate records can be detected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import msgspec
import psycopg
from aiokafka import AIOKafkaProducer

from syncpoint._bench.transfers.baselines import Connection, HandwrittenCase
from syncpoint._bench.workload import UPDATE_BALANCE, BenchCase
from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.participants.kafka import Kafka, Relay
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION, TABLE
from syncpoint.participants.postgres import PostgreSQL

DATABASE_CONCURRENCY = 8
"""The baseline's concurrency limit, equal to Syncpoint's default. Higher limits are slower."""

PUBLISH_TIMEOUT = 120.0


class BenchTopic(msgspec.Struct, frozen=True):
    """The topic that receives the records, and its bootstrap servers."""

    servers: str
    name: str


class KafkaCase(BenchCase):
    """Base class of the Kafka cases.

    Attributes:
        sent: The number of transfers started. They are numbered from 0.
        late: The number of records still unpublished when the last transfer finished, or None if
            the mode has no such delay.
    """

    late: int | None = None

    def __init__(self, topic: BenchTopic) -> None:
        BenchCase.__init__(self)
        self._topic = topic
        self.sent = 0

    def _next_value(self) -> bytes:
        self.sent += 1
        return b"%d" % (self.sent - 1)


class DualWriteBaseline(KafkaCase, HandwrittenCase):
    """Hand-written dual write: the database commits in one phase, then Kafka does.

    A crash between them loses the record. Each client has a long-lived producer with its own
    transactional id.
    """

    def __init__(self, topic: BenchTopic) -> None:
        KafkaCase.__init__(self, topic)
        HandwrittenCase.__init__(self, DATABASE_CONCURRENCY)

    async def open(self, urls: Sequence[str], clients: int) -> None:
        await super().open(urls, clients)
        self._producers: list[Any] = []
        for number in range(clients):
            producer = AIOKafkaProducer(
                bootstrap_servers=self._topic.servers, transactional_id=f"by-hand-{number}"
            )
            self._stack.push_async_callback(producer.stop)
            await producer.start()
            self._producers.append(producer)

    async def transfer(self, source: int, target: int) -> None:
        await super().transfer(source, target)
        producer = self._producers.pop()
        value = self._next_value()
        async with producer.transaction():
            await producer.send_and_wait(self._topic.name, value, key=b"%d" % source)
        self._producers.append(producer)

    async def _run_transfer(self, connections: list[Connection], source: int, target: int) -> None:
        (connection,) = connections
        await connection.execute(b"BEGIN")
        await connection.execute(UPDATE_BALANCE, (-1, source))
        await connection.execute(b"COMMIT")


class AtomicKafkaCase(KafkaCase):
    """Syncpoint with default settings and a log in a new file.

    The record is sent first, so that the brokers and the database work concurrently.
    """

    def __init__(self, topic: BenchTopic, mode: KafkaMode) -> None:
        super().__init__(topic)
        self._mode = mode

    async def open(self, urls: Sequence[str], clients: int) -> None:
        (url,) = urls
        self._ledger = ledger = PostgreSQL("ledger", url)
        self._events = events = self._create_participant()
        self._coordinator = coordinator = Coordinator(
            f"sqlite:///{self._temporary_file()}", cluster="bench", participants=[ledger, events]
        )

        @coordinator.transactional
        async def transfer(source: int) -> None:
            await events.send(self._topic.name, self._next_value(), key=b"%d" % source)
            connection = await ledger.connection()
            await connection.execute(UPDATE_BALANCE, (-1, source))

        self._transfer = transfer
        await self._open_coordinator(coordinator)

    async def transfer(self, source: int, target: int) -> None:
        await self._transfer(source)

    def _create_participant(self) -> Kafka:
        return Kafka("events", self._topic.servers, mode=self._mode)


class OutboxCase(AtomicKafkaCase):
    """Syncpoint in outbox mode, with a relay in the same process."""

    def __init__(self, topic: BenchTopic) -> None:
        super().__init__(topic, KafkaMode.OUTBOX)
        self._published = 0

    async def open(self, urls: Sequence[str], clients: int) -> None:
        with psycopg.connect(urls[0], autocommit=True) as connection:
            connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
            connection.execute(ORDERED_DEFINITION.create_sql)
        await super().open(urls, clients)
        relay = Relay(self._coordinator, self._events, progress=self._add_published)
        self._relay: asyncio.Task[None] = asyncio.create_task(relay.run())

    async def settle(self) -> None:
        self.late = self.sent - self._published
        try:
            async with asyncio.timeout(PUBLISH_TIMEOUT):
                while self._published < self.sent and not self._relay.done():
                    await asyncio.sleep(0.01)
        except TimeoutError:
            raise TransactionError(
                f"{PUBLISH_TIMEOUT:.0f} s after the last transfer, the relay has published "
                f"{self._published} of {self.sent} records"
            ) from None

    async def close(self) -> None:
        self._relay.cancel()
        with suppress(asyncio.CancelledError):
            await self._relay
        await super().close()

    def _add_published(self, published: int) -> None:
        self._published += published

    def _create_participant(self) -> Kafka:
        servers = self._topic.servers
        return Kafka("events", servers, mode=self._mode, outbox=self._ledger)


BY_HAND = "kafka-by-hand"
PREPARED = "kafka-prepared"
LAST_RESOURCE = "kafka-last-resource"
OUTBOX = "kafka-outbox"

KAFKA_CASES: dict[str, Callable[[BenchTopic], KafkaCase]] = {
    BY_HAND: DualWriteBaseline,
    PREPARED: lambda topic: AtomicKafkaCase(topic, KafkaMode.PREPARED),
    LAST_RESOURCE: lambda topic: AtomicKafkaCase(topic, KafkaMode.LAST_RESOURCE),
    OUTBOX: OutboxCase,
}
