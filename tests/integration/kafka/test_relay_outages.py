"""The relay while a topic is unwritable, or a database is down."""

from __future__ import annotations

import asyncio
import secrets

import pytest
from aiokafka.admin import AIOKafkaAdminClient, NewTopic
from aiokafka.errors import UnknownTopicOrPartitionError

from syncpoint.kafka import Relay
from syncpoint.participants.kafka.relay import topic_health
from tests.support.participants.kafka.outbox import (
    Shop,
    check_exactly_once,
    create_outbox_table,
    running_relay,
    until_published,
)
from tests.support.servers.kafka import read_visible, read_written
from tests.support.servers.kafka_versions import LATEST, VERSION, VersionedBrokers
from tests.support.servers.postgres import new_log, new_server
from tests.support.waiting import until

pytestmark = pytest.mark.long  # starts three brokers

FAILOVER_TIMEOUT = 90.0
SENT = [("key", number) for number in range(8)]


@pytest.fixture(scope="module")
def three_brokers():
    with VersionedBrokers(3) as brokers:
        yield brokers


@pytest.fixture
def three(three_brokers):
    three_brokers.resume()
    return three_brokers.start()


@pytest.fixture
async def shop(request, three):
    database = request.getfixturevalue(getattr(request, "param", "database"))
    servers = ",".join(broker.address for broker in three.each[:2])
    log = f"{database}?schema=log_{secrets.token_hex(4)}"
    shop = Shop(create_outbox_table(database), servers, log=log)
    async with shop.coordinator:
        yield shop


async def create_topic(shop, *partitions):
    """Create a topic that needs all its replicas, given each partition's, and publish `SENT[0]`."""
    name = f"t{secrets.token_hex(6)}"
    settings = {"min.insync.replicas": str(len(partitions[0]))}
    admin = AIOKafkaAdminClient(bootstrap_servers=shop.servers)
    await admin.start()
    await admin.create_topics([NewTopic(name, -1, -1, dict(enumerate(partitions)), settings)])
    await admin.close()
    await shop.send(name, SENT[:1])
    async with running_relay(shop.relay()):
        await until_visible(shop, name, 1)
        await until_published(shop.database)
    return name


async def until_visible(shop, topic, count):
    async def is_visible():
        try:
            return len(await read_visible(shop.servers, topic)) >= count
        except UnknownTopicOrPartitionError:  # this broker does not know the new topic yet
            return False

    await until(is_visible, timeout=FAILOVER_TIMEOUT)


async def check_failure_is_contained(shop, three, relay, failing, healthy, reason):
    await shop.send(failing, SENT[1:])
    await shop.send(healthy, SENT[1:2])
    async with running_relay(relay):
        for count, record in enumerate(SENT[2:], 3):  # enough rounds to use every pooled id
            await shop.send(healthy, [record])
            await until_visible(shop, healthy, count)
        await until(lambda: reason in "".join(relay.held.values()), timeout=FAILOVER_TIMEOUT)
        three.resume()
        await asyncio.to_thread(three.start)
        await until(lambda: not relay.held, timeout=FAILOVER_TIMEOUT)
        await until_published(shop.database)
    await check_exactly_once(shop.servers, healthy, SENT)
    await check_exactly_once(shop.servers, failing, SENT)


@pytest.mark.parametrize(
    ("fault", "replicas", "reason"),
    [("stop", [3], "no leader"), ("stop", [1, 3], "min.insync.replicas"), ("pause", [3], "leader")],
)
async def test_unavailable_topic_blocks_no_other(shop, three, fault, replicas, reason):
    failing = await create_topic(shop, replicas)
    healthy = await create_topic(shop, [1, 2])
    await asyncio.to_thread(getattr(three[2], fault))
    await check_failure_is_contained(shop, three, shop.relay(), failing, healthy, reason)


@pytest.mark.parametrize("shop", ["database", "stock_database"], indirect=True)
async def test_leader_lost_during_round_blocks_no_other_topic(shop, three):
    failing = await create_topic(shop, [3])
    healthy = await create_topic(shop, [1, 2])
    faults = [three[2].stop]

    class InterruptedRelay(Relay):
        async def _send(self, row):
            if faults:
                await asyncio.to_thread(faults.pop())
            await super()._send(row)

    relay = InterruptedRelay(shop.coordinator, shop.events)
    await check_failure_is_contained(shop, three, relay, failing, healthy, "no leader")
    assert len(await read_written(shop.servers, healthy)) == len(SENT)


async def test_failure_that_only_a_write_reveals_blocks_no_other_topic(
    shop, three, monkeypatch, caplog
):
    async def without_acl(cluster, topics):
        return {}

    monkeypatch.setattr(topic_health, "_fetch_min_in_sync", without_acl)
    failing = await create_topic(shop, [1, 3])
    healthy = await create_topic(shop, [1, 2])
    await asyncio.to_thread(three[2].stop)
    await check_failure_is_contained(shop, three, shop.relay(), failing, healthy, "NOT_ENOUGH")
    refusals = [text for text in caplog.messages if "CONCURRENT_TRANSACTIONS" in text]
    if VERSION != LATEST:  # the rollback of a single-use id waits for its own abort marker
        refusals = [text for text in refusals if "InitProducerId" not in text]
    assert not refusals


async def test_rows_without_key_avoid_unavailable_partition(shop, three):
    topic = await create_topic(shop, [1], [3])
    await asyncio.to_thread(three[2].stop)
    async with shop.coordinator.transaction():
        for _ in range(20):
            await shop.events.send(topic, b"anywhere")
    async with running_relay(shop.relay()):
        await until_published(shop.database)


async def test_relay_outlives_restart_of_database_and_log(three, caplog):
    with new_server() as server:
        shop = Shop(create_outbox_table(server.url()), three.bootstrap_servers, log=new_log(server))
        async with shop.coordinator:
            topic = await create_topic(shop, [1, 2])
            await shop.send(topic, SENT[1:])
            await asyncio.to_thread(server.stop)
            async with running_relay(shop.relay()):
                await until(lambda: "nothing could be published" in caplog.text)
                await asyncio.to_thread(server.start)
                await until_published(shop.database)
    await check_exactly_once(shop.servers, topic, SENT)
