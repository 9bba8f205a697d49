"""The demo's PostgreSQL servers, databases and Kafka topic, with queries that inspect them.

The benchmark starts its servers here too.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, LiteralString

import msgspec
import psycopg
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer
from psycopg import sql

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.client import requests
from syncpoint.participants.kafka.client.cluster import KafkaCluster
from syncpoint.participants.kafka.config import KafkaConnectionConfig
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer


@contextmanager
def run_two_servers(
    max_prepared_transactions: int = 64, settings: Mapping[str, str] | None = None
) -> Iterator[tuple[EmbeddedServer, ...]]:
    """Run two new servers for the duration of the block."""
    servers = (
        EmbeddedServer(settings, max_prepared_transactions=max_prepared_transactions)
        for _ in range(2)
    )
    with run_servers(*servers) as started:
        yield started


@contextmanager
def run_servers(*servers: EmbeddedServer) -> Iterator[tuple[EmbeddedServer, ...]]:
    """Start the servers in parallel, and stop them however the block exits."""
    with ExitStack() as stack:
        for server in servers:
            stack.callback(server.close)
        with ThreadPoolExecutor(len(servers)) as starters:
            list(starters.map(EmbeddedServer.start, servers))
        yield servers


def server_version(url: str) -> str:
    """Return the server's version, such as 18.6."""
    with psycopg.connect(url) as connection:
        row = connection.execute("SHOW server_version").fetchone()
    return str(row[0]) if row else "unknown"


TOPIC_NAME = "transfers"
HANDWRITTEN_TRANSACTIONAL_ID = "transfers-by-hand"
"""The transactional id of the hand-written program."""
SETTLE_TIMEOUT = 10.0


class TopicContents(msgspec.Struct):
    """State of the topic for a read-committed consumer.

    Attributes:
        records: The number of visible records.
        blocked_offsets: The number of offsets from the first open transaction onwards.
        open_transactions: The transactional ids with an open transaction.
    """

    records: int
    blocked_offsets: int
    open_transactions: list[str]


class DemoTopic:
    """A single-partition topic, created on running brokers."""

    def __init__(self, brokers: Brokers) -> None:
        self.servers = brokers.bootstrap_servers
        self.brokers = brokers
        brokers.create_topic(TOPIC_NAME)

    def read(self) -> TopicContents:
        """Return the topic's current contents."""
        return asyncio.run(self._read())

    def settle(self) -> TopicContents:
        """Return the contents once no transaction is open, or after `SETTLE_TIMEOUT`.

        Brokers acknowledge a commit when it is decided; consumers see it a moment later.
        """
        deadline = time.monotonic() + SETTLE_TIMEOUT
        while True:
            contents = self.read()
            if (
                not (contents.blocked_offsets or contents.open_transactions)
                or time.monotonic() > deadline
            ):
                return contents

    def restart_handwritten_producer(self) -> None:
        """Start the hand-written program's producer again, which aborts its open transaction."""
        asyncio.run(self._restart_producer())

    async def _read(self) -> TopicContents:
        async with open_consumer(self.servers, TOPIC_NAME, "read_uncommitted") as all_records:
            written = await _get_end_offset(all_records)
        async with open_consumer(self.servers, TOPIC_NAME, "read_committed") as consumer:
            end = await _get_end_offset(consumer)
            records = 0
            (partition,) = consumer.assignment()
            while await consumer.position(partition) < end:
                batches = await consumer.getmany(timeout_ms=100)
                records += sum(len(batch) for batch in batches.values())
        return TopicContents(records, written - end, await self._list_open_transactions())

    async def _list_open_transactions(self) -> list[str]:
        cluster = KafkaCluster("events", KafkaConnectionConfig.from_options("events", self.servers))
        try:
            await cluster.open()
            responses = await cluster.request_all_brokers(
                lambda: requests.list_transactions(["Ongoing"])
            )
        finally:
            await cluster.close()
        return [str(state[0]) for response in responses for state in response.transaction_states]

    async def _restart_producer(self) -> None:
        producer = AIOKafkaProducer(
            bootstrap_servers=self.servers, transactional_id=HANDWRITTEN_TRANSACTIONAL_ID
        )
        try:
            await producer.start()
        finally:
            await producer.stop()


@asynccontextmanager
async def open_consumer(servers: str, topic: str, isolation_level: str) -> AsyncIterator[Any]:
    """Run a consumer that reads a topic from its beginning."""
    consumer = AIOKafkaConsumer(
        topic,
        bootstrap_servers=servers,
        isolation_level=isolation_level,
        auto_offset_reset="earliest",
        fetch_max_wait_ms=50,
    )
    try:
        await consumer.start()
        yield consumer
    finally:
        await consumer.stop()


async def _get_end_offset(consumer: Any) -> int:
    """Return the topic's end offset at this consumer's isolation level."""
    (end,) = (await consumer.end_offsets(list(consumer.assignment()))).values()
    return int(end)


ACCOUNTS = 20
BALANCE = 1000
LOCK_TIMEOUT_MS = 500

_TABLE = sql.SQL("CREATE TABLE account (id integer PRIMARY KEY, balance bigint NOT NULL)")
_FILL = sql.SQL("INSERT INTO account SELECT id, {} FROM generate_series(1, {}) AS id")
_MOVE = "UPDATE account SET balance = balance + %s WHERE id = %s"
_IN_DOUBT: LiteralString = """
SELECT count(*), coalesce(extract(epoch FROM clock_timestamp() - min(prepared)), 0)::float8
FROM pg_prepared_xacts WHERE database = current_database()
"""
_PREPARED = """
SELECT gid FROM pg_prepared_xacts WHERE database = current_database() ORDER BY prepared
"""
# Locks of prepared transactions belong to no session.
_ORPHANED_LOCKS: LiteralString = "SELECT count(*) FROM pg_locks WHERE granted AND pid IS NULL"


class DemoDatabase(msgspec.Struct):
    """One of the demo's two databases."""

    name: str
    server: EmbeddedServer
    url: str

    def total(self) -> int:
        """Return the committed total of all balances."""
        return self._query_int("SELECT sum(balance) FROM account")

    def balance(self, account: int) -> int:
        return self._query_int("SELECT balance FROM account WHERE id = %s", account)

    def prepared(self) -> list[str]:
        """Return the names of the prepared branches."""
        with self._connect() as connection:
            return [str(row[0]) for row in connection.execute(_PREPARED)]

    def in_doubt(self) -> tuple[int, float]:
        """Return the number of prepared branches and the age of the oldest in seconds."""
        with self._connect() as connection:
            count, age = connection.execute(_IN_DOUBT).fetchone() or (0, 0.0)
            return int(count), float(age)

    def orphaned_locks(self) -> int:
        """Count the locks that prepared branches hold."""
        return self._query_int(_ORPHANED_LOCKS)

    def try_update(self, account: int) -> tuple[str, float]:
        """Update a row and roll back; return the lock error or "", and the elapsed seconds."""
        started = time.monotonic()
        reason = ""
        with self._connect() as connection:
            connection.execute(sql.SQL("SET lock_timeout = {}").format(LOCK_TIMEOUT_MS))
            try:
                with connection.transaction(force_rollback=True):
                    connection.execute(_MOVE, (1, account))
            except psycopg.errors.LockNotAvailable as error:
                reason = error.diag.message_primary or str(error)
        return reason, time.monotonic() - started

    def commit_prepared(self, gid: str) -> None:
        """Commit a prepared branch manually, as an operator would."""
        with self._connect() as connection:
            connection.execute(sql.SQL("COMMIT PREPARED {}").format(gid))

    def restart(self) -> None:
        self.server.stop()
        self.server.start()

    def create(self) -> None:
        with self._connect() as connection:
            connection.execute(_TABLE)
            connection.execute(_FILL.format(BALANCE, ACCOUNTS))

    def _query_int(self, query: LiteralString, *values: object) -> int:
        with self._connect() as connection:
            row = connection.execute(query, values).fetchone()
            assert row is not None
            return int(row[0])

    def _connect(self) -> psycopg.Connection[tuple[Any, ...]]:
        return psycopg.connect(self.url, autocommit=True)


class DemoSnapshot(msgspec.Struct):
    """State of the servers at one point in time.

    `in_doubt` maps each participant to its in-doubt branches. `topic` is None without Kafka.
    """

    money: int
    in_doubt: dict[str, list[str]]
    topic: TopicContents | None

    @property
    def branches(self) -> list[str]:
        return [name for names in self.in_doubt.values() for name in names]

    @property
    def records(self) -> int:
        return self.topic.records if self.topic else 0


class DemoEnvironment(msgspec.Struct):
    """Both databases, and the topic or the reason why there is none."""

    accounts: DemoDatabase
    ledger: DemoDatabase
    topic: DemoTopic | None
    topic_error: str

    @property
    def databases(self) -> Sequence[DemoDatabase]:
        return (self.accounts, self.ledger)

    @property
    def version(self) -> str:
        return server_version(self.accounts.url)

    def total(self) -> int:
        return sum(database.total() for database in self.databases)

    @property
    def expected_money(self) -> int:
        """The initial total of all balances."""
        return len(self.databases) * ACCOUNTS * BALANCE

    def in_doubt(self) -> tuple[int, float]:
        """Return the total number of prepared branches and the age of the oldest in seconds."""
        counts, ages = zip(*(database.in_doubt() for database in self.databases), strict=True)
        return sum(counts), max(ages)

    def snapshot(self) -> DemoSnapshot:
        """Return the current state of the servers."""
        return self._build_snapshot(self.topic.read() if self.topic else None)

    def settle(self) -> DemoSnapshot:
        """Return the state of the servers once consumers can see every decided transaction."""
        return self._build_snapshot(self.topic.settle() if self.topic else None)

    def _build_snapshot(self, contents: TopicContents | None) -> DemoSnapshot:
        in_doubt = {database.name: database.prepared() for database in self.databases}
        if contents is not None:
            in_doubt["events"] = contents.open_transactions
        return DemoSnapshot(self.total(), in_doubt, contents)

    def write_config(self, directory: Path, log: str = "", *, with_outbox: bool = False) -> Path:
        """Write the demo's `syncpoint.toml`. By default the log is a file in the same directory."""
        path = directory / "syncpoint.toml"
        path.touch(mode=0o600)  # the urls hold passwords
        tables = [
            f'[participants.{database.name}]\nkind = "postgresql"\nurl = "{database.url}"\n'
            for database in self.databases
        ]
        if self.topic is not None:
            servers = self.topic.servers
            mode = 'outbox = "accounts"\n' if with_outbox else 'mode = "prepared"\n'
            tables.append(
                f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{servers}"\n{mode}'
            )
        head = f'cluster = "demo"\nlog = "{log or f"sqlite:///{directory}/syncpoint.db"}"\n'
        path.write_text("\n".join([head, *tables]))
        return path

    def orphaned_locks(self) -> int:
        return sum(database.orphaned_locks() for database in self.databases)


@contextmanager
def start_environment(*, with_topic: bool = True) -> Iterator[DemoEnvironment]:
    """Run two servers with their accounts, and a broker if possible, during the block."""
    with ExitStack() as stack:
        brokers = Brokers()
        stack.callback(brokers.close)
        starter = stack.enter_context(ThreadPoolExecutor(1))
        starting = starter.submit(brokers.start) if with_topic else None
        first, second = stack.enter_context(run_two_servers())
        env = DemoEnvironment(
            DemoDatabase("accounts", first, first.create_database("accounts")),
            DemoDatabase("ledger", second, second.create_database("ledger")),
            None,
            "",
        )
        for database in env.databases:
            database.create()
        if starting is not None:
            try:
                env.topic = DemoTopic(starting.result())
            except ConfigurationError as error:
                env.topic_error = str(error)
        yield env
