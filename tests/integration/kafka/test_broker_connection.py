"""The guarantees of a single broker connection, against a real broker."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from syncpoint.participants.kafka.client import aiokafka_compat, requests
from syncpoint.participants.kafka.client.pool import BrokerConnection, BrokerConnectionLost
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.waiting import PATIENCE


@pytest.fixture
async def channel(broker: Brokers) -> AsyncIterator[BrokerConnection]:
    security = {"security_protocol": "PLAINTEXT"}
    channel = BrokerConnection(await aiokafka_compat.connect("127.0.0.1", broker[0].port, security))
    yield channel
    async with asyncio.timeout(PATIENCE):
        await channel.abort()
        await asyncio.sleep(0)
    assert asyncio.all_tasks() == {asyncio.current_task()}


def send_request(channel: BrokerConnection, request: KafkaRequest) -> asyncio.Future[object]:
    return channel.send(request, asyncio.get_running_loop().time() + PATIENCE)


METADATA = requests.metadata([], create=False)
DESCRIBE = requests.describe_transactions(["sp:x"])


async def test_connection_matches_responses_to_requests(channel: BrokerConnection) -> None:
    responses = await asyncio.gather(
        *(send_request(channel, request) for request in [METADATA, DESCRIBE] * 5)
    )
    assert [hasattr(response, "transaction_states") for response in responses] == [False, True] * 5


async def test_connection_survives_cancelled_request(channel: BrokerConnection) -> None:
    send_request(channel, DESCRIBE).cancel()
    assert hasattr(await send_request(channel, METADATA), "brokers")
    assert channel.in_flight == 0


async def test_connection_abort_fails_pending_requests(
    channel: BrokerConnection, broker: Brokers
) -> None:
    broker.pause()
    try:
        pending = send_request(channel, METADATA)
        closed = channel.abort()
        with pytest.raises(BrokerConnectionLost):
            await pending
        async with asyncio.timeout(PATIENCE):
            await closed
    finally:
        broker.resume()
    assert not channel.is_connected
    with pytest.raises(BrokerConnectionLost):
        await send_request(channel, METADATA)


async def test_connection_discards_late_response(
    channel: BrokerConnection, broker: Brokers
) -> None:
    broker.pause()
    try:
        with pytest.raises(TimeoutError):
            await channel.send(METADATA, asyncio.get_running_loop().time())
    finally:
        broker.resume()
    assert hasattr(await send_request(channel, DESCRIBE), "transaction_states")


async def test_connection_closes_on_unreadable_response(channel: BrokerConnection) -> None:
    errors: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    pending = send_request(channel, METADATA)
    channel._correlation_id += 1  # simulate a correlation id mismatch
    channel._pending[channel._correlation_id] = channel._pending.pop(channel._correlation_id - 1)
    with pytest.raises(BrokerConnectionLost):
        await pending
    assert errors and not channel.is_connected
