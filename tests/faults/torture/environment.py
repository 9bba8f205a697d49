"""The environment of a run: two servers, the networks to them, the log and the client processes.

    folder/
      options.json   seed and options      faults.jsonl   every fault, with its times
      history/       one file per process  clients/       the log of each process
      syncpoint.db   the SQLite log        syncpoint.toml the configuration for the CLI
      found.json     the final state

Only processes that were started here are ever signalled. All of them exit with this one.
"""

from __future__ import annotations

import asyncio
import json
import signal
import sys
import time
from pathlib import Path
from types import TracebackType

import msgspec

from syncpoint.coordinator.log import open_log
from syncpoint.participants.kafka.embedded import Brokers
from tests.faults.torture.brokers import BROKERS
from tests.faults.torture.databases import (
    LOG_AUDIT,
    OUTBOX_AUDIT,
    Database,
    MySQLDatabase,
    PostgreSQLDatabase,
)
from tests.faults.torture.model import (
    CLUSTER,
    DATABASES,
    EVENTS,
    POSTGRESQL_STORE,
    SETTINGS,
    TOPIC,
    Exit,
    Options,
)
from tests.faults.torture.network import Network
from tests.faults.torture.replicated import ReplicatedLog
from tests.faults.torture.slots import ROOT, ClientSlot, DaemonSlot
from tests.released.versions import HERE, install_release
from tests.support.participants.kafka.direct_audit import DIRECT_AUDIT

PARTITIONS = 4
DAEMONS = 3


class TortureEnvironment:
    """An async context manager that starts and stops all servers and processes."""

    def __init__(self, options: Options, directory: Path) -> None:
        self.options = options
        self.folder = directory
        self.release = install_release(HERE / options.release) if options.release else None
        slots = max(24, 8 * (options.processes + (DAEMONS if options.is_replicated else 0)))
        self.postgresql = PostgreSQLDatabase(DATABASES[0], 0 if options.is_stock else slots)
        if options.direct:  # ordinary rounds take every row that follows a prepared transaction
            self.postgresql.has_foreign_branches = False
        self.mysql = MySQLDatabase(DATABASES[1], options.mysql) if options.mysql else None
        self.databases: tuple[Database, Database] = (
            self.postgresql,
            self.mysql or PostgreSQLDatabase(DATABASES[1], slots),
        )
        self.brokers = Brokers(BROKERS) if options.kafka else None
        self.broker_lock = asyncio.Lock()
        self.round_lock = asyncio.Lock()
        self.server_locks = tuple(asyncio.Lock() for _ in DATABASES)
        self.networks: tuple[Network, ...] = ()
        self.replicated = ReplicatedLog(options.store) if options.is_replicated else None
        self.slots: list[ClientSlot] = []
        self.daemons: list[DaemonSlot] = []
        self.planted: list[str] = []
        self.exits: list[Exit] = []
        self.epoch = time.monotonic()

    @property
    def log_path(self) -> Path:
        return self.folder / "syncpoint.db"

    @property
    def log(self) -> str:
        """The log's URL for clients, through the faulty network unless it is a file."""
        if self.options.store == POSTGRESQL_STORE:
            return self.networks[0].url(self.log_past_the_network)
        return f"sqlite:///{self.log_path}" if self.replicated is None else self.replicated.url

    @property
    def log_past_the_network(self) -> str:
        """The log's URL for the observer, bypassing the faulty network."""
        if self.options.store == POSTGRESQL_STORE:
            return f"{self.log_database}?schema=torture"
        return self.log if self.replicated is None else self.replicated.direct

    @property
    def log_database(self) -> str:
        """The URL of the database that holds a PostgreSQL log."""
        return self.postgresql.url if self.options.is_stock else self.postgresql.server.url()

    def direct(self, number: int) -> str:
        """Return a database's URL that bypasses the faulty network."""
        return self.databases[number].url

    async def __aenter__(self) -> TortureEnvironment:
        try:
            await self._start()
        except BaseException:
            await self._stop()
            raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._stop()

    async def _start(self) -> None:
        for name in ("history", "clients"):
            (self.folder / name).mkdir(parents=True)
        (self.folder / "options.json").write_bytes(msgspec.json.encode(self.options))
        await asyncio.gather(*(asyncio.to_thread(item.server.start) for item in self.databases))
        if self.brokers is not None:
            await asyncio.to_thread(self.brokers.start)
            await asyncio.to_thread(self.brokers.create_topic, TOPIC, PARTITIONS)
        if self.replicated is not None:
            await self.replicated.start()
        for database in self.databases:
            self.planted += await asyncio.to_thread(database.create, self.options.accounts)
        self.networks = tuple(Network(database.server.port) for database in self.databases)
        for network in self.networks:
            await network.open()
        self.write_config()
        if self.options.outbox:
            await self._create_outbox()
        self.epoch = time.monotonic()
        self.slots = [ClientSlot(self, number) for number in range(self.options.processes)]
        if self.replicated is not None:
            self.daemons = [DaemonSlot(self, number) for number in range(DAEMONS)]
        for slot in (*self.slots, *self.daemons):
            slot.start()

    async def _create_outbox(self) -> None:
        code, output = await self.command("outbox", "create", EVENTS)
        assert code == 0, output
        async with await self.postgresql.session() as session:
            await session.execute(OUTBOX_AUDIT)
            if self.options.direct:
                await session.execute(DIRECT_AUDIT)
            if self.options.is_stock:
                log, _ = open_log(self.log_past_the_network)
                await log.open()  # creates its table
                await log.close()
                await session.execute(LOG_AUDIT)

    async def _stop(self) -> None:
        for slot in (*self.slots, *self.daemons):
            await slot.end(signal.SIGKILL)
        for network in self.networks:
            network.close()
        for database in self.databases:
            await asyncio.to_thread(database.close)
        if self.brokers is not None:
            await asyncio.to_thread(self.brokers.close)
        if self.replicated is not None:
            await self.replicated.close()

    def write_config(self) -> None:
        """Write the configuration for commands and daemons, with the current primaries."""
        lines = [f"cluster = '{CLUSTER}'", f"log = '{self.log}'", "[settings]"]
        settings = msgspec.to_builtins(SETTINGS)
        lines += [f"{name} = {json.dumps(value)}" for name, value in settings.items()]
        for database in self.databases:
            lines += [f"[participants.{database.name}]", f"kind = '{database.kind}'"]
            lines.append(f"url = '{database.url}'")
        if self.brokers is not None:
            lines += [f"[participants.{EVENTS}]", "kind = 'kafka'"]
            lines.append(f"bootstrap_servers = '{self.brokers.bootstrap_servers}'")
            if self.options.outbox:
                lines += ["mode = 'outbox'", f"outbox = '{self.postgresql.name}'"]
            else:
                lines.append("mode = 'prepared'")
        config = self.folder / "syncpoint.toml"
        config.touch(0o600)
        config.write_text("\n".join(lines) + "\n")

    async def command(self, *arguments: str) -> tuple[int, bytes]:
        """Run `syncpoint` on this service; returns its exit code and what it printed."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "syncpoint", *arguments,
            "--config", str(self.folder / "syncpoint.toml"),
            cwd=ROOT, stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        output, _ = await process.communicate()
        return process.returncode or 0, output
