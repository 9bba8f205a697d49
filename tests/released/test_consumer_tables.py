"""0.9.0 and the present code continue exactly in a topic that the other removed from its group."""

from __future__ import annotations

import asyncio
import json
import signal

import pytest

from syncpoint._operations.admin.consumer_actions import RemoveTopic
from syncpoint.participants.kafka.consumer.status import read_groups
from tests.released.processes import Process
from tests.released.versions import run
from tests.support.participants.kafka.consuming import (
    INSERT_HANDLED,
    ConsumedTopic,
    ConsumingService,
)
from tests.support.participants.kafka.group_offsets import stop_uncleanly
from tests.support.waiting import until

pytestmark = pytest.mark.long

SHOP = """
import asyncio
from syncpoint import Coordinator
from syncpoint.kafka import Consumer, Kafka
from syncpoint.postgres import PostgreSQL

database = PostgreSQL("shop", {orders.url!r})
events = Kafka("events", {orders.servers!r}, mode="outbox", outbox=database)
shop = Coordinator({orders.log!r}, cluster="shop", participants=[database, events])

async def handle(record):
    await (await database.connection()).execute({insert!r}, [int(record.value)])

async def main():
    async with shop:
        await Consumer(shop, events, {orders.topic!r}, {orders.group!r}).run(handle)

if __name__ == "__main__":
    asyncio.run(main())
"""


class Release:
    """The member and the commands of an installed release."""

    def __init__(self, version, orders, folder):
        self._version = version
        self._orders = orders
        self._folder = folder
        (folder / "billing.py").write_text(SHOP.format(orders=orders, insert=INSERT_HANDLED))

    async def run(self, *words):
        command = "-m", "syncpoint", *words, "--json", "--app", "billing:shop"
        return json.loads(await asyncio.to_thread(run, self._version, *command, cwd=self._folder))

    async def consume(self, expected):
        with Process(self._version, "billing.py", cwd=self._folder, variables={}) as member:
            await self._orders.expect(expected)
            member._process.send_signal(signal.SIGINT)
            await until(lambda: not member.is_running())


@pytest.fixture
def orders(broker, database):
    return ConsumedTopic(broker, database)


@pytest.fixture
def old(v0_9_0, orders, tmp_path):
    return Release(v0_9_0, orders, tmp_path)


async def test_release_continues_in_a_removed_topic(orders, old):
    async with ConsumingService(orders) as service:
        await stop_uncleanly(service, 3)
        action = RemoveTopic(service.coordinator, service.events, orders.group, orders.topic)
        assert (await action.preview())[0] == 0
        assert (await action.apply(lambda *_: None))[0] == 0
        assert await read_groups(service.events) == []
        await orders.produce([3])
        await old.consume(range(4))


async def test_topic_that_release_removed_is_continued(orders, old):
    async with ConsumingService(orders) as service:
        await stop_uncleanly(service, 3)
        options = "--topic", orders.topic, "--reason=retired", "--yes"
        await old.run("consumers", "remove", orders.group, *options)
        assert await read_groups(service.events) == []
        await orders.produce([3])
        async with service.running():
            await orders.expect(range(4))
