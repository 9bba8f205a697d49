"""The servers and processes of one service, whose processes all have the same code."""

from __future__ import annotations

import asyncio
import subprocess
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import cache
from pathlib import Path

import msgspec

from syncpoint.participants.kafka.embedded import Brokers
from tests.faults.torture.brokers import BROKERS, create_unreplicated_topic
from tests.faults.torture.contention.workload import CONTENTION_TABLES
from tests.faults.torture.databases import PostgreSQLDatabase
from tests.faults.torture.soak.checker import ProviderCall, Round
from tests.faults.torture.soak.environment import LOG, SoakEnvironment, SoakSlot
from tests.faults.torture.soak.model import (
    ACCOUNTS,
    DATABASES,
    KEY_RETENTION,
    LEDGER,
    MINOR_TOPIC,
    TOPIC,
    Call,
    LoopEnded,
    Message,
    Plan,
    Response,
    VersionedCodec,
    encode_message,
    kind_of,
)
from tests.support.servers.replicas import restart_as_standby

REPORTS = "reports"
OLDEST = 5
PARTITIONS = 3
OLDEST_ROLE = "oldest"
"""The role as which the oldest processes log in to a PostgreSQL log."""
CALL_SECONDS = {"limit": 0.3, "mail": 0.9, "slow-saga": 8.0}
DEFAULT_CALL_SECONDS = 0.02
UNSHARE = ("unshare", "--map-current-user", "--pid", "--kill-child")
"""Gives a process a pid namespace, so that others judge it as one on another machine."""


@cache
def has_pid_namespaces() -> bool:
    with suppress(FileNotFoundError):
        return subprocess.run([*UNSHARE, "true"], capture_output=True).returncode == 0
    return False


class ServiceSlot(SoakSlot):
    """One process of the service. The run is its client and its external provider."""

    _stage: SingleEnvironment

    def __init__(self, stage: SingleEnvironment, kind: str, number: int = 0) -> None:
        super().__init__(stage, kind, number, DATABASES)
        self.key_retention = KEY_RETENTION
        self.extra_participant = ""
        if kind == "oldest" and has_pid_namespaces():
            self.launcher = UNSHARE

    def _command(self) -> Sequence[str]:
        return "tests.faults.torture.soak.single.service", msgspec.json.encode(
            self._plan()
        ).decode()

    def _plan(self) -> Plan:
        stage = self._stage
        log = stage.log_url
        if self in stage.oldest:
            log = log.replace("//postgres:", f"//{OLDEST_ROLE}:")
        urls = {name: self.networks[name].url(stage.databases[name].url) for name in DATABASES}
        return Plan(
            name=self.name,
            port=self._port,
            log=self.networks[LOG].url(log),
            urls={**urls, REPORTS: stage.databases[LEDGER].server.url()},
            brokers=stage.brokers.bootstrap_servers,
            key_version=stage.key_version,
            key_retention=self.key_retention,
            # A consumer needs mode `prepared`. Two older processes have it too, to be elected.
            has_outbox=self.kind != "consumer" and self not in stage.oldest[1:3],
            loop=self.kind if self in stage.healthy else "",
            creates_tables=self is stage.oldest[0],
            extra_participant=self.extra_participant,
        )

    def _receive(self, message: Message) -> None:
        evidence = self._stage.round
        match message:
            case Response(work=work) if kind_of(work) == "surge":
                evidence.note_surge_response(message, time.monotonic())
            case Response(work=work) if work in evidence.work:
                evidence.note_response(message)
            case Call():
                self._act_as_provider(message, evidence)
            case LoopEnded(error=error):
                evidence.ended_loops.append(f"{self.name} ended with {error}")
            case _:
                super()._receive(message)

    def _act_as_provider(self, call: Call, evidence: Round) -> None:
        now = time.monotonic()
        kind = kind_of(call.work)
        seconds = CALL_SECONDS.get(kind, DEFAULT_CALL_SECONDS)
        evidence.calls.append(ProviderCall(call.work, call.key, self.name, now, now + seconds))
        if self.name in evidence.slowed and call.work in evidence.work:
            evidence.work[call.work].is_affected = True
        if kind == "crashed-saga" and self is self._stage.victim:
            return  # the step is still running at the crash
        asyncio.get_running_loop().call_later(seconds, self._writer.write, encode_message(call))


class SingleEnvironment(SoakEnvironment):
    """Two PostgreSQL servers, three brokers, the log and the service.

    A PostgreSQL log is in the database `accounts`, as the manual recommends.

    Attributes:
        oldest: The processes that an election by age prefers. Most faults affect them.
        holder: The one of them that holds rows and running steps when a fault begins.
        healthy: Younger processes, which also run the relay and the consumer.
        victim: A process that runs only in the scenarios that crash it.
        guest: A process that a scenario may start with other settings.
        is_reordered: Whether a fault made the oldest processes rejoin as the youngest members.
        minor_broker: The broker with the only replica of the minor topic.
    """

    daemon_app = "observing"

    def __init__(self, log: str, release: Path | None, directory: Path) -> None:
        super().__init__(log, release, directory)
        self.databases = {name: PostgreSQLDatabase(name, 250) for name in DATABASES}
        self.log_database = self.databases[ACCOUNTS]
        self.brokers = Brokers(BROKERS)
        self.minor_broker = self.brokers.each[-1]
        self.key_version = 1
        self.is_reordered = False

    @property
    def log_url(self) -> str:
        return super().log_url if self.etcd else f"{super().log_url}?failover=lossless"

    @property
    def permanent(self) -> list[ServiceSlot]:
        return [*self.oldest, *self.healthy]

    async def start(self, stack: AsyncExitStack) -> None:
        await self._start_servers(stack, self.brokers)
        await self.query(CONTENTION_TABLES, LEDGER)
        await asyncio.to_thread(self.brokers.create_topic, TOPIC, PARTITIONS)
        await create_unreplicated_topic(self.brokers, MINOR_TOPIC, self.minor_broker)
        password = self.databases[ACCOUNTS].server.password
        await self.query(f"CREATE ROLE {OLDEST_ROLE} SUPERUSER LOGIN PASSWORD '{password}'")
        self.oldest = [ServiceSlot(self, "oldest", number) for number in range(OLDEST)]
        self.holder = self.oldest[-1]
        self.healthy = [ServiceSlot(self, "relay"), ServiceSlot(self, "consumer")]
        self.victim = ServiceSlot(self, "victim")
        self.guest = ServiceSlot(self, "guest")
        self.slots = [*self.permanent, self.victim, self.guest]
        for slot in self.slots:
            await stack.enter_async_context(slot.listening())
        for group in (self.oldest[:1], self.oldest[1:], self.healthy):
            await asyncio.gather(*(slot.launch() for slot in group))

    def daemon_participants(self) -> list[str]:
        lines = []
        for name, database in self.databases.items():
            lines += [f"[participants.{name}]", 'kind = "postgresql"', f'url = "{database.url}"']
        lines += ["[participants.events]", 'kind = "kafka"', 'mode = "outbox"']
        lines += [f'outbox = "{ACCOUNTS}"']
        lines += [f'bootstrap_servers = "{self.brokers.bootstrap_servers}"']
        return lines

    def write_operator_codec(self) -> list[str]:
        (self.folder / "payload_keys.py").write_text(
            f"from {VersionedCodec.__module__} import VersionedCodec\n"
            f"codec = VersionedCodec({self.key_version})\n"
        )
        return ['payload_codec = "payload_keys:codec"']

    @asynccontextmanager
    async def log_stopped(self) -> AsyncIterator[None]:
        """Stop the log's server. A PostgreSQL log takes the database `accounts` with it."""
        server = self.databases[ACCOUNTS].server if self.etcd is None else self.etcd
        self.round.has_log_outage = True
        async with self.outage_lock:
            await self._sessions[ACCOUNTS].close()
            await asyncio.to_thread(server.stop)
            yield
            await asyncio.to_thread(server.start)
            self._sessions[ACCOUNTS] = await self.databases[ACCOUNTS].session()

    @asynccontextmanager
    async def log_on_standby(self) -> AsyncIterator[None]:
        """Restart the server of a PostgreSQL log as a standby, and promote it afterwards."""
        self.round.has_log_outage = True
        async with self.outage_lock:
            await self._sessions[ACCOUNTS].close()
            await asyncio.to_thread(restart_as_standby, self.databases[ACCOUNTS].server)
            self._sessions[ACCOUNTS] = await self.databases[ACCOUNTS].session()
            yield
            assert await self.query("SELECT pg_promote()") == [(True,)]

    async def collect_data(self) -> None:
        await super().collect_data()
        ((self.round.counter,),) = await self.query("SELECT value FROM counter")
        await self.query("UPDATE counter SET value = 0")

    async def _measure_servers(self) -> dict[str, dict[str, float]]:
        branches = await self._measure_branches(*DATABASES)
        ((rows,),) = await self.query(
            "SELECT (SELECT count(*) FROM syncpoint_outbox) + count(*) FROM syncpoint_fence"
        )
        return {"servers": {**branches, "outbox and fence rows": rows}}
