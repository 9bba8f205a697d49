"""The guarantees of a single broker connection, against a real broker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from syncpoint.participants.kafka.client import aiokafka_compat, requests
from syncpoint.participants.kafka.client.connection import BrokerConnection, BrokerConnectionLost
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.embedded import Brokers
from tests.integration.kafka.ids import PATIENT_SECONDS, pause


@pytest.fixture
async def channel(broker: Brokers) -> AsyncIterator[BrokerConnection]:
    security = {"security_protocol": "PLAINTEXT"}
    channel = BrokerConnection(await aiokafka_compat.connect("127.0.0.1", broker[0].port, security))
    yield channel
    async with asyncio.timeout(PATIENT_SECONDS):
        await channel.abort()
        await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


def ask(channel: BrokerConnection, request: KafkaRequest) -> asyncio.Future[object]:
    return channel.send(request, asyncio.get_running_loop().time() + PATIENT_SECONDS)


METADATA = requests.metadata([], create=False)
DESCRIBE = requests.describe_transactions(["sp:x"])


async def test_each_request_has_its_own_answer(channel: BrokerConnection) -> None:
    responses = await asyncio.gather(
        *(ask(channel, request) for request in [METADATA, DESCRIBE] * 5)
    )
    assert [hasattr(response, "transaction_states") for response in responses] == [False, True] * 5


async def test_a_cancelled_request_leaves_the_connection_usable(channel: BrokerConnection) -> None:
    ask(channel, DESCRIBE).cancel()
    assert hasattr(await ask(channel, METADATA), "brokers")
    assert channel.in_flight == 0


async def test_hanging_up_fails_what_is_under_way(
    channel: BrokerConnection, broker: Brokers
) -> None:
    await pause(broker)
    try:
        pending = ask(channel, METADATA)
        closed = channel.abort()
        with pytest.raises(BrokerConnectionLost):
            await pending
        async with asyncio.timeout(PATIENT_SECONDS):
            await closed
    finally:
        broker.resume()
    assert not channel.is_connected
    with pytest.raises(BrokerConnectionLost):
        await ask(channel, METADATA)


async def test_an_answer_that_is_late(channel: BrokerConnection, broker: Brokers) -> None:
    await pause(broker)
    try:
        with pytest.raises(TimeoutError):
            await channel.send(METADATA, asyncio.get_running_loop().time())
    finally:
        broker.resume()
    assert hasattr(await ask(channel, DESCRIBE), "transaction_states")


async def test_what_cannot_be_read_ends_the_connection(channel: BrokerConnection) -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    pending = ask(channel, METADATA)
    channel._correlation_id += 1  # simulate a correlation id mismatch
    channel._pending[channel._correlation_id] = channel._pending.pop(channel._correlation_id - 1)
    with pytest.raises(BrokerConnectionLost):
        await pending
    assert errors and not channel.is_connected
