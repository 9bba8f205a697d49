"""Two real PostgreSQL servers, started on first use and shared by the test session.

A server that cannot start fails the test that requested it. The fixture `database` is reset before
each test. `query` reuses its connections, because connecting takes longer than most queries.
"""

from __future__ import annotations

import atexit
import os
import secrets
import select
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from weakref import WeakSet

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from syncpoint._demo.environment import run_servers
from syncpoint.coordinator.participant import Participant
from syncpoint.participants.conformance import binding
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.servers.postgres_versions import server_for_version
from tests.support.waiting import until_blocking

RECOVERY_TIMEOUT = 120.0
DATABASE = "trial"
DEFERRED_VIOLATION = "INSERT INTO entry (note) VALUES ('twice'), ('twice')"
SCHEMA = """
CREATE TABLE account (id text PRIMARY KEY, balance int NOT NULL CHECK (balance >= 0));
INSERT INTO account VALUES ('alice', 100), ('bob', 100);
CREATE TABLE entry (id serial PRIMARY KEY, note text UNIQUE DEFERRABLE INITIALLY DEFERRED);
"""

_TABLES = """
SELECT string_agg(format('%I', tablename), ', ') FROM pg_tables WHERE schemaname = 'public'
"""

# A URL does not identify a server: private servers share a password, and ports are reused.
_servers_with_database: WeakSet[EmbeddedServer] = WeakSet()


def new_server() -> EmbeddedServer:
    """A server of the newest version, or of the one that SYNCPOINT_TEST_POSTGRESQL names."""
    major = os.environ.get("SYNCPOINT_TEST_POSTGRESQL")
    return server_for_version(int(major)) if major else EmbeddedServer()


@pytest.fixture(scope="session")
def postgres_servers() -> Iterator[tuple[EmbeddedServer, EmbeddedServer]]:
    """Two running servers; a test that stops one starts it again."""
    with run_servers(new_server(), new_server()) as (first, second):
        yield first, second


@pytest.fixture
def postgres_server(
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
) -> EmbeddedServer:
    """The first server, running."""
    return postgres_servers[0].start()


@pytest.fixture
def database(postgres_server: EmbeddedServer) -> str:
    """The URL of the database `trial` on the first server, with fresh tables from `SCHEMA`."""
    return clean_database(postgres_server)


@pytest.fixture
def second_database(postgres_servers: tuple[EmbeddedServer, EmbeddedServer]) -> str:
    """Like `database`, on the second server."""
    return clean_database(postgres_servers[1].start())


@pytest.fixture
async def accounts(database: str) -> AsyncIterator[PostgreSQL]:
    """A participant on `database`, opened for a log of its own."""
    participant = PostgreSQL("accounts", database, pool_size=3)
    await participant.open(binding())
    yield participant
    await participant.close()


def new_log(server: EmbeddedServer) -> str:
    """Return the URL of a new decision log in a separate schema."""
    return f"{server.url()}?schema=log_{secrets.token_hex(6)}"


def clean_database(server: EmbeddedServer) -> str:
    """End the sessions and branches that an earlier test left, and recreate the tables."""
    url = server.url(DATABASE)
    if server not in _servers_with_database:
        if not query(server.url(), f"SELECT 1 FROM pg_database WHERE datname = '{DATABASE}'"):
            server.create_database(DATABASE)
        _servers_with_database.add(server)
    cache_connections(url)
    query(url, "RESET ROLE; RESET ALL")  # the next statement spares this connection
    query(
        url,
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity "
        "WHERE datname = current_database() AND pid <> pg_backend_pid()",
    )
    for gid in gids(url):
        query(url, f"ROLLBACK PREPARED '{gid}'")
    ((tables,),) = query(url, _TABLES)
    query(url, f"DROP TABLE {tables} CASCADE; {SCHEMA}" if tables else SCHEMA)
    return url


def new_database(server: EmbeddedServer) -> str:
    """Create another database with the tables, and return its URL."""
    url = server.create_database(f"t{secrets.token_hex(6)}")
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(SCHEMA)
    return url


def query(url: str, statement: str) -> list[tuple[object, ...]]:
    """Run a statement on a separate connection and return its rows, if any."""
    with _connected(url) as connection:
        cursor = connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []


@contextmanager
def temporary_role(url: str, options: str = "") -> Iterator[str]:
    """Yield the database's URL for a new role, whose name no other test on the server uses."""
    name = f"role_{secrets.token_hex(6)}"
    query(url, f"CREATE ROLE {name} LOGIN PASSWORD 'secret' {options}")
    try:
        yield make_conninfo(url, user=name, password="secret")
    finally:
        query(url, f"DROP OWNED BY {name}; DROP ROLE {name}")


def wait_for_row(server: EmbeddedServer, statement: str) -> tuple[object, ...]:
    """Return a query's first row once it has one, also across a restart; raises `TimeoutError`."""

    def fetch() -> list[tuple[object, ...]]:
        try:
            return query(server.url(), statement)
        except psycopg.OperationalError:
            return []

    try:
        return until_blocking(fetch, timeout=RECOVERY_TIMEOUT)[0]
    except AssertionError as error:
        message = f"{server} returned no row for {statement}: {server.log_tail()}"
        raise TimeoutError(message) from error


def reload_configuration(url: str) -> None:
    """Reload the server's settings, and return once every session has been signalled.

    The postmaster signals one session after another, and accepts no connection in between.
    """
    ((requested_at, _),) = query(url, "SELECT now(), pg_reload_conf()")

    def is_loaded() -> bool:
        with psycopg.connect(url) as new:
            found = new.execute("SELECT pg_conf_load_time() >= %s", (requested_at,))
            return found.fetchone() == (True,)

    until_blocking(is_loaded)


def set_synchronous_standby(url: str, name: str) -> None:
    """Make commits wait for the named standby, or for none if the name is empty."""
    query(url, f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
    reload_configuration(url)
    query(url, "CHECKPOINT")  # commits follow the setting only once the checkpointer has read it


def cache_connections(url: str) -> None:
    """Make `query` reuse its connections to this database."""
    _cached_connections.setdefault(url, [])


_cached_connections: dict[str, list[psycopg.Connection]] = {}
_process = os.getpid()


@atexit.register
def _close_cached_connections() -> None:
    for cached in _cached_connections.values():
        while cached and os.getpid() == _process:
            cached.pop().close()


@contextmanager
def _connected(url: str) -> Iterator[psycopg.Connection]:
    cached = _cached_connections.get(url) if os.getpid() == _process else None
    connection = None
    while cached and connection is None:
        connection = cached.pop()
        poller = select.poll()
        poller.register(connection, select.POLLIN)
        if poller.poll(0):  # the server has closed it
            connection.close()
            connection = None
    connection = connection or psycopg.connect(url, autocommit=True)
    try:
        yield connection
    finally:
        if cached is None or connection.broken:
            connection.close()
        else:
            cached.append(connection)


def gids(url: str) -> list[str]:
    """Return the ids of all prepared transactions in the database."""
    rows = query(url, "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
    return [str(row[0]) for row in rows]


def sessions(url: str) -> int:
    """Return the number of participant sessions in the database."""
    rows = query(
        url,
        "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() "
        "AND application_name = 'syncpoint'",
    )
    return int(str(rows[0][0]))


class PostgresHarness:
    """A database adapted to the participant conformance suite."""

    def __init__(self, url: str) -> None:
        self.url = url

    def participant(self) -> PostgreSQL:
        return PostgreSQL("accounts", self.url, pool_size=4)

    def other_participant(self) -> PostgreSQL:
        return PostgreSQL("accounts", make_conninfo(self.url, dbname="postgres"))

    async def snapshot(self) -> object:
        return query(self.url, "SELECT oid FROM pg_class WHERE relpersistence <> 't' ORDER BY oid")

    async def disconnect(self, participant: Participant) -> None:
        query(
            self.url,
            "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid() "
            "AND backend_type = 'client backend'",
        )

    async def write(self, participant: Participant) -> None:
        assert isinstance(participant, PostgreSQL)
        connection = await participant.connection()
        await connection.execute("INSERT INTO entry (note) VALUES (NULL)")

    async def read(self, participant: Participant) -> None:
        assert isinstance(participant, PostgreSQL)
        connection = await participant.connection()
        await connection.execute("SELECT count(*) FROM entry")

    async def count(self) -> int:
        return int(str(query(self.url, "SELECT count(*) FROM entry")[0][0]))

    async def fail(self, participant: Participant) -> None:
        assert isinstance(participant, PostgreSQL)
        connection = await participant.connection()
        await connection.execute(DEFERRED_VIOLATION)

    async def connections_in_use(self, participant: Participant) -> int:
        assert isinstance(participant, PostgreSQL)
        if participant._manager is None:
            return self.count_sessions("%")
        pool = participant._manager.pool
        return max(pool.size - pool._free_slots, self.count_sessions("idle in transaction%"))

    def count_sessions(self, state: str) -> int:
        """Count the participants' sessions in the server whose state matches a LIKE pattern."""
        sessions = (
            "SELECT pid FROM pg_stat_activity WHERE datname = current_database() "
            f"AND application_name = 'syncpoint' AND state LIKE '{state}'"
        )
        return len(query(self.url, sessions))
