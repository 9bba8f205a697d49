"""Brokers that lack a request, a version or a setting, and principals with few ACLs."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from aiokafka.abc import AbstractTokenProvider

from syncpoint import ConfigurationError, Coordinator, Settings
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.kafka import Kafka, PositionLost, Relay
from syncpoint.participants.kafka.diagnostics.cluster_info import BROKER_SETTINGS, TOPIC_SETTINGS
from syncpoint.participants.kafka.embedded import Brokers
from tests.support.marks import long_except
from tests.support.participants.kafka.compatible_broker import NO_TRANSACTIONS, CompatibleBroker
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.participants.kafka.group_offsets import set_offset
from tests.support.participants.kafka.outbox import running_relay
from tests.support.participants.kafka.sending import open_cluster
from tests.support.servers import kafka_secured
from tests.support.servers.kafka import new_topic
from tests.support.waiting import PATIENCE, until

REQUESTS = [
    ("Produce", 0, 7),
    ("Fetch", 1, 4),
    ("Fetch", 1, 10),
    ("ListOffsets", 2, 2),
    ("Metadata", 3, 5),
    ("Metadata", 3, 10),
    ("OffsetCommit", 8, 8),
    ("OffsetFetch", 9, 7),
    ("FindCoordinator", 10, 1),
    ("JoinGroup", 11, 5),
    ("Heartbeat", 12, 1),
    ("Heartbeat", 12, 4),
    ("LeaveGroup", 13, 1),
    ("SyncGroup", 14, 3),
    ("DescribeGroups", 15, 5),
    ("ListGroups", 16, 3),
    ("ApiVersions", 18, 3),
    ("InitProducerId", 22, 0),
    ("OffsetForLeaderEpoch", 23, 3),
    ("AddPartitionsToTxn", 24, 0),
    ("AddOffsetsToTxn", 25, 0),
    ("EndTxn", 26, 0),
    ("EndTxn", 26, 5),
    ("WriteTxnMarkers", 27, 1),
    ("TxnOffsetCommit", 28, 3),
    ("DescribeConfigs", 32, 4),
    ("DescribeProducers", 61, 0),
    ("DescribeTransactions", 65, 0),
    ("ListTransactions", 66, 0),
    ("ConsumerGroupDescribe", 69, 0),
]
OFFERS = {
    f"{name}-{label}": {key: versions}
    for name, key, version in REQUESTS
    for label, versions in {
        "absent": None,
        f"below-{version}": (0, version - 1),
        f"above-{version}": (version + 1, 99),
        f"only-{version}": (version, version),
    }.items()
    if label != "below-0"
}
SETTINGS = sorted({*BROKER_SETTINGS, *TOPIC_SETTINGS})
WITHOUT_DETECTION = {"Metadata v10": {3: (0, 8)}, "OffsetForLeaderEpoch v3": {23: None}}


class Service(ConsumingService):
    """A service with a declared consumer, whose participant has its own address and options."""

    def __init__(self, orders: ConsumedTopic, servers: str, **options: Any) -> None:
        super().__init__(orders)
        self._copy = partial(Service, orders, servers, **options)
        self.events = Kafka("events", servers, outbox=self.database, **options)
        self.events.consumer(orders.topic, orders.group)(self.handle)
        participants = [self.database, self.events]
        self.coordinator = Coordinator(orders.log, cluster="shop", participants=participants)

    async def send(self, number: int) -> None:
        async with self.coordinator.transaction(timeout=PATIENCE):
            await self.events.send(self.orders.topic, b"%d" % number)

    async def check(self, level: Level) -> list[Finding]:
        findings = await self._copy().events.check(
            self.coordinator._require_engine().identity.id, Settings()
        )
        # Other tests leave lost markers in the shared broker.
        return [each for each in findings if each.level is level and each.subject != "lost markers"]

    async def relay_and_consume(self, *numbers: int) -> None:
        async with running_relay(Relay(self.coordinator, self.events)), self.running():
            await self.orders.expect(numbers)


@asynccontextmanager
async def service_behind(
    proxy: CompatibleBroker, orders: ConsumedTopic, **options: Any
) -> AsyncIterator[Service]:
    async with proxy.running(), Service(orders, proxy.address, **options) as service:
        yield service


def list_events(caplog: pytest.LogCaptureFixture, what: str) -> list[str]:
    return [each.getMessage() for each in caplog.records if getattr(each, "what", "") == what]


async def assert_recovery_is_silent(service: Service, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        assert not (await service.coordinator.recover()).unreachable
    assert not list_events(caplog, "complaint")


@pytest.mark.parametrize(
    "offer",
    long_except(
        list(OFFERS),
        "DescribeConfigs-below-4",
        "EndTxn-below-5",
        "Metadata-absent",
        "OffsetFetch-below-7",
        "Produce-above-7",
    ),
)
async def test_service_works_or_check_names_the_missing_request(
    broker: Brokers, orders: ConsumedTopic, offer: str
) -> None:
    async with service_behind(CompatibleBroker(broker, OFFERS[offer]), orders) as service:
        await service.send(1)
        failures = await service.check(Level.MUST_CHANGE)
        for failure in failures:
            assert f"{offer.partition('-')[0]} v" in failure.message
            assert ", so " in failure.message or "needs" in failure.message
            assert "vendor" in failure.fix
        if not failures:
            await service.relay_and_consume(1)
            assert not (await service.coordinator.recover()).unreachable


@pytest.mark.parametrize("setting", long_except(SETTINGS, "min.insync.replicas"))
async def test_check_notes_an_unreported_setting(
    broker: Brokers, orders: ConsumedTopic, setting: str
) -> None:
    async with service_behind(CompatibleBroker(broker, hidden_setting=setting), orders) as service:
        await service.send(1)
        assert not await service.check(Level.MUST_CHANGE)
        notes = {each.subject: each.message for each in await service.check(Level.NOTE)}
        assert setting in notes["unreported settings"]
        await service.relay_and_consume(1)


async def test_check_notes_direct_rounds_that_cannot_work(
    broker: Brokers, orders: ConsumedTopic
) -> None:
    proxy = CompatibleBroker(broker, {26: (0, 4)}, allows_pooling=False)
    async with service_behind(proxy, orders, direct_rounds=True) as service:
        notes = {each.subject: each.message for each in await service.check(Level.NOTE)}
        assert "EndTxn v5, transaction.version=2, so direct_rounds" in notes["direct rounds"]


async def test_broker_without_transactions_serves_consumers_but_no_relay(
    broker: Brokers, orders: ConsumedTopic, caplog: pytest.LogCaptureFixture
) -> None:
    await orders.produce([1, 2])
    async with service_behind(CompatibleBroker(broker, NO_TRANSACTIONS), orders) as service:
        async with service.running():
            await orders.expect([1, 2])
        await assert_recovery_is_silent(service, caplog)
        assert not await service.check(Level.MUST_CHANGE)

        await service.send(3)
        (failure,) = await service.check(Level.MUST_CHANGE)
        async with running_relay(Relay(service.coordinator, service.events)):
            logged, *_ = await until(lambda: list_events(caplog, "not-relayed"))
        for message in failure.message, logged:
            assert "EndTxn v0" in message and "needs Kafka transactions" in message
        assert orders.query("SELECT count(*) FROM syncpoint_outbox") == [(1,)], "no intent"
        orders.query("DELETE FROM syncpoint_outbox")


async def test_consumer_needs_only_read_on_its_topic_and_group(
    stock_database: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    login = {
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_plain_username": "app",
        "sasl_plain_password": kafka_secured.PASSWORD,
    }
    with kafka_secured.secured_broker(tmp_path) as secured:
        orders = ConsumedTopic(secured.brokers, stock_database)
        async with open_cluster(secured.plain) as admin:
            await kafka_secured.allow(admin, kafka_secured.TOPIC, orders.topic, kafka_secured.READ)
            await kafka_secured.allow(admin, kafka_secured.GROUP, orders.group, kafka_secured.READ)
        new_topic(secured.brokers)  # waits for the ACLs, since a broker applies metadata in order
        await orders.produce([1, 2])
        async with Service(orders, secured.sasl, **login) as service:
            async with service.running():
                await orders.expect([1, 2])
            await assert_recovery_is_silent(service, caplog)
            assert not await service.check(Level.MUST_CHANGE)


@pytest.mark.parametrize("allows_pooling", [True, False])
async def test_recovery_without_transactions_leaves_a_relays_rounds_to_others(
    broker: Brokers, orders: ConsumedTopic, allows_pooling: bool
) -> None:
    """An empty listing would keep the other members from sweeping, and hide a crashed round."""
    async with service_behind(CompatibleBroker(broker, NO_TRANSACTIONS), orders) as consumer:
        assert await consumer.events.recover() == []
        proxy = CompatibleBroker(broker, allows_pooling=allows_pooling)
        async with service_behind(proxy, orders) as publisher:
            await publisher.send(1)
            assert await Relay(publisher.coordinator, publisher.events).once() == 1
        with pytest.raises(ConfigurationError, match="ListTransactions"):
            await consumer.events.recover()


@pytest.mark.parametrize("missing", WITHOUT_DETECTION)
async def test_position_survives_losing_and_gaining_a_request(
    broker: Brokers, orders: ConsumedTopic, caplog: pytest.LogCaptureFixture, missing: str
) -> None:
    proxy = CompatibleBroker(broker)
    async with service_behind(proxy, orders) as service:
        for number, versions in enumerate([{}, WITHOUT_DETECTION[missing]] * 2 + [{}]):
            proxy.versions = versions
            proxy.disconnect()
            await orders.produce([number])
            async with service.running():
                await orders.expect(range(number + 1))
    (warning,) = list_events(caplog, "request-missing")
    assert missing in warning and "truncated log" in warning
    assert not list_events(caplog, "consumer-reset")


@pytest.mark.parametrize("missing", WITHOUT_DETECTION)
async def test_offset_beyond_the_log_is_noticed_without_epochs(
    broker: Brokers, orders: ConsumedTopic, missing: str
) -> None:
    await orders.produce([1])
    await set_offset(orders, 2)
    proxy = CompatibleBroker(broker, WITHOUT_DETECTION[missing])
    async with service_behind(proxy, orders) as service:
        with pytest.raises(PositionLost, match="its offset 2 is not in the log"):
            await service.run_until_error()


class Tokens(AbstractTokenProvider):
    is_down = False
    failures = 0

    async def token(self) -> str:
        if self.is_down:
            self.failures += 1
            raise ValueError("secret")
        return "valid"

    def extensions(self) -> dict[str, str]:
        return {"logicalCluster": "lkc-1"}


async def test_consumer_and_relay_continue_after_a_token_outage(
    broker: Brokers, orders: ConsumedTopic, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    caplog.set_level(logging.INFO, "syncpoint")  # an earlier command may have set its level
    tokens = Tokens()
    proxy = CompatibleBroker(broker)
    login = {
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": "OAUTHBEARER",
        "sasl_oauth_token_provider": tokens,
    }
    async with (
        service_behind(proxy, orders, **login) as service,
        running_relay(Relay(service.coordinator, service.events)),
        service.running(),
    ):
        await service.send(1)
        await orders.expect([1])
        tokens.is_down = True
        proxy.disconnect()
        await service.send(2)
        await until(lambda: list_events(caplog, "not-relayed") and tokens.failures > 3)
        assert len(list_events(caplog, "token-unavailable")) == 1
        (failure,) = await service.check(Level.MUST_CHANGE)
        assert "sasl_oauth_token_provider raised ValueError" in failure.message
        tokens.is_down = False
        await orders.expect([1, 2])
    assert "secret" not in caplog.text
    assert all(b"Bearer valid\x01logicalCluster=lkc-1" in each for each in proxy.logins)
