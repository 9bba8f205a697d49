"""Brokers with TLS, SASL and ACLs: which clients are accepted, and the errors that others get."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest
from aiokafka import TopicPartition

from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.model import FINISHED, Branch, LogId
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import (
    KafkaCluster,
    KafkaUnavailable,
    RequestRefused,
)
from syncpoint.participants.kafka.client.pool import BrokerConnectionPool
from syncpoint.participants.kafka.config import KafkaConnectionConfig, KafkaMode
from syncpoint.participants.kafka.diagnostics.check import check_cluster
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.twophase.completion import KafkaBranchCompleter
from tests.integration.kafka.admin_commands import run_admin_commands, wait_for_findings
from tests.integration.kafka.transaction_states import (
    NAME,
    BranchFactory,
    assert_open_fails,
    connected,
)
from tests.support.servers.kafka import read_committed, read_visible
from tests.support.servers.kafka_secured import (
    DESCRIBE,
    PASSWORD,
    TOPIC,
    TRANSACTIONAL_ID,
    WRITE,
    SecuredBroker,
    allow,
    secured_broker,
)
from tests.support.waiting import PATIENCE, until

SASL = {
    "security_protocol": "SASL_PLAINTEXT",
    "sasl_plain_username": "app",
    "sasl_plain_password": PASSWORD,
}
GROUP = "billing"


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecuredBroker]:
    with secured_broker(tmp_path_factory.mktemp("certificates")) as secured:
        yield secured


async def test_plaintext_on_tls_listener_fails(secured: SecuredBroker) -> None:
    error = await assert_open_fails(secured.tls)
    assert type(error) is KafkaUnavailable and "security_protocol" in str(error)


async def test_tls_with_untrusted_certificate_fails(secured: SecuredBroker) -> None:
    error = await assert_open_fails(secured.tls, security_protocol="SSL")
    assert type(error) is ConfigurationError and "set ssl_cafile to the CA" in str(error)


async def test_tls(secured: SecuredBroker) -> None:
    options = {"security_protocol": "SSL", "ssl_cafile": str(secured.certificate)}
    async with connected(secured.tls, **options) as cluster:
        assert cluster.identity.startswith("kafka:")
    context = ssl.create_default_context(cafile=secured.certificate)
    async with connected(secured.tls, security_protocol="SSL", ssl_context=context) as cluster:
        assert cluster.identity.startswith("kafka:")


async def test_plaintext_on_sasl_listener_fails(secured: SecuredBroker) -> None:
    error = await assert_open_fails(secured.sasl)
    assert type(error) is KafkaUnavailable and "security_protocol" in str(error)


async def test_sasl_with_a_wrong_password(secured: SecuredBroker) -> None:
    error = await assert_open_fails(secured.sasl, **{**SASL, "sasl_plain_password": "guessed"})
    assert type(error) is ConfigurationError and "the sasl_ options" in str(error)


async def test_sasl_with_unsupported_mechanism_fails(secured: SecuredBroker) -> None:
    error = await assert_open_fails(secured.sasl, **SASL, sasl_mechanism="SCRAM-SHA-256")
    assert type(error) is ConfigurationError and "this sasl_mechanism" in str(error)


async def test_sasl(secured: SecuredBroker) -> None:
    cluster = KafkaCluster(NAME, KafkaConnectionConfig.from_options(NAME, secured.sasl, **SASL))
    try:
        await cluster.open()
        assert cluster.identity.startswith("kafka:")
    finally:
        await cluster.close()


async def test_connection_is_replaced_before_sasl_session_expires(secured: SecuredBroker) -> None:
    """The broker would close it at the first request after the expiry."""
    location = KafkaConnectionConfig.from_options(NAME, secured.sasl, **SASL)
    (address,), metadata = location.servers, requests.metadata([], create=False)
    connections = BrokerConnectionPool(NAME, location)
    try:
        await connections.request(address, metadata, PATIENCE)
        (first,) = connections._open[address]

        async def is_replaced() -> bool:
            await connections.request(address, metadata, PATIENCE)
            return not first.is_connected

        await until(is_replaced)
    finally:
        await connections.close()


async def test_auto_created_topic_is_usable(secured: SecuredBroker) -> None:
    async with connected(secured.plain) as cluster:
        assert list(await cluster.get_partitions(f"made-{time.monotonic_ns()}")) == [0]


async def test_check_reports_unreachable_advertised_listener(secured: SecuredBroker) -> None:
    """The broker advertises an address that only other machines can reach."""
    location = KafkaConnectionConfig.from_options(NAME, secured.astray, request_timeout=PATIENCE)
    results = await check_cluster(NAME, location, KafkaMode.PREPARED, None, Settings())
    findings = {finding.subject: finding for finding in results}
    assert findings["connection"].level is Level.OK
    assert [finding.subject for finding in results if finding.level is Level.MUST_CHANGE] == [
        "brokers"
    ]
    assert not findings.keys() & {"version", "open transactions"}, "no broker could be queried"
    assert f"1 at {secured.nowhere}: " in findings["brokers"].message
    assert "advertised.listeners" in findings["brokers"].fix


async def test_different_cluster_at_same_address_is_rejected(
    broker: Brokers, secured: SecuredBroker
) -> None:
    host, port = secured.plain.split(":")
    async with connected(broker) as cluster:
        cluster._brokers = {1: (host, int(port))}
        with pytest.raises(ConfigurationError, match="is another cluster"):
            await cluster.refresh()


async def test_missing_acls_are_never_ignored(secured: SecuredBroker) -> None:
    """Brokers omit unauthorized items from listings, so an empty response would be misleading.

    The ACLs are then granted one by one, as by an administrator who follows the errors.
    """
    topic = await asyncio.to_thread(secured.brokers.create_topic, "transfers")
    async with connected(secured.plain) as administrator:
        theirs = BranchFactory(administrator, topic)
        branch, other = await theirs.written(b"kept"), await theirs.written(b"dropped")
        location = KafkaConnectionConfig.from_options(
            NAME, secured.sasl, request_timeout=PATIENCE, **SASL
        )
        cluster = KafkaCluster(NAME, location)
        await cluster.open()
        try:
            finisher = KafkaBranchCompleter(NAME, cluster)
            ids = "with the prefix 'sp:'"
            with pytest.raises(RequestRefused, match=ids):
                await finisher.recover(theirs.log)
            with pytest.raises(RequestRefused, match=ids):
                await cluster.init_producer_id(str(other.xid), 60_000)
            await allow(administrator, TRANSACTIONAL_ID, "sp:", DESCRIBE)
            await _until_allowed(lambda: cluster.describe(str(branch.xid)))
            with pytest.raises(RequestRefused, match=r"'__transaction_state'.*DESCRIBE"):
                await finisher.recover(theirs.log)
            await allow(administrator, TOPIC, "__transaction_state", DESCRIBE)
            recovered = await _until_allowed(lambda: finisher.recover(theirs.log))
            assert {item.xid for item in recovered} == {branch.xid, other.xid}
            for refused in (
                finisher.commit(branch, recent=False),
                finisher.rollback(other),
                finisher.resolve_last_resource(branch, commit=True),
            ):
                with pytest.raises(RequestRefused, match=ids) as caught:
                    await refused
                assert caught.value.code == 53
            await allow(administrator, TRANSACTIONAL_ID, "sp:", WRITE)
            # Recovery needs no ACL on the topic.
            outcome = await _until_allowed(lambda: finisher.commit(branch, recent=False))
            assert outcome == FINISHED
            assert await finisher.rollback(other) == FINISHED
        finally:
            await cluster.close()
    records = await read_committed(secured.plain, topic)
    assert [record.value for record in records] == [b"kept"]


async def _until_allowed[T](call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `call` once a new ACL has reached the broker."""
    results: list[T] = []

    async def is_allowed() -> bool:
        with suppress(RequestRefused):
            results.append(await call())
        return bool(results)

    await until(is_allowed)
    return results[0]


async def test_suggested_acls_are_sufficient(secured: SecuredBroker, tmp_path: Path) -> None:
    """The ACLs from `syncpoint check --role-sql` allow transactions and recovery."""
    await asyncio.to_thread(secured.brokers.create_topic, "orders")
    log, superuser = (
        f"sqlite:///{tmp_path}/syncpoint.db",
        Kafka("events", secured.plain, mode="prepared"),
    )
    async with Coordinator(log, cluster="shop", participants=[superuser]) as coordinator:
        identity = coordinator._require_engine().identity.id
        assert "rights" not in await check(superuser, identity)
        async with coordinator.transaction():  # brokers make their own topics on first use
            await superuser.send_offsets({TopicPartition("orders", 0): 0}, GROUP)

    kafka = Kafka(
        "events", secured.sasl, mode="prepared", **{**SASL, "sasl_plain_username": "shop"}
    )
    findings = await check(kafka, identity)
    for resource in (
        f"transactional ids that begin with sp:{identity}:",
        "topic __transaction_state",
    ):
        assert f"DESCRIBE on {resource}" in findings["rights"].message
    assert findings["rights"].level is Level.MUST_CHANGE
    assert findings["settings"].level is Level.NOTE and "1 broker" in findings["settings"].message

    proposed = kafka.role_sql().replace("--topic TOPIC", "--topic orders").replace("GROUP", GROUP)
    as_administrator = proposed.replace(secured.sasl, secured.plain)
    assert await run_admin_commands(secured.plain, as_administrator) == 10
    await wait_for_findings(
        lambda: check(kafka, identity),
        lambda findings: not findings.keys() & {"rights", "settings"},
    )
    await work_as_a_service(log, kafka)
    records = await read_visible(secured.plain, "orders")
    assert [record.value for record in records] == [b"one"]


async def check(kafka: Kafka, log: LogId) -> dict[str, Finding]:
    return {finding.subject: finding for finding in await kafka.check(log, Settings())}


async def work_as_a_service(log: str, kafka: Kafka) -> None:
    """Commit, roll back and inspect branches with only the suggested ACLs."""
    async with Coordinator(log, cluster="shop", participants=[kafka]) as coordinator:
        async with coordinator.transaction():
            await kafka.send("orders", b"one")
            await kafka.send_offsets({TopicPartition("orders", 0): 0}, GROUP)
        try:
            async with coordinator.transaction():
                await (await kafka.send("orders", b"two"))
                (branch,) = await kafka.recover()
                (held,) = await kafka.holdings([branch])
                raise LookupError
        except LookupError:
            pass
        details = dict(held.details)
        assert details["readers of orders 0"].startswith("they stop at offset ")
        assert not any("not known" in text for text in details.values()), details
        (ended,) = await kafka.holdings([Branch(branch.xid, "events")])
        assert ended.state in ("Empty", "CompleteAbort", "PrepareAbort")
