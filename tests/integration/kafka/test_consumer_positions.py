"""A consumer commits where it starts, and stops if an offset no longer means the same record."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Any

import pytest
from aiokafka import AIOKafkaProducer, ConsumerRecord, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient, NewPartitions, RecordsToDelete

from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka, PositionLost
from syncpoint.participants.kafka.consumer.offsets import Position, fetch_positions
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.participants.kafka.billing import QUICK, notes, publish, running
from tests.support.servers.kafka import NewBrokers, new_topic, read_committed
from tests.support.servers.kafka_versions import LATEST, MODE, VERSION
from tests.support.waiting import PATIENCE, until


class Reader:
    """A group that is named after its topic and collects the values that it handles."""

    def __init__(self, brokers: Brokers, topic: str) -> None:
        self.servers, self.topic = brokers.bootstrap_servers, topic
        self.events = Kafka("events", self.servers, mode=MODE)
        self.coordinator = Coordinator("memory:", cluster="shop", participants=[self.events])
        self.handled: list[str] = []

    def consumer(self, **options: Any) -> Consumer:
        options |= {"timeout": PATIENCE, "fetch_max_wait_ms": 50, **QUICK}
        return Consumer(self.coordinator, self.events, self.topic, self.topic, **options)

    async def handle(self, record: ConsumerRecord) -> None:
        self.handled.append(record.value.decode())

    async def positions(self) -> dict[int, Position]:
        cluster = await self.events._connect_cluster()
        return await fetch_positions(cluster, self.topic, self.topic, [0, 1], stable=False)

    async def until_committed(self, *offsets: int) -> None:
        async def is_committed() -> bool:
            found = await self.positions()
            return {n: position.offset for n, position in found.items()} == dict(enumerate(offsets))

        await until(is_committed)

    async def consume_to(self, *offsets: int, **options: Any) -> None:
        async with running(self.consumer(**options), self.handle):
            await self.until_committed(*offsets)

    async def expect_loss(self, reason: str, **options: Any) -> None:
        before = list(self.handled)
        with pytest.raises(PositionLost, match=f"{self.topic}/0: .*{reason}.*reset='earliest'"):
            await asyncio.wait_for(self.consumer(**options).run(self.handle), PATIENCE)
        assert self.handled == before

    async def set_offset(self, offset: int, metadata: str = "") -> None:
        async with self.coordinator.transaction(timeout=PATIENCE):
            await self.events.send_offsets({(self.topic, 0): (offset, metadata)}, self.topic)
        await self.until_committed(offset)


@pytest.fixture
async def reader(broker: Brokers, topic: str) -> AsyncIterator[Reader]:
    reader = Reader(broker, topic)
    async with reader.coordinator:
        await publish(reader.servers, topic, notes(0, 3))
        yield reader


@asynccontextmanager
async def admin_of(reader: Reader) -> AsyncIterator[AIOKafkaAdminClient]:
    admin = AIOKafkaAdminClient(bootstrap_servers=reader.servers)
    try:
        await admin.start()
        yield admin
    finally:
        await admin.close()


async def delete_records(reader: Reader, before: int) -> None:
    async with admin_of(reader) as admin:
        await admin.delete_records({TopicPartition(reader.topic, 0): RecordsToDelete(before)})


async def recreate(broker: Brokers, reader: Reader) -> None:
    async with admin_of(reader) as admin:
        await admin.delete_topics([reader.topic])

        async def is_deleted() -> bool:
            return reader.topic not in await admin.list_topics()

        await until(is_deleted)
    await asyncio.to_thread(broker.create_topic, reader.topic)
    await publish(reader.servers, reader.topic, notes(10, 15))


async def test_start_latest_is_committed_and_added_partition_starts_at_beginning(
    broker: Brokers, reader: Reader
) -> None:
    await reader.consume_to(3, start="latest")
    await publish(reader.servers, reader.topic, ["while stopped"])
    async with admin_of(reader) as admin:
        await admin.create_partitions({reader.topic: NewPartitions(2)})
    async with AIOKafkaProducer(bootstrap_servers=reader.servers, metadata_max_age_ms=100) as p:

        async def has_grown() -> bool:
            return 1 in await p.partitions_for(reader.topic)

        await until(has_grown)
        await p.send_and_wait(reader.topic, b"added", partition=1)
    successor = Reader(broker, reader.topic)  # has another decision log
    async with successor.coordinator:
        await successor.consume_to(4, 1, start="latest")
    assert (reader.handled, sorted(successor.handled)) == ([], ["added", "while stopped"])


async def test_start_latest_applies_beside_offset_of_earlier_release(broker: Brokers) -> None:
    reader = Reader(broker, new_topic(broker, 2))
    async with reader.coordinator:
        async with AIOKafkaProducer(bootstrap_servers=reader.servers) as producer:
            for number in (0, 0, 1):
                await producer.send_and_wait(reader.topic, b"%d" % number, partition=number)
        await reader.set_offset(1)
        await reader.consume_to(2, 1, start="latest")
    assert reader.handled == ["0"]


async def test_start_latest_reads_topic_created_later_from_beginning(
    broker: Brokers, reader: Reader
) -> None:
    later = f"{reader.topic}-later"
    topics = [later, reader.topic]
    consumer = Consumer(reader.coordinator, reader.events, topics, reader.topic, start="latest")
    async with running(consumer, reader.handle):
        await reader.until_committed(3)
    await asyncio.to_thread(broker.create_topic, later)
    await publish(reader.servers, later, ["first"])

    async def is_committed() -> bool:
        cluster = await reader.events._connect_cluster()
        found = await fetch_positions(cluster, reader.topic, later, [0], stable=False)
        return bool(found) and found[0].offset == 1

    async with running(consumer, reader.handle):
        await until(is_committed)
    assert reader.handled == ["first"]


async def test_record_is_committed_together_with_its_marker(reader: Reader) -> None:
    async with reader.coordinator.transaction(timeout=PATIENCE):
        await reader.events.send(reader.topic, b"003")
    await read_committed(reader.servers, reader.topic)  # waits for the marker
    await publish(reader.servers, reader.topic, ["fails"])
    consumer = reader.consumer(value_deserializer=lambda value: b"%d" % int(value))
    with pytest.raises(ValueError, match="fails"):
        await asyncio.wait_for(consumer.run(reader.handle), PATIENCE)
    await reader.until_committed(5)


async def test_lag_reaches_zero_past_markers_and_aborted_records(reader: Reader) -> None:
    async with AIOKafkaProducer(
        bootstrap_servers=reader.servers, transactional_id=reader.topic
    ) as producer:
        for end in (producer.commit_transaction, producer.abort_transaction):
            await producer.begin_transaction()
            await producer.send_and_wait(reader.topic, end.__name__.encode())
            await end()
    await reader.consume_to(7)
    assert reader.handled == [*notes(0, 3), "commit_transaction"]


@pytest.mark.long
async def test_topic_recreated_while_stopped_needs_reset(broker: Brokers, reader: Reader) -> None:
    await reader.consume_to(3)
    await recreate(broker, reader)
    await reader.expect_loss("recreated", start="latest")
    await reader.consume_to(5, reset="earliest")
    assert reader.handled == notes(0, 3) + notes(10, 15)


async def test_topic_recreated_with_more_records_stops_running_consumer(
    broker: Brokers, reader: Reader
) -> None:
    async with running(reader.consumer(), reader.handle) as task:
        await reader.until_committed(3)
        # Blocks the consumer's loop, so that it never sees the topic missing or short.
        with ThreadPoolExecutor() as executor:
            executor.submit(asyncio.run, recreate(broker, reader)).result()
        await until(task.done)
        assert isinstance(task.exception(), PositionLost)
    assert reader.handled == notes(0, 3)


async def test_records_deleted_before_handling_need_reset(
    reader: Reader, caplog: pytest.LogCaptureFixture
) -> None:
    await reader.set_offset(0)
    await delete_records(reader, 2)
    await reader.expect_loss("from its offset 0 up to 2 were deleted")
    await reader.consume_to(3, reset="latest")
    assert reader.handled == [] and f"resets {reader.topic}/0 to offset 3" in caplog.text


async def test_offset_of_earlier_release_before_deleted_marker_only_warns(
    reader: Reader, caplog: pytest.LogCaptureFixture
) -> None:
    async with reader.coordinator.transaction(timeout=PATIENCE):
        await reader.events.send(reader.topic, b"003")
    await read_committed(reader.servers, reader.topic)  # waits for the marker
    await reader.set_offset(4)
    await delete_records(reader, 5)
    await publish(reader.servers, reader.topic, ["new"])
    await reader.consume_to(6)
    assert reader.handled == ["new"] and f"resets {reader.topic}/0 to offset 5" in caplog.text
    await publish(reader.servers, reader.topic, ["deleted"])
    await delete_records(reader, 7)
    await reader.expect_loss("from its offset 6 up to 7 were deleted")


async def test_copied_offsets_stop_consumer_until_operator_sets_them(reader: Reader) -> None:
    await reader.set_offset(9)
    await reader.expect_loss("offset 9 is not in the log")
    await reader.set_offset(*Position(1, "0f" * 16, 0, 1).encode())
    await reader.expect_loss("offset 1 is from another topic")
    await reader.set_offset(2)
    await reader.consume_to(3)
    assert reader.handled == ["002"]


@pytest.mark.long
async def test_truncated_log_that_grew_again_needs_reset(new_brokers: NewBrokers) -> None:
    brokers = new_brokers()
    reader = Reader(brokers, new_topic(brokers))
    async with reader.coordinator:
        await publish(reader.servers, reader.topic, notes(0, 2))
        (segment,) = brokers[0]._directory.rglob(f"{reader.topic}-0/*.log")
        size = segment.stat().st_size
        await publish(reader.servers, reader.topic, notes(2, 4))
        await reader.consume_to(4)
        await asyncio.to_thread(brokers.restart)
        await publish(reader.servers, reader.topic, notes(4, 5))
        await reader.consume_to(5)  # an election alone loses nothing
        brokers.kill()
        os.truncate(segment, size)
        (segment.parent / "leader-epoch-checkpoint").write_text("0\n1\n0 0\n")
        await asyncio.to_thread(brokers.start)
        if VERSION != LATEST:
            # Kafka 3 may keep the leader epoch of a killed sole replica, which hides the loss.
            await asyncio.to_thread(brokers.restart)
        await publish(reader.servers, reader.topic, notes(10, 15))
        await reader.expect_loss("offset 5 was truncated from the log at 2")
        await reader.consume_to(7, reset="earliest")
    assert reader.handled == notes(0, 5) + notes(10, 15)
