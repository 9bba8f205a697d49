"""Run the application on a version of Syncpoint, and measure the columns of the matrix.

A column submits a few pieces of healthy work, waits for their results, and repeats that. It is
*stalled* if it hangs, or if the faulty work exceeds a count first.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from aiokafka import AIOKafkaProducer

from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.isolation import application
from tests.released.processes import Process
from tests.released.versions import run
from tests.support.participants.kafka.outbox import TABLE
from tests.support.servers.kafka import new_topic, read_committed
from tests.support.servers.postgres import cache_connections, query
from tests.support.waiting import until

COLUMNS = ("request", "relay", "partition", "group", "started saga", "enqueued saga")
ROUNDS = 3
PER_ROUND = 3
HEALTHY_PARTITION = 0

CONFIG = """
cluster = "shop"
log = "{shop}"
[participants]
shop = {{ kind = "postgresql", url = "{shop}" }}
stock = {{ kind = "postgresql", url = "{stock}" }}
events = {{ kind = "kafka", bootstrap_servers = "{brokers}", mode = "outbox", outbox = "shop" }}
"""


@dataclass
class Deployment:
    """One worker and its servers. `failures` describes each cell that has failed, by column."""

    version: Path
    directory: Path
    stack: AsyncExitStack
    brokers: Brokers
    shop: str
    stock: str
    stock_server: EmbeddedServer

    def __post_init__(self) -> None:
        self.failures: dict[str, str] = {}
        self._submitted = dict.fromkeys(COLUMNS, 0)

    async def start(self, partitions: int = 2, **options: object) -> None:
        """Start the worker, and check that every column works without a fault."""
        await self.start_idle(partitions, **options)
        self.worker.call("spawn", "consume")
        for column in COLUMNS:
            await self._submit(column, 1)
        await until(lambda: not any(map(self._count_pending, COLUMNS)))

    async def start_idle(self, partitions: int = 2, **options: object) -> None:
        """Start the worker without its consumers and its relay."""
        servers = self.brokers.bootstrap_servers
        topics = [new_topic(self.brokers, count) for count in (partitions, 1, 1)]
        self.options = application.Options(self.shop, servers, *topics, **options)
        config = CONFIG.format(shop=self.shop, stock=self.stock, brokers=servers)
        (self.directory / "syncpoint.toml").write_text(config)
        self.run_command("outbox", "create", "events")
        cache_connections(self.shop)
        query(self.shop, "CREATE TABLE done (name text); CREATE INDEX ON done (name)")
        self._producer = AIOKafkaProducer(bootstrap_servers=servers)
        await self.stack.enter_async_context(self._producer)
        self.worker = self.start_process()

    def start_process(self, **changes: object) -> Process:
        options = json.dumps(asdict(replace(self.options, **changes)))
        arguments = self.version, application.__file__, options
        process = Process(*arguments, cwd=self.directory, variables={"no_proxy": "127.0.0.1"})
        return self.stack.enter_context(process)

    def run_command(self, *arguments: str, codes: tuple[int, ...] = (0,)) -> None:
        command = "-m", "syncpoint", *arguments, "--config", "syncpoint.toml"
        run(self.version, *command, cwd=self.directory, codes=codes)

    async def produce(self, name: str, count: int = 1, partition: int = 1, topic: str = "") -> None:
        """Send records, by default to the faulty partition of `orders`."""
        record = topic or self.options.orders, name.encode()
        sends = [await self._producer.send(*record, partition=partition) for _ in range(count)]
        await asyncio.gather(*sends)

    def insert_rows(self, topic: str, count: int, first: int = 0) -> None:
        """Write numbered outbox rows by plain SQL, so that they need no request."""
        query(
            self.shop,
            f"INSERT INTO {TABLE} (participant, topic, value) SELECT 'events', '{topic}', "
            f"generate_series({first}, {first + count - 1})::text::bytea",
        )

    def count_rows(self, source: str) -> int:
        return query(self.shop, f"SELECT count(*) FROM {source}")[0][0]

    def count_done(self, name: str) -> int:
        return self.count_rows(f"done WHERE name = '{name}'")

    def count_attempts(self, name: str) -> int:
        return self.worker.call("count_attempts", name)

    async def measure(
        self, is_late: Callable[[], bool] = lambda: False, records: int = PER_ROUND
    ) -> None:
        """Run all columns. The other partition gets `records` in each round."""
        sizes = dict.fromkeys(COLUMNS, PER_ROUND) | {"partition": records}
        await asyncio.gather(*(self._run_column(*each, is_late) for each in sizes.items()))
        if "relay" not in self.failures:
            published = await read_committed(self.options.brokers, self.options.invoices)
            numbers = [int(each.value) for each in published if each.value.isdigit()]
            assert numbers == list(range(self._submitted["relay"]))

    async def expect(self, cell: str, condition: Callable[[], object]) -> None:
        """Wait for a result of the faulty work itself, and note a failure like a column's."""
        try:
            await until(condition)
        except AssertionError as error:
            self.failures[cell] = str(error)

    async def _run_column(self, column: str, size: int, is_late: Callable[[], bool]) -> None:
        for number in range(1, ROUNDS + 1):
            await self._submit(column, size)
            with suppress(AssertionError):
                await until(lambda: not self._count_pending(column) or is_late())
            if pending := self._count_pending(column):
                self.failures[column] = f"{number * size - pending} of {ROUNDS * size} done"
                return

    async def _submit(self, column: str, count: int) -> None:
        match column:
            case "request":
                self.worker.call("spawn", "request", column, count)
            case "relay":
                self.insert_rows(self.options.invoices, count, self._submitted[column])
            case "partition":
                await self.produce(column, count, HEALTHY_PARTITION)
            case "group":
                await self.produce(column, count, HEALTHY_PARTITION, self.options.payments)
            case "started saga":
                self.worker.call("spawn", "start", "ship", column, count)
            case "enqueued saga":
                self.worker.call("spawn", "enqueue", "ship", column, count)
        self._submitted[column] += count

    def _count_pending(self, column: str) -> int:
        if column == "relay":
            topic = self.options.invoices
            return self.count_rows(f"{TABLE} WHERE topic = '{topic}' AND value <> 'reserved'")
        return self._submitted[column] - self.count_done(column)
