"""A process starts while its brokers, or the database of its outbox, are unreachable."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from urllib.parse import urlsplit

import pytest

from syncpoint import TransactionAborted
from syncpoint.kafka import Consumer
from syncpoint.testing import crash_at
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    until_published,
)
from tests.support.participants.kafka.sending import SendingService
from tests.support.proxy import Proxy
from tests.support.waiting import until


def get_port(address: str) -> int:
    return int(address.rpartition(":")[2])


async def test_outbox_publishes_once_its_database_has_rejoined(broker, topic, database) -> None:
    async with Proxy(get_port(CLOSED_ADDRESS)) as proxy:
        shop = Shop(proxy.url(create_outbox_table(database)), broker.bootstrap_servers)
        await shop.coordinator.open(tolerate_unreachable=True)
        try:
            async with running_relay(shop.relay()):
                with pytest.raises(TransactionAborted, match="'ledger' is not open yet"):
                    await shop.send(topic, [("key", 1)])
                proxy.lead_to(urlsplit(database).port)
                await until(lambda: not shop.coordinator.unreachable)
                await shop.send(topic, [("key", 2)])
                await until_published(database)
        finally:
            await shop.coordinator.close()
    await check_exactly_once(shop.servers, topic, [("key", 2)])


async def test_rejoined_brokers_are_recovered_and_consumed(
    broker, topic, database, tmp_path
) -> None:
    handled = []

    async def handle(record) -> None:
        handled.append(record.value)

    port = get_port(broker.bootstrap_servers)
    async with Proxy(port) as proxy:
        log = f"sqlite:///{tmp_path}/log.db"
        store = SendingService(f"127.0.0.1:{proxy.port}", topic, [database], log)
        coordinator = store.coordinator
        await coordinator.open()
        async with crash_at(coordinator, "decide:after"), coordinator.transaction():
            await store.sell("before")
        proxy.lead_to(get_port(CLOSED_ADDRESS))
        await coordinator.open(tolerate_unreachable=True)
        assert "events" in coordinator.unreachable
        consumer = Consumer(coordinator, store.events, topic, group=topic)
        real_open = store.events.open

        async def open_after_the_consumer_has_tried(binding) -> str:
            await until(lambda: consumer._client_failures)
            return await real_open(binding)

        store.events.open = open_after_the_consumer_has_tried
        proxy.lead_to(port)
        task = asyncio.create_task(consumer.run(handle))
        try:
            await until(lambda: task.done() or (handled and store.nothing_is_prepared()))
        finally:
            task.cancel()
            await coordinator.close()
            with suppress(asyncio.CancelledError):
                await task
        assert handled == [b"before"]
        assert await store.sold() == [{"before"}, {"before"}]
