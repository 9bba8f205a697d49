"""A real MariaDB or MySQL server, started on first use and shared by the test session.

`SYNCPOINT_TEST_MYSQL` selects the flavor. Each test gets a new database. Old ones are not dropped,
since a branch that MariaDB has lost track of would block that until the next restart.
"""

from __future__ import annotations

import os
import secrets
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pymysql
import pytest

from syncpoint.coordinator.embedded.mysql import MARIADB, EmbeddedMySQL
from syncpoint.participants.mysql.recovery import DETACH_SECONDS
from tests.support.waiting import PATIENCE, until_blocking

FLAVOR = os.environ.get("SYNCPOINT_TEST_MYSQL") or MARIADB
SCHEMA = (
    "CREATE TABLE account (id varchar(64) PRIMARY KEY, balance int NOT NULL CHECK (balance >= 0))",
    "INSERT INTO account VALUES ('alice', 100), ('bob', 100)",
    "CREATE TABLE entry (id int AUTO_INCREMENT PRIMARY KEY, note varchar(255) UNIQUE)",
)
_CLIENT_SESSIONS = """
SELECT id FROM information_schema.processlist
WHERE id <> connection_id() AND user NOT IN ('system user', 'event_scheduler')
"""


@dataclass(frozen=True)
class MySQLDatabase:
    """One database on an embedded server."""

    server: EmbeddedMySQL
    name: str

    @property
    def url(self) -> str:
        return self.server.url(self.name)

    @property
    def connect_args(self) -> dict[str, Any]:
        """The arguments with which a driver connects as `app`."""
        server = self.server
        address = {"host": server.host, "port": server.port}
        return {**address, "user": "app", "password": server.password, "database": self.name}

    def engine_url(self, driver: str) -> str:
        """Return the URL for a SQLAlchemy engine on `driver`."""
        return self.url.replace("://", f"+{driver}://", 1)

    def connect(self, **options: Any) -> pymysql.Connection:
        """Connect as `app`, in autocommit mode unless `options` differ."""
        return self.server.connect(self.name, **{"user": "app", **options})

    def query(self, statement: str, args: Sequence[object] | None = None) -> list[tuple[Any, ...]]:
        """Run one statement as `root` on a separate connection, and return its rows."""
        return self.server.query(statement, args, self.name)

    def prepared(self) -> list[tuple[int, bytes, bytes]]:
        """Return the prepared branches of the whole server, since XA RECOVER names no database."""
        return prepared_branches(self.server)

    def sessions(self) -> list[int]:
        """Return the ids of the sessions of `app` in this database."""
        rows = self.server.query(f"{_CLIENT_SESSIONS} AND user = 'app' AND db = %s", [self.name])
        return [session for (session,) in rows]


def new_server(settings: Mapping[str, str] | None = None) -> EmbeddedMySQL:
    """Return a server of the selected flavor, not yet started."""
    return EmbeddedMySQL(FLAVOR, settings)


@pytest.fixture(scope="session")
def mysql_server() -> Iterator[EmbeddedMySQL]:
    """The shared server. A test may leave it stopped or paused: `mysql_database` starts it."""
    with new_server() as server:
        yield server


@pytest.fixture
def mysql_database(mysql_server: EmbeddedMySQL) -> Iterator[MySQLDatabase]:
    """A new database with the tables of `SCHEMA`, on a server without sessions or branches."""
    reset_server(mysql_server)
    yield from _lend_database(mysql_server)


@pytest.fixture
def second_mysql_database(mysql_database: MySQLDatabase) -> Iterator[MySQLDatabase]:
    """Another new database on the same server."""
    yield from _lend_database(mysql_database.server)


@pytest.fixture
def demote_mysql(mysql_database: MySQLDatabase) -> Iterator[Callable[..., object]]:
    """A function that makes the shared server read-only, or with 0 writable, during one test."""
    yield lambda value=1: mysql_database.query(f"SET GLOBAL read_only = {value}")
    mysql_database.query("SET GLOBAL read_only = 0")


def _lend_database(server: EmbeddedMySQL) -> Iterator[MySQLDatabase]:
    """Yield a new database, then hide it from `app`, whose other tables affect its rollbacks."""
    database = new_database(server)
    yield database
    server.resume()
    server.start()
    server.query(f"REVOKE ALL ON {database.name}.* FROM app")


def new_database(server: EmbeddedMySQL) -> MySQLDatabase:
    """Create a database with the tables of `SCHEMA`."""
    database = MySQLDatabase(server, f"t{secrets.token_hex(6)}")
    server.create_database(database.name)
    with server.connect(database.name) as connection, connection.cursor() as cursor:
        for statement in SCHEMA:
            cursor.execute(statement)
    return database


class ReplicatedMySQL:
    """A primary and its read-only replica, not yet started. Call `replicate` once both run."""

    def __init__(self, flavor: str = FLAVOR) -> None:
        logged = {"log-bin": "binlog", "sync-binlog": "1", "binlog-format": "ROW"}
        self.primary = EmbeddedMySQL(flavor, {"server-id": "1", **logged})
        self.replica = EmbeddedMySQL(flavor, {"server-id": "2"})
        self.replica.password = self.primary.password
        self._is_mariadb = flavor == MARIADB

    def replicate(self) -> None:
        """Make the replica apply everything that the primary does from now on."""
        file, position = self._read_position()
        command, source = "REPLICATION SOURCE TO get_source_public_key = 1,", "source"
        if self._is_mariadb:
            command, source = "MASTER TO", "master"
        options = {"host": self.primary.host, "port": self.primary.port, "user": "root"}
        options |= {"password": self.primary.password, "log_file": file, "log_pos": position}
        assignments = ", ".join(f"{source}_{name} = %s" for name in options)
        self.replica.query("SET GLOBAL read_only = 1")
        self.replica.query(f"CHANGE {command} {assignments}", list(options.values()))
        self.replica.query("START REPLICA")

    def switch_over(self) -> None:
        """Promote the replica without loss. The old primary keeps its sessions and old data."""
        self.primary.query("SET GLOBAL read_only = 1")
        wait = "master_pos_wait" if self._is_mariadb else "source_pos_wait"
        arguments = [*self._read_position(), int(PATIENCE)]
        ((events,),) = self.replica.query(f"SELECT {wait}(%s, %s, %s)", arguments)
        assert events not in (None, -1), self.replica.query("SHOW REPLICA STATUS")
        for statement in ("STOP REPLICA", "RESET REPLICA ALL", "SET GLOBAL read_only = 0"):
            self.replica.query(statement)

    def _read_position(self) -> tuple[Any, ...]:
        subject = "MASTER" if self._is_mariadb else "BINARY LOG"
        return self.primary.query(f"SHOW {subject} STATUS")[0][:2]


def prepared_branches(server: EmbeddedMySQL) -> list[tuple[int, bytes, bytes]]:
    """Return the format id, global transaction id and branch qualifier of each prepared branch."""
    with server.connect(use_unicode=False) as connection, connection.cursor() as cursor:
        cursor.execute("XA RECOVER")
        return [(format_id, data[:length], data[length:]) for format_id, length, _, data in cursor]


def reset_server(server: EmbeddedMySQL) -> None:
    """Make the server run, and end the sessions and branches that an earlier test left."""
    server.resume()
    server.start()
    with server.connect() as connection, connection.cursor() as cursor:
        until_blocking(lambda: not _end_leftovers(server, cursor))


def _end_leftovers(server: EmbeddedMySQL, cursor: pymysql.cursors.Cursor) -> list[str]:
    """Kill all sessions, or else roll back all branches. Return the statements that this took."""
    cursor.execute(_CLIENT_SESSIONS)
    kills = [f"KILL {session}" for (session,) in cursor]
    statements = kills or [
        f"XA ROLLBACK X'{gtrid.hex()}', X'{bqual.hex()}', {format_id}"
        for format_id, gtrid, bqual in prepared_branches(server)
    ]
    if statements and not kills:  # MariaDB loses a branch whose unlisted session is still closing
        time.sleep(DETACH_SECONDS)  # timing: the participant's own delay, as no query shows this
    for statement in statements:
        with suppress(pymysql.Error):  # it has ended meanwhile, or is still ending
            cursor.execute(statement)
    return statements
