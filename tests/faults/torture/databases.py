"""The databases of a run, as the faults and the final checks see them: past the faulty network."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from random import Random
from typing import Any

import aiomysql
import psycopg
import pymysql

from syncpoint.coordinator.embedded.mysql import EmbeddedMySQL
from syncpoint.coordinator.model import id_floor
from syncpoint.participants.mysql.sql import FORMAT_ID
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.faults.torture.model import BALANCE, Marker
from tests.support.servers.mysql import ReplicatedMySQL
from tests.support.servers.signals import stopped

AHEAD_MS = 3_600_000
CONNECT_TIMEOUT = 5
DRIVER_ERRORS = (psycopg.Error, pymysql.MySQLError)
PLANT_ROW = "INSERT INTO planted VALUES ('a row that stays in doubt')"

POSTGRESQL_TABLES = """
CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0));
CREATE TABLE marker (place bigserial PRIMARY KEY, op text NOT NULL, change int NOT NULL,
    account int NOT NULL, amount int NOT NULL, transaction text, key text);
CREATE TABLE refused (note text UNIQUE DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE planted (note text);
CREATE TABLE consumed (place bigserial, partition int NOT NULL, "offset" bigint NOT NULL);
CREATE INDEX ON marker (op);
CREATE INDEX ON consumed (partition, "offset");
"""
# Published rows are deleted, so a trigger keeps the evidence that a branch committed.
OUTBOX_AUDIT = """
CREATE TABLE outbox_change ();
CREATE FUNCTION note_change() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO outbox_change DEFAULT VALUES; RETURN NULL; END';
CREATE TRIGGER audit AFTER INSERT OR DELETE ON syncpoint_outbox
    FOR EACH ROW EXECUTE FUNCTION note_change();
"""
# A branch that inserts the decision itself has no xid in that record, so a trigger keeps it.
LOG_AUDIT = """
CREATE TABLE record_writer (id uuid, xid bigint DEFAULT txid_current());
CREATE FUNCTION note_record() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO public.record_writer VALUES (right(encode(NEW.key, 'hex'), 32)::uuid);
    RETURN NULL;
END $$;
CREATE TRIGGER audit AFTER INSERT ON torture.log
    FOR EACH ROW WHEN (position('/record/' IN NEW.key) > 0) EXECUTE FUNCTION note_record();
"""
MYSQL_TABLES = (
    "CREATE TABLE account (id int PRIMARY KEY, balance bigint NOT NULL CHECK (balance >= 0))",
    "CREATE TABLE marker (place bigint AUTO_INCREMENT PRIMARY KEY, op text NOT NULL, "
    "`change` int NOT NULL, account int NOT NULL, amount int NOT NULL, transaction text, "
    "`key` text, INDEX (op(32)))",
    "CREATE TABLE refused (note varchar(16) UNIQUE)",
    "CREATE TABLE planted (note text)",
)


def _future_transaction() -> str:
    """Return the id of a transaction of another log, whose clock is ahead.

    A sweep that mistook its branch for its own would not skip it as too old.
    """
    return id_floor(round(time.time() * 1000) + AHEAD_MS)


class Database(ABC):
    """One database on a server of its own."""

    kind: str
    """The participant's `kind` in a configuration file."""
    requests: tuple[bytes, ...]
    """The statements that the network loses or delays."""
    server: EmbeddedServer | EmbeddedMySQL
    _marker_query: str

    def __init__(self, name: str) -> None:
        self.name = name

    @property
    def url(self) -> str:
        return self.server.url(self.name)

    def close(self) -> None:
        self.server.close()

    @abstractmethod
    def create(self, accounts: int) -> list[str]:
        """Create the tables, and prepare two foreign branches that must survive the run.

        One belongs to another log, and one to another program. Return their names.
        """

    @abstractmethod
    def stop(self, how: str) -> None:
        """Stop the server: `kill`, or one of PostgreSQL's modes `fast` and `immediate`."""

    @abstractmethod
    @contextmanager
    def paused(self) -> Iterator[None]:
        """Suspend all processes of the server."""

    @abstractmethod
    async def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Run a query as the administrator, in a new session."""

    @abstractmethod
    async def prepared(self) -> list[str]:
        """Return the names of all prepared branches."""

    @abstractmethod
    async def end_sessions(self, share: float, draw: Random) -> int:
        """End a random share of the clients' sessions, and return their number."""

    @abstractmethod
    def accounts_locked(self) -> AbstractAsyncContextManager[None]:
        """Block all writes to the accounts. Raise a driver error if a branch holds one of them."""

    async def markers(self) -> list[Marker]:
        return [Marker(self.name, *row) for row in await self.query(self._marker_query)]

    async def balances(self) -> dict[int, int]:
        return dict(await self.query("SELECT id, balance FROM account"))

    async def locked_accounts(self) -> list[int]:
        """Return the accounts that a transaction has locked, even one that is not listed."""
        free = await self.query("SELECT id FROM account FOR UPDATE SKIP LOCKED")
        return sorted((await self.balances()).keys() - {row[0] for row in free})


class PostgreSQLDatabase(Database):
    kind = "postgresql"
    requests = (b"PREPARE TRANSACTION", b"COMMIT PREPARED", b"ROLLBACK PREPARED", b"COMMIT")
    server: EmbeddedServer
    _marker_query = (
        "SELECT op, change, account, amount, xmin::text::bigint, transaction, key "
        "FROM marker ORDER BY place"
    )

    def __init__(self, name: str, max_prepared_transactions: int) -> None:
        super().__init__(name)
        self.can_prepare = max_prepared_transactions > 0
        self.has_foreign_branches = self.can_prepare
        self.server = EmbeddedServer(
            {"max_connections": "250"}, max_prepared_transactions=max_prepared_transactions
        )

    def create(self, accounts: int) -> list[str]:
        url = self.server.create_database(self.name)
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute(POSTGRESQL_TABLES.encode())
            connection.execute(
                "INSERT INTO account SELECT id, %s FROM generate_series(0, %s) AS id",
                (BALANCE, accounts - 1),
            )
        if not self.has_foreign_branches:
            return []
        branch = self.name.encode().hex().zfill(16)[:16]
        gids = [
            f"sp:{'f' * 16}:{'a' * 16}:{_future_transaction()}:{branch}",
            f"somebody else in {self.name}",
        ]
        for gid in gids:
            with psycopg.connect(url) as connection:
                connection.execute(PLANT_ROW)
                connection.execute(f"PREPARE TRANSACTION '{gid}'".encode())
        return gids

    def stop(self, how: str) -> None:
        if how == "kill":
            self.server.kill()
        else:
            self.server.stop(how)

    @contextmanager
    def paused(self) -> Iterator[None]:
        with stopped(self.server):
            yield

    async def session(self) -> psycopg.AsyncConnection[Any]:
        return await psycopg.AsyncConnection.connect(
            self.url, autocommit=True, connect_timeout=CONNECT_TIMEOUT
        )

    async def query(self, statement: str) -> list[tuple[Any, ...]]:
        async with await self.session() as session:
            return await (await session.execute(statement.encode())).fetchall()

    async def prepared(self) -> list[str]:
        return [gid for (gid,) in await self.query("SELECT gid FROM pg_prepared_xacts")]

    async def end_sessions(self, share: float, draw: Random) -> int:
        ((count,),) = await self.query(
            "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity WHERE "
            f"application_name = 'syncpoint' AND random() <= {share}"
        )
        return int(count)

    @asynccontextmanager
    async def accounts_locked(self) -> AsyncIterator[None]:
        async with await self.session() as session:
            await session.execute("SET lock_timeout = '2s'")
            async with session.transaction():
                await session.execute("LOCK TABLE account IN SHARE ROW EXCLUSIVE MODE")
                yield


class MySQLDatabase(Database):
    """A database on MySQL or MariaDB. `server` is the current primary of `pair`."""

    kind = "mysql"
    requests = (b"XA PREPARE", b"XA COMMIT", b"XA ROLLBACK", b"ONE PHASE", b"XA START", b"XA END")
    server: EmbeddedMySQL
    _marker_query = (
        "SELECT op, `change`, account, amount, NULL, transaction, `key` FROM marker ORDER BY place"
    )

    def __init__(self, name: str, flavor: str) -> None:
        super().__init__(name)
        self.pair = ReplicatedMySQL(flavor)
        self.server = self.pair.primary

    def close(self) -> None:
        self.pair.primary.close()
        self.pair.replica.close()

    def create(self, accounts: int) -> list[str]:
        self.pair.replica.start()
        self.pair.replicate()
        self.server.create_database(self.name)
        with self.server.connect(self.name) as connection, connection.cursor() as cursor:
            for statement in MYSQL_TABLES:
                cursor.execute(statement)
            rows = [(account, BALANCE) for account in range(accounts)]
            cursor.executemany("INSERT INTO account VALUES (%s, %s)", rows)
        qualifier = f"{'a' * 16}:{'b' * 16}:{'c' * 30}"
        xids = [
            (f"syncpoint1:{'f' * 16}:{_future_transaction()}", qualifier, FORMAT_ID),
            ("somebody else", self.name, 1),
        ]
        for xid in xids:
            with self.server.connect(self.name) as connection, connection.cursor() as cursor:
                cursor.execute("XA START %s, %s, %s", xid)
                cursor.execute(PLANT_ROW)
                cursor.execute("XA END %s, %s, %s", xid)
                cursor.execute("XA PREPARE %s, %s, %s", xid)
        return [",".join(xid[:2]) for xid in xids]

    def stop(self, how: str) -> None:
        if how == "fast":
            self.server.stop()
        else:
            self.server.kill()

    @contextmanager
    def paused(self) -> Iterator[None]:
        self.server.pause()
        try:
            yield
        finally:
            self.server.resume()

    @asynccontextmanager
    async def _cursor(self) -> AsyncIterator[Any]:
        connection = await aiomysql.connect(
            host=self.server.host,
            port=self.server.port,
            user="root",
            password=self.server.password,
            db=self.name,
            autocommit=True,
            connect_timeout=CONNECT_TIMEOUT,
        )
        try:
            yield await connection.cursor()
        finally:
            connection.close()

    async def query(self, statement: str) -> list[tuple[Any, ...]]:
        async with self._cursor() as cursor:
            await cursor.execute(statement)
            return list(await cursor.fetchall())

    async def prepared(self) -> list[str]:
        names = []
        for _, length, _, data in await self.query("XA RECOVER"):
            text = data.decode() if isinstance(data, bytes) else data
            names.append(f"{text[:length]},{text[length:]}")
        return names

    async def end_sessions(self, share: float, draw: Random) -> int:
        async with self._cursor() as cursor:
            await cursor.execute("SELECT id FROM information_schema.processlist WHERE user = 'app'")
            chosen = [session for (session,) in await cursor.fetchall() if draw.random() <= share]
            for session in chosen:
                with suppress(pymysql.MySQLError):  # it has ended meanwhile
                    await cursor.execute(f"KILL {session}")
        return len(chosen)

    @asynccontextmanager
    async def accounts_locked(self) -> AsyncIterator[None]:
        async with self._cursor() as cursor:
            await cursor.execute("SET lock_wait_timeout = 2, innodb_lock_wait_timeout = 2")
            await cursor.execute("LOCK TABLES account READ")
            yield

    async def hidden_branches(self) -> int:
        """Count the transactions without a session that XA RECOVER does not list.

        MariaDB leaves one behind when it acknowledges an XA COMMIT or XA ROLLBACK from a second
        session without executing it. It is listed again after a restart.
        """
        ((detached,),) = await self.query(
            "SELECT count(*) FROM information_schema.innodb_trx WHERE trx_mysql_thread_id = 0"
        )
        return max(0, int(detached) - len(await self.prepared()))
