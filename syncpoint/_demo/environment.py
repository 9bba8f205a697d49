"""The demo's two databases and its topic, with queries that inspect them."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, LiteralString

import msgspec
import psycopg
from psycopg import sql

from syncpoint._demo.servers import run_two_servers, server_version
from syncpoint._demo.topic import DemoTopic, TopicContents
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer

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

    def write_config(self, directory: Path, log: str = "") -> Path:
        """Write the demo's `syncpoint.toml`. By default the log is a file in the same directory."""
        path = directory / "syncpoint.toml"
        path.touch(mode=0o600)  # the urls hold passwords
        tables = [
            f'[participants.{database.name}]\nkind = "postgresql"\nurl = "{database.url}"\n'
            for database in self.databases
        ]
        if self.topic is not None:
            servers = self.topic.servers
            tables.append(
                f'[participants.events]\nkind = "kafka"\nbootstrap_servers = "{servers}"\n'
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
