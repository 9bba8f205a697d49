"""Read and change a group's offsets in Kafka, as an operator's tools do."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from aiokafka import AIOKafkaConsumer, TopicPartition
from aiokafka.admin import AIOKafkaAdminClient

from syncpoint.kafka import Consumer
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.client.schemas import INT16, INT32, TEXT, define_message
from syncpoint.participants.kafka.consumer.offsets import CopyMark, fetch_positions
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import until

NO_HEARTBEATS = {"session_timeout_ms": 600_000, "heartbeat_interval_ms": 300_000}
"""Options of a member that, like a frozen one, does not notice its eviction."""

_MEMBER = {"member_id": TEXT, "group_instance_id": TEXT}
_LEAVE_GROUP = define_message(
    13,
    4,
    {"group_id": TEXT, "members": [_MEMBER]},
    {"throttle_time_ms": INT32, "error_code": INT16, "members": [_MEMBER | {"error_code": INT16}]},
)
_DELETE_GROUPS = define_message(
    42,
    2,
    {"groups": [TEXT]},
    {"throttle_time_ms": INT32, "results": [{"group_id": TEXT, "error_code": INT16}]},
)


async def read_offsets(service: ConsumingService) -> list[tuple[int, CopyMark | None]]:
    """Return the committed offsets with their marks, in the order of their partitions."""
    orders = service.orders
    cluster = await service.events._connect_cluster()
    numbers = range(orders.partitions)
    found = await fetch_positions(cluster, orders.group, orders.topic, numbers, stable=False)
    return [(found[number].offset, found[number].copy) for number in sorted(found)]


async def until_copied(service: ConsumingService, *offsets: int) -> None:
    async def is_copied() -> bool:
        return [offset for offset, _ in await read_offsets(service)] == list(offsets)

    await until(is_copied)


async def set_offset(orders: ConsumedTopic, offset: int, metadata: str = "") -> None:
    """Reset the first partition. The group must be empty."""
    partition = TopicPartition(orders.topic, 0)
    async with AIOKafkaConsumer(
        bootstrap_servers=orders.servers, group_id=orders.group, enable_auto_commit=False
    ) as client:
        client.assign([partition])
        await client.commit({partition: (offset, metadata)})


async def delete_group(service: ConsumingService) -> None:
    group = service.orders.group
    cluster = await service.events._connect_cluster()
    request = KafkaRequest("DeleteGroups", _DELETE_GROUPS, [group])
    assert not (await cluster.request_group_coordinator(group, request)).results[0].error_code


async def evict(consumer: Consumer) -> None:
    """Remove a member from its group, as the end of its session does."""
    group = consumer._membership
    cluster = await consumer._kafka._connect_cluster()
    request = KafkaRequest("LeaveGroup", _LEAVE_GROUP, group.name, [(group.member, None)])
    assert not (await cluster.request_group_coordinator(group.name, request)).members[0].error_code


@asynccontextmanager
async def open_admin(orders: ConsumedTopic) -> AsyncIterator[AIOKafkaAdminClient]:
    admin = AIOKafkaAdminClient(bootstrap_servers=orders.servers)
    try:
        await admin.start()
        yield admin
    finally:
        await admin.close()


async def stop_uncleanly(service: ConsumingService, count: int, **options: object) -> None:
    """Handle the first `count` numbers, and leave Kafka's copy at 0, as an early kill does."""

    async def skip(*arguments: object) -> None:
        pass

    await service.orders.produce(range(count))
    async with service.running(**options) as consumer:
        consumer._positions.maintain = skip
        consumer._positions.release = skip
        await service.orders.expect(range(count))
