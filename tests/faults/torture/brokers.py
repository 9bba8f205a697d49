"""Administer the three brokers of a torture or a soak."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from aiokafka.admin import AIOKafkaAdminClient, NewTopic

from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.embedded import Broker, Brokers
from tests.support.participants.kafka.admin_messages import ALTER_PARTITION_REASSIGNMENTS
from tests.support.participants.kafka.sending import open_cluster
from tests.support.waiting import until

BROKERS = 3
REASSIGNMENT_TIMEOUT_MS = 30_000


@asynccontextmanager
async def _open_admin_client(brokers: Brokers) -> AsyncIterator[AIOKafkaAdminClient]:
    client = AIOKafkaAdminClient(bootstrap_servers=brokers.bootstrap_servers)
    try:
        await client.start()
        yield client
    finally:
        await client.close()


async def create_unreplicated_topic(brokers: Brokers, topic: str, leader: Broker) -> None:
    """Create a topic with one partition, whose only replica is on `leader`."""
    async with _open_admin_client(brokers) as client:
        await client.create_topics([NewTopic(topic, -1, -1, {0: [leader.number]})])


async def assign_replicas(brokers: Brokers, topic: str, replicas: Sequence[Broker]) -> None:
    """Move all partitions of the topic to these brokers, and wait until they are in sync there."""
    numbers = [broker.number for broker in replicas]
    async with (
        _open_admin_client(brokers) as client,
        open_cluster(brokers.bootstrap_servers) as cluster,
    ):
        partitions = [(number, numbers) for number in await cluster.get_partitions(topic)]
        arguments = ALTER_PARTITION_REASSIGNMENTS, REASSIGNMENT_TIMEOUT_MS, [(topic, partitions)]
        request = KafkaRequest("AlterPartitionReassignments", *arguments)
        response = await cluster.request_any_broker(request)
        assert not response.error_code, response

        async def has_moved() -> bool:
            (metadata,) = await client.describe_topics([topic])
            return all(set(each["isr"]) == set(numbers) for each in metadata["partitions"])

        await until(has_moved)


async def find_leaders(brokers: Brokers, topic: str) -> list[Broker]:
    """Return the brokers that lead a partition of the topic."""
    async with _open_admin_client(brokers) as client:
        (metadata,) = await client.describe_topics([topic])
    numbers = {partition["leader"] for partition in metadata["partitions"]}
    return [broker for broker in brokers.each if broker.number in numbers]


async def wait_until_in_sync(brokers: Brokers) -> None:
    """Wait until every partition has all of its replicas again."""
    async with _open_admin_client(brokers) as client:

        async def is_in_sync() -> bool:
            topics = await client.describe_topics()
            partitions = [partition for topic in topics for partition in topic["partitions"]]
            return all(len(item["isr"]) >= len(item["replicas"]) for item in partitions)

        await until(is_in_sync)
