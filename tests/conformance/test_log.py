"""Run the log conformance suite against every decision log, and against the planted bugs."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

import tests.conformance.log_suite_housekeeping
import tests.conformance.log_suite_keys
import tests.conformance.log_suite_locks  # noqa: F401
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
from tests.conformance.log_suite import CHECKS, Place
from tests.conformance.planted_log_bugs import LOGS, REGISTERS
from tests.support.consul import EmbeddedConsul
from tests.support.etcd import new_prefix
from tests.support.optimistic import OptimisticLog, Shelf
from tests.support.paxos import new_log as new_paxos_log
from tests.support.postgres import new_log
from tests.support.zookeeper import EmbeddedZooKeeper


def memory_place(request: pytest.FixtureRequest) -> Place:
    state = new_log_state()
    return Place(lambda: MemoryLog(state))


def sqlite_place(request: pytest.FixtureRequest) -> Place:
    directory: Path = request.getfixturevalue("tmp_path")
    return Place(lambda: SQLiteLog(directory / "log.db"))


def etcd_place(request: pytest.FixtureRequest) -> Place:
    servers: EmbeddedEtcd = request.getfixturevalue("etcd")
    url = EtcdURL.parse(servers.url(new_prefix()))
    return Place(lambda: EtcdLog(url))


def postgresql_place(request: pytest.FixtureRequest) -> Place:
    server: EmbeddedServer = request.getfixturevalue("postgres_server")
    url = PostgresURL.parse(new_log(server))
    return Place(lambda: PostgreSQLLog(url))


def consul_place(request: pytest.FixtureRequest) -> Place:
    server: EmbeddedConsul = request.getfixturevalue("consul")
    url = ConsulURL.parse(server.url(new_prefix()))
    return Place(lambda: ConsulLog(url))


def zookeeper_place(request: pytest.FixtureRequest) -> Place:
    server: EmbeddedZooKeeper = request.getfixturevalue("zookeeper")
    url = ZooKeeperURL.parse(server.url(new_prefix()))
    return Place(lambda: ZooKeeperLog(url))


def paxos_place(request: pytest.FixtureRequest) -> Place:
    url = PaxosURL.parse(new_paxos_log(request.getfixturevalue("paxos")))
    return Place(lambda: PaxosLog(url))


def optimistic_place(request: pytest.FixtureRequest) -> Place:
    shelf = Shelf()
    return Place(lambda: OptimisticLog(shelf))


IMPLEMENTATIONS: dict[str, Callable[[pytest.FixtureRequest], Place]] = {
    "memory": memory_place,
    "sqlite": sqlite_place,
    "etcd": etcd_place,
    "postgresql": postgresql_place,
    "consul": consul_place,
    "zookeeper": zookeeper_place,
    "paxos": paxos_place,
    "optimistic": optimistic_place,
}


@pytest.fixture(params=list(IMPLEMENTATIONS))
async def place(request: pytest.FixtureRequest) -> AsyncIterator[Place]:
    place = IMPLEMENTATIONS[request.param](request)
    yield place
    await place.close()


@pytest.mark.parametrize("name", list(CHECKS))
async def test_promise(place: Place, name: str) -> None:
    await CHECKS[name](place)


@pytest.mark.parametrize("bug", list(REGISTERS))
async def test_the_suite_finds_a_register_that_is(bug: type[LogState]) -> None:
    state = bug(new_log_state().identity)
    await _must_find(Place(lambda: MemoryLog(state)), REGISTERS[bug])


@pytest.mark.parametrize("bug", list(LOGS))
async def test_the_suite_finds_a_log_that_is(bug: type[MemoryLog]) -> None:
    state = new_log_state()
    await _must_find(Place(lambda: bug(state)), LOGS[bug])


async def _must_find(harness: Place, name: str) -> None:
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        await CHECKS[name](harness)
