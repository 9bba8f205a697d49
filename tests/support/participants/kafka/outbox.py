"""A service that sends records through an outbox, for tests that inspect its rows and topics."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any

import psycopg

from syncpoint import Coordinator, Settings
from syncpoint.kafka import Kafka, Relay
from syncpoint.participants.kafka.outbox.table import CREATE, ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.commit_gate import CommitGate
from tests.support.servers.kafka import read_committed
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until

UNREACHABLE_BROKER = CLOSED_ADDRESS
"""An address on which no broker listens."""

TABLE = "syncpoint_outbox"
QUICK = Settings(sweep_interval=0.1, heartbeat_interval=0.1, max_backoff=0.5)


class Shop:
    """A coordinator whose `events` use an outbox in `ledger`.

    If `other` is given, `accounts` is a second participant on that database.
    """

    def __init__(
        self,
        database: str,
        servers: str = UNREACHABLE_BROKER,
        *,
        log: str = "memory:",
        other: str = "",
        settings: Settings = QUICK,
        **options: Any,
    ) -> None:
        self.database = database
        self.servers = servers
        self.ledger = PostgreSQL("ledger", database, pool_size=5)
        self.events = Kafka("events", servers, mode="outbox", outbox=self.ledger, **options)
        self.accounts = PostgreSQL("accounts", other) if other else None
        self.coordinator = Coordinator(
            log,
            cluster="shop",
            participants=[*filter(None, (self.accounts,)), self.ledger, self.events],
            settings=settings,
        )

    def relay(self, rows_max: int = 500, **options: Any) -> Relay:
        return Relay(self.coordinator, self.events, rows_max=rows_max, **options)

    async def send(self, topic: str, keys_and_values: Iterable[tuple[str, int]]) -> None:
        """Send the records in one transaction."""
        async with self.coordinator.transaction(timeout=PATIENCE):
            for key, value in keys_and_values:
                await self.events.send(topic, b"%d" % value, key=key.encode())


def create_outbox_table(database: str, *, ordered: bool = True) -> str:
    """Create an empty outbox table, and return `database`."""
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute(f"DROP TABLE IF EXISTS {TABLE}")
        connection.execute(ORDERED_DEFINITION.create_sql if ordered else CREATE)
    return database


def rows(database: str) -> list[int]:
    """Return the ids of the unpublished rows."""
    return [int(str(row[0])) for row in query(database, f"SELECT id FROM {TABLE} ORDER BY id")]


@asynccontextmanager
async def running_relay(relay: Relay) -> AsyncIterator[asyncio.Task[None]]:
    """Run the relay in a background task."""
    task: asyncio.Task[None] = asyncio.create_task(relay.run())
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@asynccontextmanager
async def slow_second_phase(
    database: str, other: str, servers: str, log: str, topic: str
) -> AsyncIterator[str]:
    """Commit the record ("key", 1), but keep a row in `other` prepared during the block.

    Yields the transaction's id.
    """
    async with CommitGate(other) as proxy:
        shop = Shop(database, servers, log=log, other=proxy.url(other))
        ids = []

        async def place() -> None:
            async with shop.coordinator.transaction(timeout=PATIENCE) as transaction:
                ids.append(transaction.id)
                await shop.events.send(topic, b"1", key=b"key")
                connection = await shop.accounts.connection()
                await connection.execute("INSERT INTO entry (note) VALUES ('placed')")

        async with shop.coordinator:
            before = rows(database)
            placing = asyncio.create_task(place())
            await until(lambda: proxy.held.is_set() and rows(database) != before)
            try:
                yield ids[0]
            finally:
                proxy.deliver.set()
                await placing


async def until_published(database: str) -> None:
    """Wait until the outbox is empty and no branch is prepared."""
    prepared = "SELECT 1 FROM pg_prepared_xacts WHERE database = current_database()"
    # In this order, because a prepared branch's rows are invisible until it commits.
    await until(lambda: not query(database, prepared) and not rows(database))


async def check_exactly_once(servers: str, topic: str, sent: Iterable[tuple[str, int]]) -> None:
    """Assert that each record was committed exactly once, in order within its key."""
    expected: dict[str, list[int]] = defaultdict(list)
    for key, value in sent:
        expected[key].append(value)
    actual: dict[str, list[int]] = defaultdict(list)
    for record in await read_committed(servers, topic):
        actual[record.key.decode()].append(int(record.value))
    for key, values in expected.items():
        lost = set(values) - set(actual[key])
        assert not lost, f"lost: {key} {sorted(lost)}"
        doubled = len(actual[key]) - len(set(actual[key]))
        assert not doubled, f"doubled: {key} {actual[key]}"
        assert actual[key] == values, f"out of order: {key} {actual[key]}"
    assert actual.keys() == expected.keys()


async def check_late_commit_is_published(shop: Shop, topic: str) -> None:
    """Assert that the relay publishes a row that commits after a row with a higher id."""
    started, may_continue = asyncio.Event(), asyncio.Event()

    async def slow() -> None:
        async with shop.coordinator.transaction():
            await shop.events.send(topic, b"1", b"slow")
            started.set()
            await may_continue.wait()

    task = asyncio.create_task(slow())
    await started.wait()
    await shop.send(topic, [("quick", 2)])
    worker = shop.relay()
    assert await worker.once() == 1
    may_continue.set()
    await task
    assert await worker.once() == 1
    await check_exactly_once(shop.servers, topic, [("slow", 1), ("quick", 2)])
