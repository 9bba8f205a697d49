"""`syncpoint check` of the servers behind a log in ZooKeeper or Consul."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.config import Settings
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.log import consul as of_consul
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log import zookeeper as of_zookeeper
from syncpoint.coordinator.participant import Finding, Level
from syncpoint.coordinator.stores.zookeeper.client import (
    ZooKeeperStatus,
    ZooKeeperStore,
    ZooKeeperURL,
    parse_status,
)
from syncpoint.coordinator.stores.zookeeper.messages import ZooKeeperOperation
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.zookeeper import EmbeddedZooKeeper


async def run_check(url: str) -> list[Finding]:
    log, _ = open_log(url)
    return (await log.check(Settings())).findings


def levels(findings: list[Finding]) -> dict[str, Level]:
    return {finding.subject: finding.level for finding in findings}


async def test_check_notes_single_zookeeper_server(zookeeper: EmbeddedZooKeeper) -> None:
    findings = await run_check(zookeeper.url(new_prefix()))
    assert any("a single server holds the log" in finding.message for finding in findings)
    assert Level.MUST_CHANGE not in levels(findings).values()


async def test_check_notes_single_consul_server(consul: EmbeddedConsul) -> None:
    findings = await run_check(consul.url(new_prefix()))
    assert any("1 Consul server holds the log" in finding.message for finding in findings)
    assert Level.MUST_CHANGE not in levels(findings).values()


async def test_zookeeper_without_required_request_is_too_old(zookeeper: EmbeddedZooKeeper) -> None:
    client = ZooKeeperStore(ZooKeeperURL.parse(zookeeper.url(new_prefix())))
    await client.open()
    error, _ = await client._request(ZooKeeperOperation(222, b""), 5.0)
    with pytest.raises(ConfigurationError, match=r"too old: a log needs 3\.9\.4"):
        client._check(error)
    await client.close()


def test_check_evaluates_zookeeper_statuses() -> None:
    response = (
        "Zookeeper version: 3.6.3--6401e4, built on 04/08/2021\nMode: leader\nNode count: 7\n"
    )
    old = parse_status(response)
    assert old == ZooKeeperStatus((3, 6, 3), "leader", 7)
    assert parse_status("This ZooKeeper instance is not currently serving requests\n") is None
    full = ZooKeeperStatus((3, 9, 4), "follower", 2_000_000)
    statuses = {"a:2181": old, "b:2181": full, "c:2181": "refused", "d:2181": None}
    unreachable, version, servers, space = of_zookeeper.evaluate_statuses(statuses)
    assert unreachable.level is Level.NOTE
    assert unreachable.message == "c:2181 cannot be reached: refused"
    assert version.level is Level.MUST_CHANGE
    assert "a:2181 is ZooKeeper 3.6" in version.message
    assert servers.level is Level.OK
    assert "1200 MB" in space.message


def test_check_evaluates_consul_servers() -> None:
    agent = {"Config": {"Version": "1.6.2"}, "DebugConfig": {"ConsulRaftElectionTimeout": "5s"}}
    three = ["10.0.0.1:8300", "10.0.0.2:8300", "10.0.0.3:8300"]
    servers, version, slow = of_consul.evaluate_servers(three, agent)
    assert servers.level is Level.OK
    assert version.level is Level.MUST_CHANGE
    assert "waits 5 s" in slow.message
    assert [finding.subject for finding in of_consul.evaluate_servers(three, None)] == ["servers"]


def test_zookeeper_that_can_lose_writes_must_change() -> None:
    servers = {
        "3.8.7": "leader",
        "3.9.3": "follower",
        "3.9.4": "follower",
        "3.10.0": "follower",
        "3.8.0": "standalone",
    }
    statuses = {
        version: parse_status(f"Zookeeper version: {version}-9085db9, built\nMode: {mode}\n")
        for version, mode in servers.items()
    }
    findings = [each for each in of_zookeeper.evaluate_statuses(statuses) if "3.9.4" in each.fix]
    assert [each.message.split()[0] for each in findings] == ["3.8.7", "3.9.3"]
    assert all(each.level is Level.MUST_CHANGE for each in findings)


async def test_service_rejects_zookeeper_that_loses_decisions(
    zookeeper: EmbeddedZooKeeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The available server is safe, so the minimum version is patched."""
    coordinator = Coordinator(zookeeper.url(new_prefix()), cluster="shop")
    monkeypatch.setattr(of_zookeeper, "_MIN_DURABLE_VERSION", (99,))
    async with coordinator:  # a single server has no elections
        pass
    monkeypatch.setattr(of_zookeeper, "_MIN_VERSION", (99,))
    with pytest.raises(ConfigurationError, match=r"is unsafe: .* is ZooKeeper 3\.9"):
        await coordinator.open()
