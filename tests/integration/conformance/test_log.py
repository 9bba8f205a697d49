"""Run the log conformance suite against every decision log, and against the planted bugs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import tests.integration.conformance.log_suite_housekeeping
import tests.integration.conformance.log_suite_keys
import tests.integration.conformance.log_suite_locks  # noqa: F401
from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.log.consul import ConsulLog
from syncpoint.coordinator.log.etcd import EtcdLog
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.log.paxos import PaxosLog
from syncpoint.coordinator.log.postgresql import PostgreSQLLog
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.log.state import LogState
from syncpoint.coordinator.log.zookeeper import ZooKeeperLog
from syncpoint.coordinator.stores.consul.url import ConsulURL
from syncpoint.coordinator.stores.etcd.url import EtcdURL
from syncpoint.coordinator.stores.paxos.url import PaxosURL
from syncpoint.coordinator.stores.postgresql.url import PostgresURL
from syncpoint.coordinator.stores.zookeeper.url import ZooKeeperURL
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.conformance.log_suite import CHECKS, LogHarness
from tests.integration.conformance.planted_log_bugs import LOG_BUGS, STATE_BUGS
from tests.support.coordinator.optimistic_store import MemoryStoreState, OptimisticLog
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.paxos import new_log as new_paxos_log
from tests.support.servers.postgres import new_log
from tests.support.servers.zookeeper import EmbeddedZooKeeper


def memory_harness(request: pytest.FixtureRequest) -> LogHarness:
    state = new_log_state()
    return LogHarness(lambda: MemoryLog(state))


def sqlite_harness(request: pytest.FixtureRequest) -> LogHarness:
    directory: Path = request.getfixturevalue("tmp_path")
    return LogHarness(lambda: SQLiteLog(directory / "log.db"))


def etcd_harness(request: pytest.FixtureRequest) -> LogHarness:
    servers: EmbeddedEtcd = request.getfixturevalue("etcd")
    url = EtcdURL.parse(servers.url(new_prefix()))
    return LogHarness(lambda: EtcdLog(url))


def postgresql_harness(request: pytest.FixtureRequest) -> LogHarness:
    server: EmbeddedServer = request.getfixturevalue("postgres_server")
    url = PostgresURL.parse(new_log(server))
    return LogHarness(lambda: PostgreSQLLog(url))


def consul_harness(request: pytest.FixtureRequest) -> LogHarness:
    server: EmbeddedConsul = request.getfixturevalue("consul")
    url = ConsulURL.parse(server.url(new_prefix()))
    return LogHarness(lambda: ConsulLog(url))


def zookeeper_harness(request: pytest.FixtureRequest) -> LogHarness:
    server: EmbeddedZooKeeper = request.getfixturevalue("zookeeper")
    url = ZooKeeperURL.parse(server.url(new_prefix()))
    return LogHarness(lambda: ZooKeeperLog(url))


def paxos_harness(request: pytest.FixtureRequest) -> LogHarness:
    url = PaxosURL.parse(new_paxos_log(request.getfixturevalue("paxos")))
    return LogHarness(lambda: PaxosLog(url))


def optimistic_harness(request: pytest.FixtureRequest) -> LogHarness:
    shelf = MemoryStoreState()
    return LogHarness(lambda: OptimisticLog(shelf))


IMPLEMENTATIONS: dict[str, Callable[[pytest.FixtureRequest], LogHarness]] = {
    "memory": memory_harness,
    "sqlite": sqlite_harness,
    "etcd": etcd_harness,
    "postgresql": postgresql_harness,
    "consul": consul_harness,
    "zookeeper": zookeeper_harness,
    "paxos": paxos_harness,
    "optimistic": optimistic_harness,
}


@pytest.fixture(params=list(IMPLEMENTATIONS))
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[LogHarness]:
    harness = IMPLEMENTATIONS[request.param](request)
    yield harness
    await harness.close()


@pytest.mark.parametrize("name", list(CHECKS))
async def test_log_conformance(harness: LogHarness, name: str) -> None:
    await CHECKS[name](harness)


@pytest.mark.parametrize("bug", list(STATE_BUGS))
async def test_log_suite_detects_state_bug(bug: type[LogState]) -> None:
    state = bug(new_log_state().identity)
    await _assert_check_fails(LogHarness(lambda: MemoryLog(state)), STATE_BUGS[bug])


@pytest.mark.parametrize("bug", list(LOG_BUGS))
async def test_log_suite_detects_log_bug(bug: type[MemoryLog]) -> None:
    state = new_log_state()
    await _assert_check_fails(LogHarness(lambda: bug(state)), LOG_BUGS[bug])


async def _assert_check_fails(harness: LogHarness, name: str) -> None:
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        await CHECKS[name](harness)
