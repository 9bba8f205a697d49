"""A consumer in mode `outbox` notices a sender without an outbox, whenever that one starts."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import ConsumerRecord, TopicPartition

from syncpoint.coordinator.log.directory import read_entry
from syncpoint.participants.kafka.consumer.shared_reads import SharedReads
from syncpoint.participants.kafka.consumer.waits import PartitionWaits
from syncpoint.testing import Memory
from tests.support.participants.kafka.consuming import ConsumingService
from tests.support.waiting import PATIENCE


class StalledMemory(Memory):
    def __init__(self):
        super().__init__("stock")
        self.is_committing = asyncio.Event()
        self.may_commit = asyncio.Event()

    async def commit(self, branch):
        self.is_committing.set()
        await self.may_commit.wait()
        return await super().commit(branch)


@pytest.mark.parametrize("registration", ["current", "replaced", "without directory"])
async def test_record_waits_for_a_sender_without_an_outbox(service, orders, registration):
    get_engine = service.coordinator._require_engine
    log = get_engine().log
    partition = TopicPartition(orders.topic, 0)
    waits = PartitionWaits(get_engine, service.events, SharedReads(), partition)
    records = [ConsumerRecord(orders.topic, 0, 0, 0, 0, None, b"1", None, -1, 1, ())]
    await waits.add_senders(records)
    stock = StalledMemory()
    web = ConsumingService(orders, others=[stock], name="direct", mode="last_resource")

    async def send():
        async with web.coordinator.transaction(timeout=PATIENCE):
            await stock.put("order", 1)
            await web.events.send(orders.topic, b"1")

    async with web, asyncio.timeout(PATIENCE), asyncio.TaskGroup() as tasks:
        if registration == "replaced":
            await log.register("direct", "kafka-outbox:shop", 0)
        elif registration == "without directory":  # the consumer opens an old log
            entry = await read_entry(log, "direct")
            entry.resources.clear()
            assert await entry.store(log)
            waits = PartitionWaits(get_engine, service.events, SharedReads(), partition)
        tasks.create_task(send())
        try:
            await stock.is_committing.wait()
            await waits.add_senders(records)
        finally:
            stock.may_commit.set()
    assert waits.first_offset == 0
