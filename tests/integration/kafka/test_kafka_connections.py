"""Throttled or dropped broker connections do not block transactions."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import chain

import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.runtime.posix import enable_keepalive
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import aiokafka_compat, pool, requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.client.pool import (
    BrokerConnection,
    BrokerConnectionPool,
    KafkaUnavailable,
)
from syncpoint.participants.kafka.client.requests import KafkaRequest
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Brokers
from tests.integration.kafka.transaction_states import NAME, connected, retry_unavailable
from tests.support.deadlines import expire
from tests.support.participants.kafka.admin_messages import ALTER_CLIENT_QUOTAS
from tests.support.participants.kafka.sending import RequestRecorder
from tests.support.proxy import Proxy, has_keepalive
from tests.support.servers.kafka import read_committed
from tests.support.waiting import PATIENCE, until

METADATA = requests.metadata([], create=False)
SIZE = 500_000


@asynccontextmanager
async def quota(brokers: Brokers, bytes_a_second: float) -> AsyncIterator[None]:
    """Limit this client's produce rate; the quota takes effect shortly afterwards."""
    entity = [("client-id", "syncpoint")]

    async def set_quota(remove: bool) -> None:
        entry = entity, [("producer_byte_rate", bytes_a_second, remove)]
        request = KafkaRequest("AlterClientQuotas", ALTER_CLIENT_QUOTAS, [entry], False)
        async with connected(brokers) as administrator:
            (response,) = await administrator.request_all_brokers(lambda: request)
        assert [result.error_code for result in response.entries] == [0], response

    await set_quota(remove=False)
    try:
        yield
    finally:
        await set_quota(remove=True)


def throttled_connections(cluster: KafkaCluster) -> list[BrokerConnection]:
    connections = chain.from_iterable(cluster._connections._open.values())
    return [connection for connection in connections if connection.is_throttled]


async def test_transaction_commits_while_connection_is_throttled(
    broker: Brokers, topic: str
) -> None:
    """The broker reads nothing for minutes from the connection that exceeded the quota."""
    events = Kafka(NAME, broker.bootstrap_servers, mode="prepared", request_timeout=5 * PATIENCE)
    coordinator = Coordinator("memory:", cluster="shop", participants=[events])
    count = 0
    async with quota(broker, 100.0), coordinator:
        cluster = await events._connect_cluster()
        async with asyncio.timeout(PATIENCE):
            while not throttled_connections(cluster):
                async with coordinator.transaction(timeout=5 * PATIENCE):
                    await events.send(topic, bytes(SIZE))
                count += 1
        (connection,) = throttled_connections(cluster)
        assert connection.throttle_seconds > PATIENCE
        recorder = RequestRecorder()
        recorder.watch(events)
        # Further records do not bypass the quota, and the sender gets an error.
        with pytest.raises(TransactionAborted, match="producer_byte_rate"):
            async with coordinator.transaction(timeout=5 * PATIENCE):
                await events.send(topic, b"one more")
                await until(lambda: recorder.names.count("Produce") >= 2)  # the first was refused
                (branch,) = events._manager.open_branches.values()
                branch.producer._state._deadline = asyncio.get_running_loop().time()
        assert throttled_connections(cluster) == [connection]
    assert len(await read_committed(broker.bootstrap_servers, topic)) == count


async def test_deadline_during_throttling_names_quota(broker: Brokers, topic: str) -> None:
    """The throttle time is below the request timeout, so the records are in flight."""
    events = Kafka(NAME, broker.bootstrap_servers, mode="prepared", request_timeout=600)
    coordinator = Coordinator("memory:", cluster="shop", participants=[events])
    async with quota(broker, 5000.0), coordinator:
        cluster = await events._connect_cluster()
        async with asyncio.timeout(PATIENCE):
            while not throttled_connections(cluster):
                async with coordinator.transaction(timeout=5 * PATIENCE):
                    await events.send(topic, bytes(SIZE))
        recorder = RequestRecorder()
        recorder.watch(events)

        async def expire_during_send() -> None:
            await until(lambda: "Produce" in recorder.names)
            expire(transaction)

        with pytest.raises(TransactionAborted, match=r"not written 1 .+producer_byte_rate"):
            async with coordinator.transaction(timeout=5 * PATIENCE) as transaction:
                await events.send(topic, b"one more")
                expiring = asyncio.create_task(expire_during_send())
        await expiring


async def test_disconnect_after_handshake_is_reported(
    broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A broker that is shutting down does this."""
    connect = aiokafka_compat.SessionTrackingConnection.connect

    async def cut(connection: aiokafka_compat.SessionTrackingConnection) -> None:
        await connect(connection)
        connection.close()

    monkeypatch.setattr(aiokafka_compat.SessionTrackingConnection, "connect", cut)
    connections = BrokerConnectionPool(
        NAME, KafkaConnectionConfig.from_options(NAME, broker.bootstrap_servers)
    )
    with pytest.raises(KafkaUnavailable, match="closed the connection after the handshake"):
        await connections.request(("127.0.0.1", broker[0].port), METADATA, PATIENCE)
    await connections.close()


def test_keepalive_skips_closed_connection() -> None:
    class Closed(asyncio.BaseTransport):  # by TLS, which has no socket then
        def is_closing(self) -> bool:
            return True

    enable_keepalive(Closed())


async def test_idle_connection_dropped_by_network_is_replaced(
    broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Proxy(broker[0].port) as proxy:
        address = "127.0.0.1", proxy.port
        location = KafkaConnectionConfig.from_options(NAME, f"127.0.0.1:{proxy.port}")
        connections = BrokerConnectionPool(NAME, location)
        try:
            await connections.request(address, METADATA, PATIENCE)
            (first,) = connections._open[address]
            assert has_keepalive(first)
            proxy.forget_links()
            monkeypatch.setattr(pool, "MAX_IDLE_SECONDS", 0.0)
            await connections.request(address, METADATA, location.request_timeout)
        finally:
            await connections.close()


async def test_silent_connections_are_replaced_after_short_timeouts(
    broker: Brokers, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No single request waits for `request_timeout`, and the pool has no room for a connection."""
    monkeypatch.setattr(pool, "MAX_CONNECTIONS", 1)
    async with Proxy(broker[0].port) as proxy:
        address = "127.0.0.1", proxy.port
        location = KafkaConnectionConfig.from_options(
            NAME, f"127.0.0.1:{proxy.port}", request_timeout=2
        )
        connections = BrokerConnectionPool(NAME, location)
        try:
            await connections.request(address, METADATA, PATIENCE)
            proxy.forget_links()
            response = await retry_unavailable(lambda: connections.request(address, METADATA, 1))
            assert response.brokers
        finally:
            await connections.close()
