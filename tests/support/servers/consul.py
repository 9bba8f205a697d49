"""Real Consul servers: a single one shared by the test session, or a cluster."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import httpx
import pytest

from syncpoint.coordinator.embedded import downloads
from syncpoint.coordinator.embedded.process import ClusterNode, EmbeddedCluster, free_ports
from syncpoint.coordinator.runtime.posix import cache_directory
from tests.support.servers.leader import wait_for_leader

VARIABLE = "SYNCPOINT_CONSUL"
RELEASE = "1.7"
"""The newest open-source release on conda-forge."""
_REQUEST_TIMEOUT = 2.0


class ConsulServer(ClusterNode):
    """A node of `EmbeddedConsul`. Clients connect to `address`."""

    inner_ports: Sequence[int] = ()

    @property
    def leader_address(self) -> str:
        """The RPC address of the leader, or an empty string if there is none."""
        url = f"http://{self.address}/v1/status/leader"
        with suppress(httpx.HTTPError):
            # The URL needs no certificates, and loading them would slow every poll.
            response = httpx.get(url, timeout=_REQUEST_TIMEOUT, verify=False)
            return str(response.raise_for_status().json())
        return ""

    @property
    def serves(self) -> bool:
        return bool(self.leader_address)

    @property
    def is_leader(self) -> bool:
        return self.leader_address == f"127.0.0.1:{self.inner_ports[0]}"


class EmbeddedConsul(EmbeddedCluster[ConsulServer]):
    """A Consul cluster, of one server by default."""

    def __init__(self, count: int = 1) -> None:
        super().__init__("consul", [ConsulServer(self, number) for number in range(1, count + 1)])
        self._program: Path | None = None

    def leader(self) -> ConsulServer:
        return wait_for_leader(self.each)

    def url(self, prefix: str = "syncpoint") -> str:
        return f"consul://{','.join(server.address for server in self.each)}/{prefix}"

    def prepare(self) -> None:
        if self._program is None:
            override = os.environ.get(VARIABLE)
            directory = (
                None
                if override
                else downloads.install_conda_package("consul", RELEASE, cache_directory())
            )
            self._program = (
                Path(override) if override or directory is None else directory / "bin" / "consul"
            )

    def _configure(self) -> None:
        ports = free_ports(5 * len(self.each))
        for server in self.each:
            server.port, *inner = (ports.pop() for _ in range(5))
            server.inner_ports = inner

    def _command(self, server: ConsulServer) -> Sequence[str]:
        rpc, lan, wan, _ = server.inner_ports
        joined = [f"-retry-join=127.0.0.1:{peer.inner_ports[1]}" for peer in self.each]
        ports = f"ports {{ server = {rpc} grpc = -1 dns = -1 }}"
        raft = "performance { raft_multiplier = 1 }"
        return [
            str(self._program), "agent", "-server", f"-bootstrap-expect={len(self.each)}",
            f"-node=n{server.number}", "-bind=127.0.0.1", "-client=127.0.0.1", "-data-dir=data",
            f"-http-port={server.port}", f"-serf-lan-port={lan}", f"-serf-wan-port={wan}",
            f"-hcl={ports}", f"-hcl={raft}", "-hcl=disable_update_check = true",
            "-log-level=warn", *joined,
        ]  # fmt: skip

    def _wait_until_ready(self, servers: Sequence[ConsulServer], deadline: float) -> None:
        for server in servers:
            server.wait_until(partial(ConsulServer.serves.fget, server), deadline, "Consul server")


@pytest.fixture(scope="session")
def consul() -> Iterator[EmbeddedConsul]:
    with EmbeddedConsul() as server:
        yield server
