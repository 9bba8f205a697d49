"""The relay and the consumer with minimal ACLs, and with topics that appear or are deleted."""

from __future__ import annotations

import asyncio
import secrets

import pytest
from aiokafka.admin import AIOKafkaAdminClient
from aiokafka.errors import GroupAuthorizationFailedError

from syncpoint import Coordinator, TransactionAborted
from syncpoint.kafka import Consumer, Kafka
from syncpoint.participants.kafka.relay import rounds
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    rows,
    running_relay,
    until_published,
)
from tests.support.servers.kafka import new_topic, read_written
from tests.support.servers.kafka_secured import (
    DESCRIBE,
    GROUP,
    PASSWORD,
    READ,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    allow,
    secured_broker,
)
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.long  # starts a broker

LOGIN = {
    "security_protocol": "SASL_PLAINTEXT",
    "sasl_plain_username": "app",
    "sasl_plain_password": PASSWORD,
}
SENT = [("key", number) for number in range(4)]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with secured_broker(tmp_path_factory.mktemp("certificates")) as secured:
        yield secured


@pytest.fixture
async def admin(secured):
    events = Kafka("events", secured.plain, mode="prepared")
    async with Coordinator("memory:", cluster="admin", participants=[events]):
        cluster = await events._connect_cluster()
        await allow(cluster, TRANSACTIONAL_ID, "sp:", WRITE, DESCRIBE)
        await allow(cluster, TOPIC, "__", DESCRIBE)
        yield cluster


@pytest.fixture
async def shop(secured, admin, database, monkeypatch):
    monkeypatch.setattr(rounds, "MAX_ROW_BACKOFF", 1.0)
    shop = Shop(create_outbox_table(database), secured.sasl, **LOGIN)
    async with shop.coordinator:
        yield shop


async def new_allowed_topic(secured, admin, operation):
    topic = await asyncio.to_thread(new_topic, secured.brokers)
    await allow(admin, TOPIC, topic, operation)
    return topic


async def until_held(worker, reason):
    await until(lambda: reason in "".join(worker.held.values()))


async def delete_topic(secured, topic):
    client = AIOKafkaAdminClient(bootstrap_servers=secured.plain)
    await client.start()
    await client.delete_topics([topic])

    async def is_deleted():
        return topic not in await client.list_topics()

    await until(is_deleted)
    await client.close()


async def test_denied_topic_blocks_no_other(secured, admin, shop):
    healthy = await new_allowed_topic(secured, admin, WRITE)
    unwritable = await new_allowed_topic(secured, admin, DESCRIBE)
    hidden = new_topic(secured.brokers)
    for record in SENT:
        for topic in (healthy, unwritable, hidden):
            await shop.send(topic, [record])
    worker = shop.relay()
    async with running_relay(worker):
        await until(lambda: len(rows(shop.database)) == 2 * len(SENT))
        await check_exactly_once(secured.plain, healthy, SENT)
        assert "".join(worker.held.values()).count("TOPIC_AUTHORIZATION_FAILED") == 2
        for topic in (unwritable, hidden):
            await allow(admin, TOPIC, topic, WRITE)
        await until_published(shop.database)
    for topic in (healthy, unwritable, hidden):
        await check_exactly_once(secured.plain, topic, SENT)


async def test_deleted_topic_blocks_no_other(secured, admin, shop):
    healthy = await new_allowed_topic(secured, admin, WRITE)
    deleted = await new_allowed_topic(secured, admin, WRITE)
    worker = shop.relay()
    async with running_relay(worker):
        await shop.send(deleted, SENT[:1])
        await until_published(shop.database)
        await delete_topic(secured, deleted)
        await shop.send(deleted, SENT[1:])
        await shop.send(healthy, SENT)
        await until(lambda: len(rows(shop.database)) == len(SENT[1:]))
        await check_exactly_once(secured.plain, healthy, SENT)
        await until_held(worker, deleted)
        await asyncio.to_thread(secured.brokers.create_topic, deleted)
        await until_published(shop.database)
    await check_exactly_once(secured.plain, deleted, SENT[1:])


async def test_topic_deleted_during_round_blocks_no_other(secured, admin, shop):
    healthy = await new_allowed_topic(secured, admin, WRITE)
    deleted = await new_allowed_topic(secured, admin, WRITE)
    await shop.send(deleted, SENT)
    await shop.send(healthy, SENT)
    to_delete = [deleted]

    class InterruptedRelay(rounds.Relay):
        async def _send(self, row):
            await super()._send(row)
            if to_delete:
                await until(lambda: read_written(secured.plain, deleted))
                await delete_topic(secured, to_delete.pop())

    async with running_relay(InterruptedRelay(shop.coordinator, shop.events)):
        await until(lambda: len(rows(shop.database)) == len(SENT))
        await asyncio.to_thread(secured.brokers.create_topic, deleted)
        await until_published(shop.database)
    await check_exactly_once(secured.plain, healthy, SENT)
    await check_exactly_once(secured.plain, deleted, SENT)


async def test_held_row_reports_its_current_cause(secured, admin, shop):
    topic = await new_allowed_topic(secured, admin, WRITE)
    async with shop.coordinator.transaction():
        await shop.events.send(topic, b"0", partition=7)
    worker = shop.relay()
    async with running_relay(worker):
        await until_held(worker, "partition")
        await delete_topic(secured, topic)
        await until_held(worker, "TOPIC_AUTHORIZATION_FAILED")  # the relay may not create it


async def test_single_pass_publishes_to_automatically_created_topics(secured, database):
    shop = Shop(create_outbox_table(database), secured.plain)
    topics = [f"t{secrets.token_hex(6)}" for _ in range(3)]
    async with shop.coordinator:
        for topic in topics:
            await shop.send(topic, SENT)
        assert await shop.relay().once() == len(topics) * len(SENT)
    await check_exactly_once(secured.plain, topics[-1], SENT)


@pytest.mark.parametrize(
    ("on_topic", "on_group", "error"),
    [
        (READ, DESCRIBE, GroupAuthorizationFailedError),
        (DESCRIBE, READ, TransactionAborted),
    ],
)
async def test_missing_acl_ends_consumer(secured, admin, on_topic, on_group, error):
    topic = await new_allowed_topic(secured, admin, on_topic)
    await allow(admin, GROUP, topic, on_group)
    events = Kafka("events", secured.sasl, mode="prepared", **LOGIN)
    async with Coordinator("memory:", cluster="shop", participants=[events]) as coordinator:
        consumer = Consumer(coordinator, events, topic, group=topic)
        with pytest.raises(error, match=r"(?i)authorization"):
            await asyncio.wait_for(consumer.run(asyncio.Queue().put), PATIENCE)
