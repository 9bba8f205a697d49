"""Run `syncpoint bench` in the test process, briefly and on the shared servers."""

from __future__ import annotations

import secrets

import pytest

from syncpoint._bench import runner
from syncpoint._bench.workload import BenchDatabases
from syncpoint._operations.cli import main
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import clean_database

SECONDS = 0.05
SEQUENTIAL = (
    "two-commits",
    "floor",
    "syncpoint-database-log",
    "syncpoint-file-log",
    "two-commits-sqlalchemy-psycopg",
    "syncpoint-sqlalchemy-psycopg",
    "two-commits-sqlalchemy-asyncpg",
    "syncpoint-sqlalchemy-asyncpg",
)


@pytest.fixture(scope="module")
def databases(postgres_servers: tuple[EmbeddedServer, EmbeddedServer]) -> BenchDatabases:
    servers = [server.start() for server in postgres_servers]
    for server in servers:
        clean_database(server)  # the benchmark counts the prepared branches of the whole server
    name = f"bench_{secrets.token_hex(4)}"
    return BenchDatabases(
        tuple(server.create_database(name) for server in servers),
        tuple(server.process_id or 0 for server in servers),
    )


def bench(*arguments: str) -> int:
    return main(["bench", "--rounds", "1", "--seconds", str(SECONDS), *arguments])


@pytest.fixture
def reuse_test_servers(databases: BenchDatabases, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use servers that are already running, to save startup time."""
    monkeypatch.setattr(runner, "_start_databases", lambda stack, clients: databases)
