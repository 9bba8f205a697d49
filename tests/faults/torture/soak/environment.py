"""The servers and processes of any layout. Each process has a faulty network to each server."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import httpx
import psycopg

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.participants.kafka.embedded import Brokers
from tests.faults.torture.databases import PostgreSQLDatabase
from tests.faults.torture.model import Exit
from tests.faults.torture.network import Network
from tests.faults.torture.slots import ROOT
from tests.faults.torture.soak.checker import Round
from tests.faults.torture.soak.model import TABLES
from tests.faults.torture.soak.process import ReportingSlot
from tests.released import versions

LOGS = ("postgresql", "etcd")
LOG = "log"

# Every read of a key visits all its versions, which an old snapshot keeps from vacuum.
MEMBERSHIP_VERSIONS = """
SELECT count(*)
FROM generate_series(0, pg_relation_size('syncpoint.log') / 8192 - 1) AS page,
    heap_page_item_attrs(get_raw_page('syncpoint.log', page), 'syncpoint.log'::regclass)
WHERE encode(t_attrs[1], 'escape') ~ 'member/|roster'
GROUP BY t_attrs[1] ORDER BY 1 DESC LIMIT 1
"""


class SoakSlot(ReportingSlot):
    """One process of a service, with its networks."""

    launcher: Sequence[str] = ()
    """The command that runs the interpreter, if any."""
    _stage: SoakEnvironment

    def __init__(
        self, stage: SoakEnvironment, kind: str, number: int, databases: Sequence[str]
    ) -> None:
        super().__init__(stage, number)
        self.kind = kind
        self.release = stage.release
        self.is_serving = False
        """Whether the clients send it requests."""
        self.networks = {name: Network(stage.ports()[name]) for name in (*databases, LOG)}

    @property
    def interpreter(self) -> Sequence[str]:
        python = versions.command("-P") if self.release else [sys.executable]
        return (*self.launcher, *python)

    @property
    def variables(self) -> dict[str, str]:
        if self.release is None:
            return dict(os.environ)
        variables = versions.environment(self.release)
        variables["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
        return variables

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[None]:
        """Open the networks and the run's port. Kill the process at the end."""
        try:
            for network in self.networks.values():
                await network.open()
            async with super().listening():
                yield
        finally:
            for network in self.networks.values():
                network.close()

    async def stop(self, how: signal.Signals) -> None:
        self.is_serving = False
        self._stage.round.note_stop(self.name, how)
        await super().stop(how)

    async def restart(self) -> None:
        await self.stop(signal.SIGTERM)
        await self.launch()
        self.is_serving = True

    def measure(self) -> dict[str, float]:
        if not (used := super().measure()):
            return {}
        # In a black hole, cancel requests stay open too. Such links count only as descriptors.
        connections = {
            name: sum(link.client.is_open and not link.is_broken for link in network.links)
            for name, network in self.networks.items()
        }
        return {
            "log connections": connections.pop(LOG),
            "database connections": max(connections.values()),
            **used,
        }


@contextmanager
def disconnected(slots: Sequence[SoakSlot], target: str) -> Iterator[None]:
    for slot in slots:
        slot.networks[target].refuses_connections = True
        slot.networks[target].cut()
    yield
    for slot in slots:
        slot.networks[target].refuses_connections = False


@contextmanager
def black_holed(slot: SoakSlot, target: str) -> Iterator[None]:
    """Drop all traffic, so that the server keeps even the sessions that the process closes."""
    network = slot.networks[target]
    network.loses_requests = True
    network.loses_answers = True
    for link in network.links:
        link.is_broken = True
    yield
    network.loses_requests = False
    network.loses_answers = False
    network.cut_broken()


class SoakEnvironment(ABC):
    """The log, the databases and the processes of a layout.

    Attributes:
        daemon_app: The name of the daemon's coordinator in `daemon_app.py`.
        databases: The databases to which work writes, each on a server of its own.
        log_database: The database that holds a PostgreSQL log.
        round: The evidence of the current scenario.
        outage_lock: Held while the log's server is stopped, so that observers wait for it.
    """

    daemon_app: str
    databases: dict[str, PostgreSQLDatabase]
    log_database: PostgreSQLDatabase
    slots: Sequence[SoakSlot]

    def __init__(self, log: str, release: Path | None, directory: Path) -> None:
        self.folder = directory
        self.release = release
        self.outage_lock = asyncio.Lock()
        self.etcd = EmbeddedEtcd() if log == "etcd" else None
        self.round = Round()
        self.exits: list[Exit] = []
        self._sessions: dict[str, psycopg.AsyncConnection[Any]] = {}

    @property
    def log_url(self) -> str:
        return self.log_database.url if self.etcd is None else self.etcd.url()

    @property
    def running(self) -> list[SoakSlot]:
        return [slot for slot in self.slots if slot.ready]

    def ports(self) -> dict[str, int]:
        ports = {name: database.server.port for name, database in self.databases.items()}
        log_server = self.log_database.server if self.etcd is None else self.etcd.each[0]
        return {**ports, LOG: log_server.port}

    def deaths(self) -> list[str]:
        return [f"{each.name} {each.how}" for each in self.exits if each.how.startswith("died")]

    @abstractmethod
    async def start(self, stack: AsyncExitStack) -> None:
        """Start all servers and processes. Closing `stack` stops them."""

    @abstractmethod
    def daemon_participants(self) -> list[str]:
        """Return the lines of the daemon's configuration that describe its participants."""

    def write_operator_codec(self) -> list[str]:
        """Put the payload codec, if any, in `folder`. Return its lines of a configuration."""
        return []

    @abstractmethod
    async def _measure_servers(self) -> dict[str, dict[str, float]]:
        """Return the resources that the databases use, by owner."""

    async def _start_servers(self, stack: AsyncExitStack, *others: Brokers) -> None:
        (self.folder / "clients").mkdir(parents=True)
        databases = set(self.databases.values())
        servers: list[Any] = list(others)
        if self.etcd is None:
            databases.add(self.log_database)
        else:
            servers.append(self.etcd)
        servers += [database.server for database in databases]
        for server in servers:
            stack.push_async_callback(asyncio.to_thread, server.close)
        await asyncio.gather(*(asyncio.to_thread(server.start) for server in servers))
        stack.push_async_callback(self._close_sessions)
        for database in databases:
            await asyncio.to_thread(database.server.create_database, database.name)
            self._sessions[database.name] = await database.session()
        await self.query_all(TABLES)
        if self.etcd is None:
            await self.query("CREATE EXTENSION pageinspect")
        self._http = await stack.enter_async_context(httpx.AsyncClient(trust_env=False))

    async def _close_sessions(self) -> None:
        for session in self._sessions.values():
            await session.close()

    async def query(self, statement: str, database: str = "") -> list[tuple[Any, ...]]:
        """Run a statement as the administrator, by default in `log_database`."""
        cursor = await self._sessions[database or self.log_database.name].execute(statement)
        return await cursor.fetchall() if cursor.description else []

    async def query_all(self, statement: str) -> list[tuple[Any, ...]]:
        return [row for name in self.databases for row in await self.query(statement, name)]

    async def collect_data(self) -> None:
        """Move the rows into the evidence, so that a long run accumulates nothing."""
        self.round.effects = await self.query_all(
            "WITH gone AS (DELETE FROM effect RETURNING *) "
            "SELECT work, name FROM gone ORDER BY place"
        )
        self.round.deaths = self.deaths()
        self.exits.clear()

    async def measure(self) -> dict[tuple[str, str], float]:
        """Return the current use of each resource, by resource and owner."""
        owners = {slot.name: slot.measure() for slot in self.running}
        owners |= await self._measure_servers()
        owners[LOG] = await self._measure_log()
        return {(name, owner): used[name] for owner, used in owners.items() for name in used}

    async def _measure_branches(self, *databases: str) -> dict[str, float]:
        statement = "SELECT extract(epoch FROM now() - prepared)::float FROM pg_prepared_xacts"
        ages = [age for name in databases for (age,) in await self.query(statement, name)]
        return {"prepared branches": len(ages), "age of a prepared branch": max(ages, default=0)}

    async def _measure_log(self) -> dict[str, float]:
        if self.etcd is not None:
            page = await self._http.get(f"http://127.0.0.1:{self.etcd.each[0].health_port}/metrics")
            (keys,) = re.findall(r"\netcd_debugging_mvcc_keys_total (\S+)", page.text)
            return {"log rows": float(keys)}
        ((rows, most_versions),) = await self.query(
            f"SELECT count(*), ({MEMBERSHIP_VERSIONS}) FROM syncpoint.log"
        )
        return {"log rows": rows, "versions of a heartbeat": most_versions or 0}
