"""Run the shop and its servers on one machine, and check their contents."""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.kafka.outbox import table as outbox_table
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.timing import holds_within_blocking
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until_blocking

ROOT = Path(__file__).parents[3]
SERVICES = ("orders", "payments", "stock")
TOPIC = "reservations"
MANY, MONEY, PIECES = 40, 1_000_000, 1_000_000
EXAMPLE = ROOT / "examples/shop"
FILL = {
    "payments": f"INSERT INTO wallet SELECT 'c' || n, {MONEY} FROM generate_series(1, {MANY}) AS n",
    "stock": f"INSERT INTO item SELECT 'i' || n, {PIECES} FROM generate_series(1, {MANY}) AS n",
}
WAIT_TIMEOUT = 90.0


class ServiceProcesses(EmbeddedCluster[ClusterNode]):
    """The three services, each a process that is replaced immediately when it dies.

    A service gets only its own directory and database.
    """

    def __init__(
        self, environment: Mapping[str, str], databases: Mapping[str, str], modules: Sequence[str]
    ) -> None:
        super().__init__("shop", [ClusterNode(self, number) for number in range(1, 4)])
        self._modules = modules
        self._databases = databases
        self._environment = {**environment, "SHOP_SECRET": secrets.token_hex()}

    @property
    def orders(self) -> str:
        """The URL at which customers place orders."""
        return f"http://{self[0].address}/orders"

    def kill_file(self, number: int) -> Path:
        """Return the file that tells a service where to die; see `tests.faults.shop.serve`."""
        return self[number]._directory / "fate"

    def prepare(self) -> None:
        """Do nothing: the services need no installation."""

    def _configure(self) -> None:
        for name, server, port in zip(SERVICES, self.each, free_ports(3), strict=True):
            server.port = port
            self._environment[name.upper()] = f"http://{server.address}"

    def _command(self, server: ClusterNode) -> Sequence[str]:
        service = SERVICES[server.number - 1]
        variables = {
            **self._environment,
            "DATABASE_URL": self._databases[service],
            "PYTHONPATH": os.pathsep.join((str(ROOT), str(EXAMPLE / service))),
        }
        environment = [f"{name}={value}" for name, value in variables.items()]
        program = [
            sys.executable,
            "-m",
            "tests.faults.shop.serve",
            self._modules[server.number - 1],
        ]
        return ["env", *environment, *program, str(server.port)]

    def _wait_until_ready(self, servers: Sequence[ClusterNode], deadline: float) -> None:
        for server in servers:
            until_blocking(partial(_is_listening, server, deadline), timeout=math.inf)


def _is_listening(server: ClusterNode, deadline: float) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", server.port), 1):
        return True
    if not server.is_running or time.monotonic() > deadline:
        raise ConfigurationError(f"a service did not start: {server.complaint()}")
    return False


class ShopSnapshot:
    """The contents of the three databases and the topic, once nothing is in doubt."""

    def __init__(self, town: ShopEnvironment) -> None:
        placed, paid, reserved = (
            Counter(str(row[0]) for row in query(town.databases[name], f"SELECT id FROM {table}"))
            for name, table in zip(SERVICES, ("placed", "payment", "reservation"), strict=True)
        )
        self.orders = placed
        self.everywhere = {"orders": placed, "payments": paid, "stock": reserved}
        if town.brokers is not None:
            records = asyncio.run(read_committed(town.brokers.bootstrap_servers, TOPIC))
            self.everywhere["records"] = Counter(str(item.key, "ascii") for item in records)
        self.money = _number(town, "payments", "SELECT sum(money) FROM wallet")
        self.money += _number(town, "payments", "SELECT coalesce(sum(price), 0) FROM payment")
        self.pieces = _number(town, "stock", "SELECT sum(pieces) FROM item") + reserved.total()

    def wrong(self, committed: set[str], aborted: set[str]) -> list[str]:
        """Return the inconsistencies, given the outcomes that customers saw."""
        checks: dict[str, object] = {}
        for name, item in self.everywhere.items():
            checks[f"{name} has orders twice"] = [one for one, count in item.items() if count > 1]
            checks[f"{name} and orders differ"] = item.keys() ^ self.orders.keys()
        checks["committed orders are lost"] = committed - self.orders.keys()
        checks["aborted orders are there"] = aborted & self.orders.keys()
        checks["money was made or lost"] = self.money - MANY * MONEY
        checks["pieces were made or lost"] = self.pieces - MANY * PIECES
        return [f"{label}: {detail}" for label, detail in checks.items() if detail]


class ShopEnvironment:
    """The running servers and services."""

    def __init__(
        self,
        servers: Sequence[EmbeddedServer],
        databases: dict[str, str],
        programs: ServiceProcesses,
        brokers: Brokers | None,
    ) -> None:
        self.servers = servers
        self.databases = databases
        self.programs = programs
        self.brokers = brokers

    def in_doubt(self) -> list[str]:
        return [gid for url in self.databases.values() for gid in gids(url)]

    def count_unpublished(self) -> int:
        if self.brokers is None:
            return 0
        return _number(self, "stock", f"SELECT count(*) FROM {outbox_table.TABLE}")

    def settle(self) -> float:
        """Wait until nothing is in doubt or unpublished, and return the seconds that this took."""
        started = time.monotonic()
        is_settled = holds_within_blocking(
            lambda: not self.in_doubt() and not self.count_unpublished(), WAIT_TIMEOUT
        )
        assert is_settled, f"in doubt: {self.in_doubt()}, unpublished: {self.count_unpublished()}"
        return time.monotonic() - started

    def cut_connections(self, name: str) -> None:
        """Terminate all connections to a service's database."""
        query(
            self.databases[name],
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()",
        )


@contextmanager
def open_shop_environment(
    servers: Sequence[EmbeddedServer],
    *,
    kafka: bool = False,
    etcd: bool = False,
    modules: Sequence[str] = SERVICES,
) -> Iterator[ShopEnvironment]:
    """Start the services in `modules` on two running servers, optionally with Kafka and etcd."""
    with ExitStack() as stack:
        brokers = stack.enter_context(Brokers()) if kafka else None
        if etcd:
            log = stack.enter_context(EmbeddedEtcd(1)).url()
        else:
            log = stack.enter_context(_database(servers[1], "shop_log"))
        environment = {"SYNCPOINT_LOG": log}
        databases = {}
        for name, server in zip(SERVICES, (servers[0], servers[1], servers[0]), strict=True):
            databases[name] = stack.enter_context(_database(server, f"shop_{name}"))
            tables = (EXAMPLE / name / "tables.sql").read_text("utf-8")
            query(databases[name], tables + FILL.get(name, ""))
        if brokers is not None:
            brokers.create_topic(TOPIC)
            query(databases["stock"], outbox_table.ORDERED_DEFINITION.create_sql)
            environment["KAFKA_SERVERS"] = brokers.bootstrap_servers
        programs = stack.enter_context(ServiceProcesses(environment, databases, modules))
        yield ShopEnvironment(servers, databases, programs, brokers)


@contextmanager
def _database(server: EmbeddedServer, name: str) -> Iterator[str]:
    """Yield a new database, and drop it afterwards."""
    url = server.create_database(name)
    yield url
    for gid in gids(url):  # left by a failed trial
        query(url, f"ROLLBACK PREPARED '{gid}'")
    query(server.url(), f"DROP DATABASE {name} WITH (FORCE)")


def _number(town: ShopEnvironment, name: str, statement: str) -> int:
    return int(str(query(town.databases[name], statement)[0][0]))
