"""Consumers on default, replicated, secured and pooled servers."""

from __future__ import annotations

import asyncio
import re
from contextlib import closing

import pytest
from aiokafka import TopicPartition
from aiokafka.errors import GroupAuthorizationFailedError

from syncpoint import Coordinator, TransactionError
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.consumer import member, reports
from syncpoint.participants.kafka.consumer.offsets import fetch_positions, fetch_state
from syncpoint.postgres import PostgreSQL
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.sending import open_cluster
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.servers import kafka_secured
from tests.support.servers.kafka import new_topic
from tests.support.servers.kafka_secured import DESCRIBE, READ, WRITE, allow, secured_broker
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.replicas import Standby
from tests.support.waiting import until

pytestmark = pytest.mark.long  # each test starts servers


class PausingHandler:
    """Keeps the transaction of one number open after its write, until `resume` is set."""

    def __init__(self, service, number):
        self._service = service
        self.number = number
        self.is_paused = False
        self.resume = asyncio.Event()

    async def handle(self, record):
        await self._service.handle(record)
        if int(record.value) == self.number:
            self.is_paused = True
            await self.resume.wait()


async def until_copied(orders, offset):
    """Wait until Kafka has this offset for the first partition."""
    async with open_cluster(orders.servers) as cluster:

        async def is_copied():
            found = await fetch_positions(cluster, orders.group, orders.topic, [0], stable=False)
            return 0 in found and found[0].offset == offset

        await until(is_copied)


async def test_missing_topic_is_reported_until_it_exists(
    new_brokers, stock_database, monkeypatch, caplog
):
    monkeypatch.setattr(member, "MISSING_TOPIC_INTERVAL", 0.05)
    monkeypatch.setattr(reports, "STUCK_SECONDS", 0)
    brokers = new_brokers(settings={"auto.create.topics.enable": "false"})
    orders = ConsumedTopic(brokers, stock_database)
    orders.topic = "odrers"
    async with ConsumingService(orders) as service, service.running(metadata_max_age_ms=200):
        problems = service.coordinator._require_engine().duties.standing_problems
        await until(lambda: "odrers: the topic does not exist" in caplog.text)
        await until(lambda: "odrers" in "".join(problems.values()))
        await asyncio.to_thread(brokers.create_topic, orders.topic)
        await orders.produce([1])
        await orders.expect([1])
        assert not problems


async def test_refusals_of_default_servers_name_a_working_mode(new_brokers, stock_database):
    brokers = new_brokers(settings={"transaction.max.timeout.ms": "900000"})
    for refused in ("prepared", "last_resource"):
        orders = ConsumedTopic(brokers, stock_database)
        orders.query("TRUNCATE handled")
        await orders.produce([1, 2])
        with pytest.raises(TransactionError) as raised:
            async with ConsumingService(orders, mode=refused) as service:
                await service.run_until_error()
        *_, mode = re.findall(r"mode='(\w+)'", str(raised.value))
        assert f"mode='{mode}' with outbox='shop'" in str(raised.value)
        async with ConsumingService(orders, mode=mode) as service:
            with pytest.raises(TransactionError, match="Use Consumer"):
                async with service.coordinator.transaction():
                    await service.events.send_offsets({}, orders.group)
            async with service.running():
                await orders.expect([1, 2])


async def test_consumer_survives_the_loss_of_its_leader_and_coordinator(
    new_brokers, stock_database
):
    brokers = new_brokers(3)
    # Each broker leads one partition, so the group's coordinator is also a leader.
    orders = ConsumedTopic(brokers, stock_database, partitions=3)
    await orders.produce(range(15))
    async with ConsumingService(orders) as service:
        handler = PausingHandler(service, 7)
        async with service.running(handler.handle):
            await until(lambda: handler.is_paused)
            async with open_cluster(orders.servers) as cluster:
                request = requests.find_coordinator(orders.group, is_group=True)
                node = (await cluster.request(1, request)).coordinator_id
                partitions = [TopicPartition(orders.topic, number) for number in range(3)]
                assert node in [(await fetch_state(cluster, each)).leader for each in partitions]
            await asyncio.to_thread(brokers[node - 1].kill)
            handler.resume.set()
            await orders.produce(range(15, 30))
            await orders.expect(range(30))
            await until_copied(orders, 10)
    assert orders.read_positions() == {0: 10, 1: 10, 2: 10}
    assert len(orders.query("SELECT DISTINCT metadata FROM syncpoint_position")) > 1, "no election"


async def test_consumer_needs_only_read_beyond_the_participants_acls(stock_database, tmp_path):
    with secured_broker(tmp_path) as secured:
        orders = ConsumedTopic(secured.brokers, stock_database)
        service = ConsumingService(orders)
        service.events = Kafka(
            "events",
            secured.sasl,
            mode="outbox",
            outbox=service.database,
            security_protocol="SASL_PLAINTEXT",
            sasl_plain_username="app",
            sasl_plain_password=kafka_secured.PASSWORD,
        )
        participants = [service.database, service.events]
        service.coordinator = Coordinator(orders.log, cluster="shop", participants=participants)
        async with open_cluster(secured.plain) as admin:

            async def grant(kind, name, operation):
                await allow(admin, kind, name, operation)
                # This waits for the broker, which applies metadata in order.
                await asyncio.to_thread(new_topic, secured.brokers)

            await grant(kafka_secured.TRANSACTIONAL_ID, "sp:", WRITE)
            await grant(kafka_secured.TOPIC, "__transaction_state", DESCRIBE)
            await grant(kafka_secured.TOPIC, orders.topic, READ)
            await orders.produce(range(3))
            async with service:
                with pytest.raises(GroupAuthorizationFailedError, match=orders.group):
                    await service.run_until_error()
                await grant(kafka_secured.GROUP, orders.group, READ)
                async with service.running():
                    await orders.expect(range(3))
                    await until_copied(orders, 3)


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_consumer_works_behind_pgbouncer(broker, stock_database, pool_mode):
    orders = ConsumedTopic(broker, stock_database, partitions=4)
    await orders.produce(range(60))
    # Round robin gives a client's successive transactions different server connections.
    with Pgbouncer([orders.url], {"pool_mode": pool_mode, "server_round_robin": "1"}) as pooler:
        service = ConsumingService(orders, PostgreSQL("shop", pooler.urls[0]))

        async def reject_zero(record):
            await service.handle(record)
            if record.value == b"0":
                raise ValueError

        async with service, service.running(reject_zero, concurrency=4, attempts=1):
            await orders.expect(range(1, 60))
    assert orders.query("SELECT value FROM syncpoint_dead_letter") == [(b"0",)]


@pytest.mark.parametrize("loses_commits", [False, True])
async def test_consumer_continues_from_the_row_of_a_promoted_standby(
    broker, tmp_path, loses_commits
):
    with (
        PrivateServer(max_prepared_transactions=0) as primary,
        closing(Standby(primary)) as standby,
    ):
        primary.create_database("shop")
        orders = ConsumedTopic(broker, primary.url("shop"))
        await asyncio.to_thread(standby.start)
        orders.url = standby.url_of_either("shop")
        service = ConsumingService(orders, log=f"sqlite:///{tmp_path}/log.db")
        handler = PausingHandler(service, 6)
        async with service, service.running(handler.handle, attempts=1):
            await orders.produce(range(3))
            await orders.expect(range(3))
            await standby.catch_up()
            if loses_commits:
                await asyncio.to_thread(standby.stop)
            await orders.produce(range(3, 9))
            await until(lambda: handler.is_paused)
            await until_copied(orders, 6)
            if not loses_commits:
                await standby.catch_up()
            await asyncio.to_thread(standby.replace_origin)
            assert len(orders.read_handled()) == (3 if loses_commits else 6)
            handler.resume.set()
            await orders.expect(range(9))
        assert orders.query("TABLE syncpoint_dead_letter") == []
