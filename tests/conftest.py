"""Fixtures available to every test. Servers start on first use."""

from __future__ import annotations

import gc
import os
import signal
from collections import Counter
from collections.abc import Generator, Iterator

import pytest
from hypothesis import HealthCheck, settings

from syncpoint.coordinator import log
from syncpoint.coordinator.embedded.etcd import PREFER_DEBIAN
from syncpoint.coordinator.embedded.process import ProcessGroup
from syncpoint.coordinator.engine.recovery import sweeps
from tests.support.coordinator.background_jobs import no_periodic_sweeps, no_slow_transactions
from tests.support.coordinator.deadlock_detection import deadlock_detection, no_lock_wait_queries
from tests.support.coordinator.demo_databases import config, made_log, stage
from tests.support.coordinator.log_records import records
from tests.support.servers.consul import consul
from tests.support.servers.etcd import etcd, etcd_servers, etcd_three, idle_etcd_is_paused
from tests.support.servers.kafka import broker, kafka_brokers, new_brokers, topic
from tests.support.servers.mysql import (
    demote_mysql,
    mysql_database,
    mysql_server,
    second_mysql_database,
)
from tests.support.servers.paxos import paxos, paxos_servers
from tests.support.servers.postgres import (
    accounts,
    database,
    postgres_server,
    postgres_servers,
    second_database,
)
from tests.support.servers.stock_postgres import stock_database, stock_server
from tests.support.servers.storage import find_memory_directory
from tests.support.servers.zookeeper import zookeeper
from tests.support.virtual_time import pytest_asyncio_loop_factories

pytest_plugins = [
    "tests.support.areas",
    "tests.support.programs",
    "tests.support.scheduling",
    "tests.support.suites",
    "tests.support.task_stacks",
    "tests.support.uvloop_reruns",
]

ProcessGroup.parent = find_memory_directory()

# The same examples in every run, however slow the machine is just then.
settings.register_profile(
    "repeatable",
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("repeatable")

# Some tests run pytest on other projects, which must not load these slow or intrusive plugins.
_BLOCKED_PLUGINS = "-p no:schemathesis -p no:django"
os.environ["PYTEST_ADDOPTS"] = f"{os.environ.get('PYTEST_ADDOPTS', '')} {_BLOCKED_PLUGINS}"

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # The shell started the suite in the background, but subprocesses must still receive Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_configure(config: pytest.Config) -> None:
    """Leave the current etcd, which takes minutes to build, to runs that include long tests."""
    if "not long" in config.option.markexpr:
        os.environ.setdefault("SYNCPOINT_ETCD", PREFER_DEBIAN)


@pytest.fixture(autouse=True, scope="module")
def default_interrupt_handler() -> None:
    """Make Ctrl-C work, even if an earlier test module changed its handler."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True, scope="session")
def no_background_marker_checks() -> Iterator[None]:
    """Postpone the periodic check for lost Kafka markers beyond the end of any test.

    Its requests, connections and warnings would appear at random among those that a test observes.
    """
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sweeps, "MARKER_CHECK_SECONDS", 86_400.0)
        yield


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Pause the garbage collector, which would take almost a third of the collection's time."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        _collect_and_freeze()


def _collect_and_freeze() -> None:
    """Collect garbage, and exclude the surviving objects from later collections."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Report the time spent in each slow test directory."""
    seconds: Counter[str] = Counter()
    for reports in terminalreporter.stats.values():
        for report in reports:
            if isinstance(report, pytest.TestReport):
                seconds[report.nodeid.partition("::")[0].rpartition("/")[0]] += report.duration
    for directory, duration in seconds.most_common():
        if duration > 60:
            terminalreporter.write_line(f"{duration / 60:5.1f} minutes in {directory}")


@pytest.fixture(autouse=True)
def reset_memory_logs() -> None:
    """Clear the named in-memory logs, so that no test inherits one by reusing its name."""
    log._named_memory_logs.clear()


@pytest.fixture(autouse=True, scope="module")
def collect_garbage() -> Iterator[None]:
    """Report a module's leaks in that module, not in a later one."""
    yield
    _collect_and_freeze()


__all__ = [
    "accounts",
    "broker",
    "config",
    "consul",
    "database",
    "deadlock_detection",
    "demote_mysql",
    "etcd",
    "etcd_servers",
    "etcd_three",
    "idle_etcd_is_paused",
    "kafka_brokers",
    "made_log",
    "mysql_database",
    "mysql_server",
    "new_brokers",
    "no_lock_wait_queries",
    "no_periodic_sweeps",
    "no_slow_transactions",
    "paxos",
    "paxos_servers",
    "postgres_server",
    "postgres_servers",
    "pytest_asyncio_loop_factories",
    "records",
    "second_database",
    "second_mysql_database",
    "stage",
    "stock_database",
    "stock_server",
    "topic",
    "zookeeper",
]
