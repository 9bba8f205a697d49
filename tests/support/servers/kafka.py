"""Real Kafka brokers: one is started on first use and shared by a test process.

A broker that cannot start fails the test that requested it, with the reason. Every test has a
separate topic, so transactions that earlier tests left open do not affect it.
"""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager

import pytest
from aiokafka import AIOKafkaConsumer, ConsumerRecord, TopicPartition

from syncpoint.participants.kafka.client.aiokafka_compat import stop_consumer
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.waiting import until

# By default, the broker checks for timed-out transactions only every 10 s.
QUICK = {"transaction.abort.timed.out.transaction.cleanup.interval.ms": "500"}
SETTLE_TIMEOUT = 60.0

NewBrokers = Callable[..., Brokers]


@pytest.fixture(scope="session")
def kafka_brokers() -> Iterator[Brokers]:
    """One running broker for the whole process."""
    with VersionedBrokers(settings=QUICK) as brokers:
        yield brokers


@pytest.fixture
def broker(kafka_brokers: Brokers) -> Brokers:
    """The shared broker, running again if an earlier test stopped or paused it."""
    kafka_brokers.resume()
    return kafka_brokers.start()


@pytest.fixture
def topic(broker: Brokers) -> str:
    """A new topic with one partition on `broker`."""
    return new_topic(broker)


@pytest.fixture
def new_brokers() -> Iterator[NewBrokers]:
    """A factory of brokers for one test. It takes the arguments of `VersionedBrokers`."""
    with ExitStack() as stack:
        yield lambda *args, **options: stack.enter_context(VersionedBrokers(*args, **options))


def new_topic(brokers: Brokers, partitions: int = 1, **settings: object) -> str:
    """Create a topic with a unique name."""
    return brokers.create_topic(f"t{secrets.token_hex(6)}", partitions, **settings)


async def read_committed(servers: str, topic: str) -> list[ConsumerRecord]:
    """Return the committed records, by partition and offset, once no transaction is open.

    The EndTxn response arrives before the markers are written, so this waits for them. It times out
    if a transaction stays open.
    """

    async def is_settled() -> bool:
        return not await stable_offset_lag(servers, topic)

    await until(is_settled, timeout=SETTLE_TIMEOUT)
    return await read_visible(servers, topic)


async def read_visible(servers: str, topic: str) -> list[ConsumerRecord]:
    """Return the records that a `read_committed` consumer sees now."""
    return await _read(servers, topic, "read_committed")


async def read_written(servers: str, topic: str) -> list[ConsumerRecord]:
    """Return all records: committed, open and aborted."""
    return await _read(servers, topic, "read_uncommitted")


async def stable_offset_lag(servers: str, topic: str) -> int:
    """Return the number of offsets between the last stable offset and the high watermark."""
    async with _reader(servers, topic, "read_committed") as committed:
        stable = await _end_offsets(committed)
    async with _reader(servers, topic, "read_uncommitted") as uncommitted:
        high = await _end_offsets(uncommitted)
    return sum(high.values()) - sum(stable.values())


async def _read(servers: str, topic: str, isolation_level: str) -> list[ConsumerRecord]:
    async with _reader(servers, topic, isolation_level) as reader:
        ends = await _end_offsets(reader)
        records: list[ConsumerRecord] = []
        for partition, end in ends.items():
            while await reader.position(partition) < end:
                batches = await reader.getmany(timeout_ms=100)
                records += [record for batch in batches.values() for record in batch]
    # More records may have arrived since the end offsets were fetched.
    within = [each for each in records if each.offset < ends[TopicPartition(topic, each.partition)]]
    return sorted(within, key=lambda record: (record.partition, record.offset))


async def _end_offsets(reader: AIOKafkaConsumer) -> dict[TopicPartition, int]:
    """Return each partition's end offset at this consumer's isolation level."""
    return dict(await reader.end_offsets(list(reader.assignment())))


@asynccontextmanager
async def _reader(
    servers: str, topic: str, isolation_level: str
) -> AsyncIterator[AIOKafkaConsumer]:
    reader = AIOKafkaConsumer(
        topic,
        bootstrap_servers=servers,
        isolation_level=isolation_level,
        auto_offset_reset="earliest",
        fetch_max_wait_ms=50,
    )
    try:
        await reader.start()
        yield reader
    finally:
        await stop_consumer(reader)
