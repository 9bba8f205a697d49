"""A service in mode `outbox` that copies the numbers in a topic to the table `handled`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any, Self

from aiokafka import AIOKafkaProducer, ConsumerRecord

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements
from tests.support.servers.kafka import new_topic
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

CREATE_HANDLED = "CREATE TABLE IF NOT EXISTS handled (id serial PRIMARY KEY, number int)"
INSERT_HANDLED = "INSERT INTO public.handled (number) VALUES (%s)"
CONSUMER_OPTIONS = {"timeout": PATIENCE, "heartbeat_interval_ms": 200, "fetch_max_wait_ms": 50}


class ConsumedTopic:
    """A new topic and group, and a database with their tables and a decision log."""

    def __init__(
        self, brokers: Brokers, url: str, partitions: int = 1, *, create_tables: bool = True
    ) -> None:
        self.servers = brokers.bootstrap_servers
        self.url = url
        self.partitions = partitions
        self.topic = new_topic(brokers, partitions)
        self.group = f"billing-{self.topic}"
        self.log = f"{url}?schema=log_{self.topic}"
        self.query(CREATE_HANDLED)
        if create_tables:
            self.query(";".join(schema_statements(ConsumingService(self).coordinator)))

    def query(self, statement: str) -> list[Any]:
        return query(self.url, statement)

    async def produce(self, numbers: Iterable[int], **options: Any) -> None:
        """Send each number as text, to the partition `number % partitions`."""
        async with AIOKafkaProducer(bootstrap_servers=self.servers) as producer:
            deliveries = [
                await producer.send(
                    self.topic, b"%d" % number, partition=number % self.partitions, **options
                )
                for number in numbers
            ]
            await asyncio.gather(*deliveries)

    def read_handled(self) -> list[int]:
        return [number for (number,) in self.query("SELECT number FROM handled ORDER BY id")]

    def read_positions(self) -> dict[int, int]:
        """Return the offsets in the group's rows, by partition."""
        select = "SELECT partition, next_offset FROM syncpoint_position"
        return dict(self.query(f"{select} WHERE group_id = '{self.group}'"))

    async def expect(self, numbers: Iterable[int]) -> None:
        """Wait for as many rows, and check that they are these, in order within each partition."""
        expected = self._sort_by_partition(numbers)
        await until(lambda: len(self.read_handled()) >= len(expected))
        found = self._sort_by_partition(self.read_handled())
        assert found == expected, f"handled {found}, not {expected}"

    def _sort_by_partition(self, numbers: Iterable[int]) -> list[int]:
        return sorted(numbers, key=lambda number: number % self.partitions)


class ConsumingService:
    """One process of the application. `async with` opens its coordinator."""

    def __init__(
        self,
        orders: ConsumedTopic,
        database: PostgreSQL | None = None,
        *,
        others: Iterable[Any] = (),
        name: str = "events",
        mode: str = "outbox",
        log: str | None = None,
        **options: Any,
    ) -> None:
        self.orders = orders
        self.database = database or PostgreSQL("shop", orders.url)
        outbox = self.database if mode == "outbox" else None
        self.events = Kafka(name, orders.servers, mode=mode, outbox=outbox)
        participants = [self.database, self.events, *others]
        self.coordinator = Coordinator(
            log or orders.log, cluster="shop", participants=participants, **options
        )

    async def __aenter__(self) -> Self:
        await self.coordinator.__aenter__()
        return self

    async def __aexit__(self, *details: Any) -> None:
        await self.coordinator.__aexit__(*details)

    async def handle(self, record: ConsumerRecord) -> None:
        connection = await self.database.connection()
        await connection.execute(INSERT_HANDLED, [int(record.value)])

    def handle_blocking(self, record: ConsumerRecord) -> None:
        self.database.blocking.connection().execute(INSERT_HANDLED, [int(record.value)])

    def create_consumer(self, **options: Any) -> Consumer:
        orders = self.orders
        options = CONSUMER_OPTIONS | options
        return Consumer(self.coordinator, self.events, orders.topic, orders.group, **options)

    @asynccontextmanager
    async def running(
        self, handle: Callable[..., Any] | None = None, **options: Any
    ) -> AsyncIterator[Consumer]:
        """Run a consumer during the block, which fails as soon as the consumer does."""
        consumer = self.create_consumer(**options)
        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(consumer.run(handle or self.handle))
            yield consumer
            task.cancel()

    async def run_until_error(
        self, handle: Callable[..., Any] | None = None, **options: Any
    ) -> None:
        """Run a consumer, and raise the exception that stops it."""
        async with asyncio.timeout(PATIENCE):
            await self.create_consumer(**options).run(handle or self.handle)
