"""Servers and clients that each run on their own host."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.embedded.etcd import EtcdNode as Node
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.partitions.network import SUBNET, Host, Network
from tests.faults.torture.contention.workload import CONTENTION_TABLES
from tests.faults.torture.failover.model import DATABASES, SCHEMA
from tests.faults.torture.failover.servers import SETTINGS
from tests.support.servers.paxos import build_paxos_url
from tests.support.servers.postgres import query

LOGS = ("postgresql", "paxos", "etcd")


class Database(EmbeddedServer):
    def __init__(self, machine: Host) -> None:
        super().__init__(SETTINGS)
        self.machine, self.host = machine, machine.address

    def start(self):
        with self.machine.entered():
            return super().start()

    def _init_data_directory(self) -> None:
        super()._init_data_directory()
        with (self._data / "pg_hba.conf").open("a") as file:
            file.write(f"host all all {SUBNET}.0/24 scram-sha-256\n")


class EtcdNode(Node):
    def __init__(self, cluster: EmbeddedEtcd, number: int, machine: Host) -> None:
        super().__init__(cluster, number)
        self.machine, self.host = machine, machine.address

    def _run(self, command):
        with self.machine.entered():
            return super()._run(command)

    def _http_get(self, path: str) -> str:
        with self.machine.entered():
            return super()._http_get(path)


class Cluster:
    """Two databases and the servers of a log. The network stops them when it closes."""

    def __init__(self, network: Network, log: str) -> None:
        self.databases = [Database(network.add_host(name)) for name in DATABASES]
        count = 1 if log == "postgresql" else 3
        self.log_hosts = [network.add_host(f"log{number + 1}") for number in range(count)]
        members = [] if log == "etcd" else [Database(host) for host in self.log_hosts]
        for member in members:
            member.password = members[0].password
        servers = [*self.databases, *members]
        if log == "etcd":
            etcd = EmbeddedEtcd(count)
            etcd.each = [EtcdNode(etcd, n, host) for n, host in enumerate(self.log_hosts, 1)]
            servers.append(etcd)
        for server in servers:
            network.callback(server.close)
        with ThreadPoolExecutor(len(servers)) as executor:
            list(executor.map(lambda server: server.start(), servers))
        for database in self.databases:
            query(database.url(), SCHEMA)
        self.ledger = self.databases[DATABASES.index("ledger")]
        query(self.ledger.url(), CONTENTION_TABLES)
        if log == "etcd":
            self.log_url = etcd.url()
        elif log == "paxos":
            self.log_url = build_paxos_url(
                [member.address for member in members], members[0], "syncpoint"
            )
        else:
            self.log_url = members[0].url()
