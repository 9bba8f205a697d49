"""Two PostgreSQL servers and a broker with default settings, and two processes of each service."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import msgspec

from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.torture.brokers import BROKERS
from tests.faults.torture.model import Exit
from tests.faults.torture.soak.kafka import guides
from tests.faults.torture.soak.kafka.model import (
    MARKER_KEYS,
    ORDERS,
    PARTITIONS,
    POPULAR_KEYS,
    PRODUCTS,
    Change,
    PathEvidence,
    Tables,
)
from tests.faults.torture.soak.model import Message, Warned
from tests.faults.torture.soak.options import Options
from tests.faults.torture.soak.process import ReportingSlot
from tests.faults.torture.soak.services.host import bind_shared_port
from tests.support.participants.kafka.direct_audit import COUNT_PUBLISHED, DIRECT_AUDIT
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.postgres import cache_connections, query
from tests.support.servers.stock_postgres import create_owned_database
from tests.support.tools import ROOT
from tests.support.waiting import PATIENCE

KAFKA_DEFAULTS = {
    "auto.create.topics.enable": "true",
    "broker.heartbeat.interval.ms": "2000",
    "broker.session.timeout.ms": "9000",
    "group.initial.rebalance.delay.ms": "3000",
    "offsets.topic.num.partitions": "50",
    "transaction.max.timeout.ms": "900000",
    "transaction.state.log.num.partitions": "50",
}
"""Undoes the tuning of embedded brokers, except for single replicas and the cleaner's memory."""
VARIANTS = (
    {"SHOP_DRIVER": "postgresql+psycopg", "BILLING_BATCH": "1"},
    {"SHOP_DRIVER": "postgresql+asyncpg", "BILLING_BATCH": "20"},
)
"""The configurations of a service's two processes. A deploy exchanges them."""

# No unique key covers a change, since that would hide a repeated one. The deferred constraint is
# on the history, where a batch's later record cannot overwrite a violation.
SCHEMA = """
CREATE TABLE product (key bytea PRIMARY KEY, state bytea CHECK (state <> ''), parent bytea);
CREATE TABLE plain_request (key text PRIMARY KEY);
CREATE TABLE report (number integer);
CREATE TABLE report_duration AS SELECT 0 AS seconds;
CREATE TABLE history (
    place bigserial,
    state bytea,
    parent bytea REFERENCES product DEFERRABLE INITIALLY DEFERRED
);
CREATE FUNCTION record_update() RETURNS trigger LANGUAGE plpgsql
AS 'BEGIN INSERT INTO history (state, parent) VALUES (NEW.state, NEW.parent); RETURN NULL; END';
CREATE TRIGGER record_update AFTER UPDATE ON product FOR EACH ROW EXECUTE FUNCTION record_update()
"""
SESSIONS = "pg_stat_activity WHERE usename = user AND pid <> pg_backend_pid()"

_decode_change = msgspec.msgpack.Decoder(Change).decode


class GuideSlot(ReportingSlot):
    """A Uvicorn worker of the shop, or a `syncpoint worker` of billing."""

    _stage: KafkaEnvironment

    def __init__(self, stage: KafkaEnvironment, kind: str, number: int) -> None:
        super().__init__(stage, number)
        self.kind = kind

    @property
    def variables(self) -> dict[str, str]:
        return self._stage.variables | VARIANTS[(self.number + self._stage.deploys) % 2]

    async def stop_gracefully(self) -> None:
        await self.end(signal.SIGTERM, PATIENCE)
        if signal.SIGKILL in self._sent:
            self._stage.evidence.stalls.append(f"{self.name} to exit after SIGTERM")
        await self.stop(signal.SIGKILL)

    async def replace_gracefully(self) -> None:
        await self.stop_gracefully()
        await self.launch()

    async def replace(self) -> None:
        await self.stop(signal.SIGKILL)
        await self.launch()

    def measure(self) -> dict[str, float]:
        return super().measure() | ({"tasks": self._leaks.tasks} if self._leaks else {})

    def _command(self) -> Sequence[str]:
        ports = str(self._stage.http_port), str(self._port)
        direct = (str(self._stage.folder), self.name) if self._stage.is_direct else ()
        return f"{__package__}.host", self.kind, *ports, self._stage.planted, *direct

    def _receive(self, message: Message) -> None:
        if isinstance(message, Warned):
            self._stage.evidence.warnings.add(f"{self.name}: {message.text}")
        else:
            super()._receive(message)


class GuideService:
    """A service's processes, and the database that also holds its decision log."""

    def __init__(self, stage: KafkaEnvironment, name: str, order_table: str) -> None:
        self.name = name
        self.server = EmbeddedServer(max_prepared_transactions=0)
        self.slots = [GuideSlot(stage, name, number) for number in range(len(VARIANTS))]
        self._order_table = order_table

    def create_database(self) -> None:
        self.url = create_owned_database(self.server.start())
        cache_connections(self.url)
        query(self.url, SCHEMA)
        for key in (*POPULAR_KEYS, *MARKER_KEYS):
            query(self.url, f"INSERT INTO product VALUES ('\\x{key.hex()}')")

    def count(self, rows: str) -> int:
        """Count the rows of a table, which a WHERE clause may follow."""
        return query(self.url, f"SELECT count(*) FROM {rows}")[0][0]

    def read_rows(self) -> list[Change]:
        rows = query(self.url, "SELECT state FROM product WHERE state IS NOT NULL")
        return [_decode_change(state) for (state,) in rows]

    def collect_tables(self) -> Tables:
        """Read the tables, and empty those that would grow in a long run."""
        history = sorted(query(self.url, "DELETE FROM history RETURNING place, state"))
        letters = query(
            self.url,
            "DELETE FROM syncpoint_dead_letter RETURNING key, value, header_keys, header_values",
        )
        reports = query(self.url, "DELETE FROM report RETURNING number")
        return Tables(
            rows=self.read_rows(),
            history=[_decode_change(state) for _, state in history],
            orders=query(self.url, f"DELETE FROM {self._order_table} RETURNING *"),
            dead_letters=[
                Change(key, value, tuple(zip(map(bytes.decode, names), values, strict=True)))
                if names
                else Change(key, value, (("id", key),))  # an order has no headers
                for key, value, names, values in letters
            ],
            reports=[number for (number,) in reports],
        )


class KafkaEnvironment:
    """The servers and processes, and the evidence of the current scenario."""

    def __init__(self, options: Options, directory: Path) -> None:
        self.folder = directory
        self.planted = options.planted
        self.is_direct = options.direct
        count = BROKERS if options.direct else 1
        self.brokers = VersionedBrokers(count, KAFKA_DEFAULTS, version=options.kafka)
        self.shop = GuideService(self, "shop", "orders")
        self.billing = GuideService(self, "billing", "invoices")
        self.services = self.shop, self.billing
        self.slots = [*self.shop.slots, *self.billing.slots]
        self.evidence = PathEvidence()
        self.exits: list[Exit] = []
        self.deploys = 0

    @property
    def variables(self) -> dict[str, str]:
        return {
            **os.environ,
            **VARIANTS[0],
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": f"{self.folder}{os.pathsep}{ROOT}",
            "DJANGO_SETTINGS_MODULE": f"{__package__}.billing_settings",
            "SHOP_URL": self.shop.url,
            "BILLING_URL": self.billing.url,
            "KAFKA_SERVERS": self.brokers.bootstrap_servers,
            "RUN_KAFKA": "1",
            "SOAK_FOLDER": str(self.folder),
        }

    def deaths(self) -> list[str]:
        return [f"{each.name} {each.how}" for each in self.exits if each.how.startswith("died")]

    async def start(self, stack: AsyncExitStack) -> None:
        """Follow the guide's setup, and start the processes. Closing `stack` stops everything."""
        (self.folder / "clients").mkdir(parents=True)
        for server in (self.brokers, self.shop.server, self.billing.server):
            stack.push_async_callback(asyncio.to_thread, server.close)
        steps = self._start_broker, self.shop.create_database, self.billing.create_database
        await asyncio.gather(*map(asyncio.to_thread, steps))
        guides.write_services(self.folder)
        if self.is_direct:
            guides.add_direct_rounds(self.folder)
        await self._run_script(guides.find_script("python -"))
        await self.apply_schema()
        if self.is_direct:
            query(self.shop.url, DIRECT_AUDIT)
        self.http_port = stack.enter_context(bind_shared_port(0)).getsockname()[1]
        for slot in self.slots:
            await stack.enter_async_context(slot.listening())
        await asyncio.gather(*(slot.launch() for slot in self.slots))

    def write_relay_config(self) -> Path:
        """Write the shop's configuration for `syncpoint outbox relay`, without direct rounds."""
        config = self.folder / "relay.toml"
        config.touch(0o600)
        # Without a `failover` option, the relay would take a switchover for a restore.
        config.write_text(
            f"cluster = 'shop'\nlog = '{self.shop.url}?failover=lossless'\n"
            f"[participants.shop]\nkind = 'postgresql'\nurl = '{self.shop.url}'\n"
            "[participants.events]\nkind = 'kafka'\nmode = 'outbox'\noutbox = 'shop'\n"
            f"bootstrap_servers = '{self.brokers.bootstrap_servers}'\n"
        )
        return config

    def count_published(self) -> tuple[int, int]:
        """Return the rows of the shop's direct rounds, and of all its rounds."""
        return query(self.shop.url, COUNT_PUBLISHED)[0]

    async def apply_schema(self) -> None:
        commands = guides.find_script("syncpoint schema").splitlines()
        await asyncio.gather(*(self._run_script(each) for each in commands if "--apply" in each))

    def _start_broker(self) -> None:
        self.brokers.start()
        self.brokers.create_topic(ORDERS)
        self.brokers.create_topic(PRODUCTS, PARTITIONS)

    async def _run_script(self, script: str) -> None:
        result = await asyncio.to_thread(
            subprocess.run,
            ["sh", "-c", script],
            cwd=self.folder,
            env=self.variables,
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, f"{script}: {result.stdout}{result.stderr}"
