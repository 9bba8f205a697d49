"""A member that is cancelled while it replaces its aiokafka client."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from aiokafka import AIOKafkaConsumer

from syncpoint.participants.kafka.client.aiokafka_compat import stop_consumer
from tests.support.servers.kafka import new_topic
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


async def test_stop_ends_although_a_reassignment_swallows_its_cancellation(broker):
    """aiokafka's fetcher ignores a cancellation while it awaits the old assignment's requests."""
    is_awaited = asyncio.Event()

    async def request():
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        is_awaited.set()
        await asyncio.Event().wait()

    # Started early, because a task that is cancelled before its first step never runs.
    pending = asyncio.create_task(request())
    client = AIOKafkaConsumer(new_topic(broker), bootstrap_servers=broker.bootstrap_servers)
    await client.start()
    await until(lambda: client._fetcher._pending_tasks)
    client._fetcher._pending_tasks.add(pending)
    client.unsubscribe()
    await is_awaited.wait()
    await until(asyncio.create_task(stop_consumer(client)).done)
    assert client._fetcher._fetch_task.done()
