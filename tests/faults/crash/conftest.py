"""Fixtures of the crash tests, with two dedicated servers that tests may kill and pause."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.embedded.mysql import EmbeddedMySQL
from syncpoint.participants.kafka.embedded import Brokers
from tests.faults.crash.fork_server import ForkServer
from tests.faults.crash.harness import CrashHarness, two_servers
from tests.faults.crash.kafka_harness import KafkaCrashHarness
from tests.faults.crash.mysql_harness import MySQLCrashHarness, mysql_harnesses


@pytest.fixture(scope="session")
def crash_harness(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CrashHarness]:
    directory = tmp_path_factory.mktemp("crash")
    with two_servers() as servers, ForkServer(directory) as nursery:
        yield CrashHarness(servers, nursery, directory)


@pytest.fixture(scope="session")
def kafka_harness(crash_harness: CrashHarness, kafka_brokers: Brokers) -> KafkaCrashHarness:
    return KafkaCrashHarness(crash_harness, kafka_brokers)


@pytest.fixture(scope="session")
def harnesses_with_mysql(
    crash_harness: CrashHarness, mysql_server: EmbeddedMySQL
) -> dict[str, MySQLCrashHarness]:
    return mysql_harnesses(crash_harness, mysql_server)
