"""An embedded etcd node or cluster, which needs neither root nor Docker.

For demos and tests. All data is deleted by `close()`, or when this process dies for any reason.
"""

from __future__ import annotations

import http.client
import socket
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec

from ..errors import ConfigurationError, one_line
from .etcd_binary import CURRENT, find_etcd
from .process import MAX_START_SECONDS, ClusterNode, EmbeddedCluster, free_ports

_POLL_SECONDS = 0.01
_REQUEST_SECONDS = 2.0

QUICK = {"heartbeat-interval": "20", "election-timeout": "200"}
"""Settings with which a failed leader is replaced in tenths of a second instead of 1 to 2 s."""


class EtcdNode(ClusterNode):
    """One member of `EmbeddedEtcd`; `address` is its endpoint for clients."""

    peer_port = 0
    health_port = 0

    @property
    def is_leader(self) -> bool:
        """True if the node reports that it leads. One that was just partitioned may still do so."""
        return "\netcd_server_is_leader 1\n" in self._http_get("/metrics")

    @property
    def is_healthy(self) -> bool:
        """True if the node responds and has a quorum, even if its quota is exceeded."""
        return '"health":"true"' in self._http_get("/health?exclude=NOSPACE")

    def complaint(self) -> str:
        """Return the node's last log record, or its first line of output if it logged none."""
        records = [line for line in self.log_tail().splitlines() if line.startswith('{"')]
        with suppress(IndexError, msgspec.DecodeError):
            record = msgspec.json.decode(records[-1])
            return one_line(f"{record.get('msg')}: {record.get('error', '')}")
        with suppress(OSError), (self._directory / "log").open() as log:
            return one_line(log.readline())
        return "it wrote no log"

    def _http_get(self, path: str) -> str:
        """Return the body of a GET request to the health port; empty if there is no response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.health_port, _REQUEST_SECONDS)
        with suppress(OSError, http.client.HTTPException):
            try:
                connection.request("GET", path)
                return connection.getresponse().read().decode()
            finally:
                connection.close()
        return ""


class EmbeddedEtcd(EmbeddedCluster[EtcdNode]):
    """An etcd cluster of `count` nodes. Methods block; from asyncio use `asyncio.to_thread`.

    `settings` are etcd options without their leading dashes, such as `QUICK` or
    `{"quota-backend-bytes": "20000000"}`. If they include `cert-file`, clients must use TLS.
    `version` is 3.7 or 3.4. The very first start takes minutes, because etcd has to be built.
    """

    def __init__(
        self,
        count: int = 1,
        settings: Mapping[str, str] | None = None,
        *,
        version: str = CURRENT,
    ) -> None:
        super().__init__("etcd", [EtcdNode(self, number) for number in range(1, count + 1)])
        self.settings = dict(settings or {})
        self.version = version
        self._program: Path | None = None

    def leader(self) -> EtcdNode:
        """Wait until there is a leader, and return it. Raises `ConfigurationError` on a timeout."""
        deadline = time.monotonic() + MAX_START_SECONDS
        while time.monotonic() < deadline:
            leading = [node for node in self.each if node.is_running and node.is_leader]
            if len(leading) == 1:
                return leading[0]
            time.sleep(_POLL_SECONDS)
        raise ConfigurationError(f"no node of {self} leads: start those that are stopped")

    def url(self, prefix: str = "syncpoint") -> str:
        """Return the URL of a decision log in this cluster."""
        return f"{self._scheme.replace('http', 'etcd')}://{self.endpoints}/{prefix}"

    @property
    def endpoints(self) -> str:
        """The client addresses of all nodes, separated by commas."""
        return ",".join(node.address for node in self.each)

    @property
    def _scheme(self) -> str:
        return "https" if "cert-file" in self.settings else "http"

    def prepare(self) -> None:
        if self._program is None:
            self._program = find_etcd(self.version)

    def _configure(self) -> None:
        ports = free_ports(3 * len(self.each))
        for node in self.each:
            node.port, node.peer_port, node.health_port = ports.pop(), ports.pop(), ports.pop()

    def _command(self, server: EtcdNode) -> Sequence[str]:
        clients, peers = f"{self._scheme}://{server.address}", _peer_url(server)
        options = {
            "name": str(server.number),
            "data-dir": "data",
            "listen-client-urls": clients,
            "advertise-client-urls": clients,
            "listen-peer-urls": peers,
            "initial-advertise-peer-urls": peers,
            "listen-metrics-urls": f"http://127.0.0.1:{server.health_port}",
            "initial-cluster": ",".join(f"{node.number}={_peer_url(node)}" for node in self.each),
            "initial-cluster-token": str(self[0].peer_port),
            "log-level": "warn",
            "logger": "zap",
            **self.settings,
        }
        return [str(self._program), *(f"--{name}={value}" for name, value in options.items())]

    def _wait_until_ready(self, servers: Sequence[EtcdNode], deadline: float) -> None:
        for node in servers:
            node.wait_until(partial(self._accepts_clients, node), deadline, "etcd node")

    def _accepts_clients(self, node: EtcdNode) -> bool:
        """Return whether the node is healthy and clients can connect.

        etcd reports itself healthy before it reads its certificate, and exits if that fails.
        """
        if not node.is_healthy:
            return False
        if self._scheme == "http":
            return True
        unverified = ssl.create_default_context()
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        with (
            suppress(OSError),
            socket.create_connection(("127.0.0.1", node.port), _REQUEST_SECONDS) as connection,
            unverified.wrap_socket(connection),
        ):
            return True
        return False


def _peer_url(node: EtcdNode) -> str:
    return f"http://{node.host}:{node.peer_port}"
