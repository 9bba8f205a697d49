"""A group in mode `outbox` is not shared with other clients, whichever joins first."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import confluent_kafka
import pytest
from confluent_kafka.admin import AdminClient

from syncpoint.participants.kafka.consumer import group_protocol
from tests.integration.kafka.consuming.position_steps import PausedCall, until_logged
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.group_offsets import until_copied
from tests.support.waiting import PATIENCE, until

WAITING = "waits until they have left"
PROTOCOLS = [long("classic"), pytest.param("consumer", marks=pytest.mark.kafka4)]


class OtherClient:
    """A member that uses confluent-kafka, and commits each record's offset."""

    def __init__(self, orders, protocol):
        self.numbers = []
        self.errors = []
        self.assignments = []
        self.is_stopping = False
        self._topic = orders.topic
        self._options = {
            "bootstrap.servers": orders.servers,
            "group.id": orders.group,
            "group.protocol": protocol,
            "auto.offset.reset": "earliest",
            "enable.auto.commit": False,
            "fetch.wait.max.ms": 50,
        }

    def run(self):
        client = confluent_kafka.Consumer(self._options)
        client.subscribe([self._topic], on_assign=self._note_change, on_revoke=self._note_change)
        try:
            while not self.is_stopping:
                if (record := client.poll(0.05)) is None:
                    continue
                if error := record.error():
                    self.errors.append(error.str())
                else:
                    client.commit(record, asynchronous=False)
                    self.numbers.append(int(record.value()))
        finally:
            client.close()

    def _note_change(self, client, partitions):
        self.assignments.append(partitions)


@asynccontextmanager
async def run_other_client(orders, protocol="consumer"):
    client = OtherClient(orders, protocol)
    running = asyncio.create_task(asyncio.to_thread(client.run))
    try:
        yield client
    finally:
        client.is_stopping = True
        await running


async def describe_group(orders):
    admin = AdminClient({"bootstrap.servers": orders.servers})
    (future,) = admin.describe_consumer_groups([orders.group], request_timeout=PATIENCE).values()
    return await asyncio.to_thread(future.result)


@pytest.fixture
def orders(broker, stock_database):
    return ConsumedTopic(broker, stock_database, 2)


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_other_client_is_refused(orders, service, protocol):
    await orders.produce(range(2))
    async with service.running():
        await orders.expect(range(2))
        async with run_other_client(orders, protocol) as other:
            await until(lambda: other.errors or other.assignments)
            assert not other.assignments
            await orders.produce([2, 3])
            await orders.expect(range(4))


@pytest.mark.parametrize("protocol", PROTOCOLS)
async def test_member_waits_for_other_client_without_joining(orders, service, caplog, protocol):
    assignments = []
    await orders.produce(range(2))
    async with asyncio.TaskGroup() as tasks:
        async with run_other_client(orders, protocol) as other:
            await until(lambda: len(other.numbers) == 2)
            consumer = service.create_consumer()
            consumer._on_assigned = lambda _, partitions: assignments.append(partitions)
            member = tasks.create_task(consumer.run(service.handle))
            await until(lambda: assignments or WAITING in caplog.text)
            assert not assignments
            del consumer._on_assigned
            await orders.produce([2, 3])
            await until(lambda: len(other.numbers) == 4)
            assert orders.read_positions() == {}
        await orders.produce([4, 5])
        await orders.expect([4, 5])
        member.cancel()


@pytest.mark.kafka4
async def test_member_leaves_if_other_client_joins_after_its_check(orders, service, records):
    await orders.produce(range(2))
    consumer = service.create_consumer()
    check = PausedCall(consumer._positions, "check_group", "after")
    async with asyncio.TaskGroup() as tasks:
        member = tasks.create_task(consumer.run(service.handle))
        await check.wait()
        async with run_other_client(orders) as other:
            await until(lambda: len(other.numbers) == 2)
            check.resume()
            await until_logged(records, WAITING)
        await orders.produce([2, 3])
        await orders.expect([2, 3])
        member.cancel()


@pytest.mark.long
@pytest.mark.kafka4
async def test_member_leaves_converted_group(orders, service, records, monkeypatch):
    monkeypatch.setattr(group_protocol, "_USER_DATA", b"")  # as under an older leader
    await orders.produce(range(2))
    async with service.running():
        await until_copied(service, 1, 1)  # or the other client would repeat records
        async with run_other_client(orders) as other:
            await until_logged(records, WAITING)
            await orders.produce([2, 3])
            await until(lambda: len(other.numbers) == 2)
        assert sorted(other.numbers) == [2, 3]
        await orders.produce([4, 5])
        await orders.expect([0, 1, 4, 5])


async def test_tools_can_read_the_assignment_and_the_offsets(orders, service):
    await orders.produce(range(3))
    async with service.running():
        await until_copied(service, 2, 1)
        (member,) = (await describe_group(orders)).members
    assert {each.partition for each in member.assignment.topic_partitions} == {0, 1}


@pytest.mark.long
@pytest.mark.kafka4
@pytest.mark.parametrize("mode", ["prepared", "last_resource"])
async def test_other_modes_share_the_group_and_its_offsets(broker, database, mode):
    orders = ConsumedTopic(broker, database, 2)
    await orders.produce(range(2))
    async with ConsumingService(orders, mode=mode) as service, service.running():
        await orders.expect(range(2))
        async with run_other_client(orders) as other:
            await until(lambda: any(other.assignments))
            await orders.produce(range(2, 6))
            await until(lambda: len(other.numbers) == 2 and len(orders.read_handled()) == 4)
        await orders.produce([6, 7])
        await until(lambda: {6, 7} <= set(orders.read_handled()))
    assert sorted(other.numbers + orders.read_handled()) == list(range(8))
