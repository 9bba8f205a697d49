"""Three real PostgreSQL servers for logs of the kind paxos:, started once in a test session."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Self

import pytest

from syncpoint.coordinator.embedded.process import Startable, free_ports
from syncpoint.coordinator.log import open_log
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import query
from tests.support.servers.replicas import NO_FSYNC
from tests.support.servers.signals import pause, resume

Servers = Sequence[EmbeddedServer]
_SETTINGS = {**NO_FSYNC, "max_connections": "300"}


class AcceptorServer(EmbeddedServer):
    """A server of `EmbeddedDatabases`. All share one password, because the log has one URL."""

    _paused: Sequence[int] = ()

    def pause(self) -> None:
        """Suspend the server. Its connections stay open."""
        self._paused = pause(self)

    def resume(self) -> None:
        """Resume the server after `pause`."""
        resume(self._paused)
        self._paused = ()

    def _signal(self, number: signal.Signals) -> None:
        self.resume()
        super()._signal(number)


class EmbeddedDatabases(Startable):
    """The databases of a Paxos log, with the same methods as the other clusters.

    `fsync` is off unless `settings` enable it.
    """

    def __init__(self, count: int = 3, settings: Mapping[str, str] | None = None) -> None:
        major = os.environ.get("SYNCPOINT_TEST_POSTGRESQL")
        self.each = tuple(
            AcceptorServer({**_SETTINGS, **(settings or {})}, major=int(major) if major else None)
            for _ in range(count)
        )
        for server in self.each:
            server.password = self.each[0].password
        self._schema = ""

    def start(self) -> Self:
        with ThreadPoolExecutor(len(self.each)) as starters:
            list(starters.map(AcceptorServer.start, self.each))
        return self

    def close(self) -> None:
        for server in self.each:
            server.close()

    def pause(self) -> None:
        for server in self.each:
            server.pause()

    def resume(self) -> None:
        for server in self.each:
            server.resume()

    def url(self, schema: str = "syncpoint") -> str:
        self._schema = schema
        return build_paxos_url([server.address for server in self.each], self.each[0], schema)

    def leader(self) -> AcceptorServer:
        """Return the primary acceptor of the log whose URL was requested last."""
        ballot = f"SELECT ballot FROM {self._schema}.acceptor WHERE is_primary"
        ballots = {server: query(server.url(), ballot) for server in self.each if server.is_running}
        return max(ballots, key=lambda server: [int(str(value)) for (value,) in ballots[server]])


@pytest.fixture(scope="session")
def paxos_servers() -> Iterator[Servers]:
    with EmbeddedDatabases() as databases:
        yield databases.each


@pytest.fixture
def paxos(paxos_servers: Servers) -> Servers:
    """The three servers, running."""
    for server in paxos_servers:
        server.start()
    return paxos_servers


def new_log(servers: Servers) -> str:
    """Return the URL of a new decision log."""
    return build_paxos_url(
        [acceptor.address for acceptor in servers], servers[0], f"log_{secrets.token_hex(6)}"
    )


def build_paxos_url(addresses: Sequence[str], server: EmbeddedServer, schema: str) -> str:
    login = f"postgres:{server.password}"
    return f"paxos://{login}@{','.join(addresses)}/postgres?schema={schema}"


def with_dead_acceptor(url: str) -> str:
    """Create the log, and return its URL with one database replaced by a dead address."""

    async def make() -> None:
        log, _ = open_log(url)
        await log.open()
        await log.close()

    with ThreadPoolExecutor(1) as executor:
        executor.submit(asyncio.run, make()).result()
    hosts = url.partition("@")[2].partition("/")[0]
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    return url.replace(hosts.rpartition(",")[2], dead)
