"""Run the kitchen of 0.8.0 on any version."""

from __future__ import annotations

import asyncio
import json
import signal
import subprocess
from pathlib import Path

from aiokafka import AIOKafkaProducer, TopicPartition

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.consumer.offsets import fetch_state
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer, find_binaries
from tests.released.service import SQLITE_LOG, Service
from tests.released.versions import RELEASE_0_8_0, is_release
from tests.support.servers.postgres import new_database, query

DUMP = "stock.dump"
RECORDED_PREFIX = "kitchen"
"""The name of the group in the recorded data, and the start of its topics' names."""
REPLACE_TOPIC_ID = (
    "UPDATE syncpoint_position SET metadata = replace(metadata, split_part(metadata, ':', 2), '{}')"
)


class Kitchen(Service):
    """The service in `0.8.0/kitchen.py`, with an empty database and a topic of three tickets."""

    release = RELEASE_0_8_0
    app = "kitchen:coordinator"

    def __init__(
        self,
        folder: Path,
        server: EmbeddedServer,
        brokers: Brokers,
        prefix: str = RECORDED_PREFIX,
        log_url: str = SQLITE_LOG,
    ) -> None:
        self.database = new_database(server)
        self.group = prefix
        self._binaries = find_binaries(server.major)
        self._servers = brokers.bootstrap_servers
        super().__init__(
            folder, log_url, STOCK_URL=self.database, KAFKA_SERVERS=self._servers, PREFIX=prefix
        )
        self._tickets = brokers.create_topic(f"{prefix}-tickets", 1)
        brokers.create_topic(f"{prefix}-receipts", 1)
        asyncio.run(self._order("soup", "fish", "cake"))

    def leave(self, version: Path) -> None:
        """Kill a consumer that has stored a position, a dead letter and unpublished receipts."""
        self.run_command(version, "schema", "--apply")
        self.run(version, self.programs / "leave.py", codes=(-signal.SIGKILL,), SOLD_OUT="fish")

    def finish(self, version: Path) -> None:
        """Retry the dead letter, handle another ticket, and check every meal and receipt."""
        options = ["--all", "--yes", "--reason=in stock"]
        if not is_release(version):
            options.append("--include-superseded")  # the cake has the key of the fish
        self.run_command(version, "consumers", "retry", self.group, *options)
        asyncio.run(self._order("tea"))
        assert self.run(version, self.programs / "finish.py") == "done\n"

    def dump_database(self) -> None:
        """Copy the database to `DUMP`."""
        self._run_client("pg_dump", "--format=custom", "--file", DUMP)

    def load_database(self) -> None:
        """Load `DUMP`, as if its position referred to this kitchen's topic."""
        self._run_client("pg_restore", "--clean", "--if-exists", "--no-owner", "--no-acl", DUMP)
        # Kafka chooses a topic's id, so the recorded one cannot be created again.
        query(self.database, REPLACE_TOPIC_ID.format(asyncio.run(self._read_topic_id())))

    async def _order(self, *dishes: str) -> None:
        async with AIOKafkaProducer(bootstrap_servers=self._servers) as producer:
            for dish in dishes:
                value = json.dumps({"dish": dish}).encode()
                headers = [("guest", b"O'Hara\xff")]
                await producer.send_and_wait(self._tickets, value, b"table 7", headers=headers)

    async def _read_topic_id(self) -> str:
        kafka = Kafka("events", self._servers, mode="last_resource")
        async with Coordinator("memory:", cluster="reader", participants=[kafka]):
            cluster = await kafka._connect_cluster()
            return (await fetch_state(cluster, TopicPartition(self._tickets, 0))).topic_id

    def _run_client(self, name: str, *arguments: str) -> None:
        command = [self._binaries / name, "--dbname", self.database, *arguments]
        subprocess.run(command, cwd=self.folder, check=True)
