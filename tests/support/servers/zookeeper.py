"""Real ZooKeeper servers: a single one shared by the test session, or a cluster.

They run Apache's jars, as pinned in `zookeeper_jars.txt`, on the Java that Kafka's tests use.
Debian's package is too old: before 3.9.4, an election can lose acknowledged writes.
"""

from __future__ import annotations

import os
import socket
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from syncpoint import ConfigurationError
from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.runtime.posix import cache_directory, exclusive_file_lock
from syncpoint.participants.kafka.embedded.java import _download, find_java, required_jars
from tests.support.servers.leader import wait_for_leader

VARIABLE = "SYNCPOINT_ZOOKEEPER_JARS"
VERSION = "3.9.4"
_MANIFEST = Path(__file__).with_name("zookeeper_jars.txt")
_LOG_LEVEL = "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"


def find_jars() -> Path:
    """Return the directory of ZooKeeper's jars, downloading them if necessary."""
    if override := os.environ.get(VARIABLE):
        return Path(override)
    target = cache_directory() / f"zookeeper-{VERSION}"
    with exclusive_file_lock(target.with_name(f"{target.name}.lock")):
        if not target.exists():
            with tempfile.TemporaryDirectory(dir=target.parent) as fresh:
                staging = Path(fresh, "jars")
                staging.mkdir()
                for jar in required_jars(_MANIFEST):
                    try:
                        _download(jar, staging)
                    except ConfigurationError as error:  # its advice is about Kafka
                        raise ConfigurationError(
                            f"{jar} cannot be downloaded: {error.__cause__ or 'wrong checksum'}: "
                            f"try again, or set {VARIABLE} to the `lib` directory of ZooKeeper"
                        ) from error
                staging.rename(target)
    return target


class ZooKeeperServer(ClusterNode):
    inner_ports: Sequence[int] = ()

    def fetch_status(self) -> bytes:
        """Return the output of `srvr`, or nothing if the server is not serving."""
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", self.port), 2.0) as connection,
        ):
            connection.sendall(b"srvr")
            connection.settimeout(2.0)
            return b"".join(iter(lambda: connection.recv(4096), b""))
        return b""

    @property
    def serves(self) -> bool:
        return b"Mode:" in self.fetch_status()

    @property
    def is_leader(self) -> bool:
        return b"Mode: leader" in self.fetch_status()


class EmbeddedZooKeeper(EmbeddedCluster[ZooKeeperServer]):
    """A ZooKeeper cluster, of one server by default."""

    flags: Sequence[str] = ("-Xmx128m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1")
    """JVM flags for a fast start with small logs."""

    def __init__(self, count: int = 1) -> None:
        servers = [ZooKeeperServer(self, number) for number in range(1, count + 1)]
        super().__init__("zookeeper", servers)
        self._jars: Path | None = None

    def leader(self) -> ZooKeeperServer:
        return wait_for_leader(self.each)

    def url(self, prefix: str = "syncpoint") -> str:
        return f"zookeeper://{','.join(server.address for server in self.each)}/{prefix}"

    def prepare(self) -> None:
        self._jars = self._jars or find_jars()

    def _configure(self) -> None:
        ports = free_ports(3 * len(self.each))
        for server in self.each:
            server.port, *server.inner_ports = ports.pop(), ports.pop(), ports.pop()
        peers = [
            f"server.{peer.number}=127.0.0.1:{peer.inner_ports[0]}:{peer.inner_ports[1]}"
            for peer in self.each
        ]
        for server in self.each:
            directory = server._directory
            (directory / "data").mkdir()
            (directory / "data" / "myid").write_text(str(server.number))
            lines = [
                "tickTime=500", "initLimit=20", "syncLimit=10", "dataDir=data",
                "clientPortAddress=127.0.0.1", f"clientPort={server.port}",
                "admin.enableServer=false", "4lw.commands.whitelist=srvr",
                *(peers if len(peers) > 1 else []),
            ]  # fmt: skip
            (directory / "zoo.cfg").write_text("\n".join([*lines, ""]))

    def _command(self, server: ZooKeeperServer) -> Sequence[str]:
        main = "org.apache.zookeeper.server.quorum.QuorumPeerMain"
        options = [*self.flags, _LOG_LEVEL, "-cp", f"{self._jars}/*"]
        return [find_java().program, *options, main, "zoo.cfg"]

    def _wait_until_ready(self, servers: Sequence[ZooKeeperServer], deadline: float) -> None:
        for server in servers:
            serves = partial(getattr, server, "serves")
            server.wait_until(serves, deadline, "ZooKeeper server")


@pytest.fixture(scope="session")
def zookeeper() -> Iterator[EmbeddedZooKeeper]:
    with EmbeddedZooKeeper() as server:
        yield server
