"""A member that is cancelled while it replaces its aiokafka client."""

from __future__ import annotations

import asyncio

import pytest
from aiokafka import AIOKafkaConsumer

from syncpoint.participants.kafka.client.aiokafka_compat import stop_consumer
from tests.support.waiting import until


async def test_cancelled_stop_leaves_no_task(broker, topic):
    before = asyncio.all_tasks()
    client = AIOKafkaConsumer(bootstrap_servers=broker.bootstrap_servers, group_id=topic)
    await client.start()
    stopping = asyncio.create_task(stop_consumer(client))
    asyncio.get_running_loop().call_soon(stopping.cancel)
    with pytest.raises(asyncio.CancelledError):
        await stopping
    await until(lambda: asyncio.all_tasks() <= before)
