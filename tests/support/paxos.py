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
from tests.support.copies import UNSAFE_BUT_QUICK
from tests.support.pausing import pause, resume
from tests.support.postgres import query

Servers = Sequence[EmbeddedServer]
_SETTINGS = {**UNSAFE_BUT_QUICK, "max_connections": "300"}


class Acceptor(EmbeddedServer):
    """One of `EmbeddedDatabases`. As their log has one URL, they have one password."""

    _paused: Sequence[int] = ()

    def pause(self) -> None:
        """It keeps its connections and answers nothing."""
        self._paused = pause(self)

    def resume(self) -> None:
        """The end of `pause`."""
        resume(self._paused)
        self._paused = ()

    def _signal(self, number: signal.Signals) -> None:
        self.resume()
        super()._signal(number)


class EmbeddedDatabases(Startable):
    """Databases that hold a log together, with the methods of other clusters. They do not wait for
    the disk unless `settings` say so.
    """

    def __init__(self, count: int = 3, settings: Mapping[str, str] | None = None) -> None:
        major = os.environ.get("SYNCPOINT_TEST_POSTGRESQL")
        self.each = tuple(
            Acceptor({**_SETTINGS, **(settings or {})}, major=int(major) if major else None)
            for _ in range(count)
        )
        for each in self.each:
            each.password = self.each[0].password
        self._schema = ""

    def start(self) -> Self:
        with ThreadPoolExecutor(len(self.each)) as starters:
            list(starters.map(Acceptor.start, self.each))
        return self

    def close(self) -> None:
        for each in self.each:
            each.close()

    def pause(self) -> None:
        for each in self.each:
            each.pause()

    def resume(self) -> None:
        for each in self.each:
            each.resume()

    def url(self, schema: str = "syncpoint") -> str:
        self._schema = schema
        return url_of([each.address for each in self.each], self.each[0], schema)

    def leader(self) -> Acceptor:
        """The database that orders the decisions of the log whose URL was asked for last."""
        ballot = f"SELECT ballot FROM {self._schema}.acceptor WHERE is_primary"
        leading = {each: query(each.url(), ballot) for each in self.each if each.is_running}
        return max(leading, key=lambda each: [int(str(found)) for (found,) in leading[each]])


@pytest.fixture(scope="session")
def paxos_servers() -> Iterator[Servers]:
    with EmbeddedDatabases() as databases:
        yield databases.each


@pytest.fixture
def paxos(paxos_servers: Servers) -> Servers:
    """All of them, running."""
    for each in paxos_servers:
        each.start()
    return paxos_servers


def new_log(servers: Servers) -> str:
    """The url of a decision log that is not there yet."""
    return url_of([each.address for each in servers], servers[0], f"log_{secrets.token_hex(6)}")


def url_of(addresses: Sequence[str], server: EmbeddedServer, schema: str) -> str:
    login = f"postgres:{server.password}"
    return f"paxos://{login}@{','.join(addresses)}/postgres?schema={schema}"


def without_one(url: str) -> str:
    """Make the log, and name it with a database that is dead."""

    async def make() -> None:
        log, _ = open_log(url)
        await log.open()
        await log.close()

    with ThreadPoolExecutor(1) as elsewhere:
        elsewhere.submit(asyncio.run, make()).result()
    hosts = url.partition("@")[2].partition("/")[0]
    dead = f"127.0.0.1:{free_ports(1)[0]}"
    return url.replace(hosts.rpartition(",")[2], dead)
