"""The demo's two databases on the shared test servers, for tests of CLI commands.

Each test module gets separate databases, which are dropped afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from syncpoint._demo.environment import DemoDatabase, DemoEnvironment
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.log import open_log
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.postgres import cache_connections, gids, query

ACCOUNT, AMOUNT = 3, 100


class DatabaseEnvironment(DemoEnvironment):
    """A demo environment without a topic."""

    def prepared(self) -> list[str]:
        return [gid for database in self.databases for gid in gids(database.url)]


@pytest.fixture(scope="module")
def stage(
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer], request: pytest.FixtureRequest
) -> Iterator[DatabaseEnvironment]:
    first, second = (server.start() for server in postgres_servers)
    prefix = request.module.__name__.rpartition(".")[2].removeprefix("test_")
    stage = DatabaseEnvironment(
        DemoDatabase("accounts", first, first.create_database(f"{prefix}_accounts")),
        DemoDatabase("ledger", second, second.create_database(f"{prefix}_ledger")),
        topic=None,
        topic_error="these commands are tried with the databases alone",
    )
    for database in stage.databases:
        database.create()
        cache_connections(database.url)
    yield stage
    for database in stage.databases:
        query(database.server.url(), f"DROP DATABASE {prefix}_{database.name} WITH (FORCE)")


@pytest.fixture
def config(stage: DatabaseEnvironment, tmp_path: Path) -> Path:
    """The configuration file of a service with a new log."""
    assert stage.prepared() == []
    return stage.write_config(tmp_path)


@pytest.fixture
def made_log(config: Path) -> None:
    """Create the log, which most commands require."""
    create_log(config)


def create_log(config: Path) -> None:
    """Create the log by opening it once, without participants."""

    async def open_once() -> None:
        log, _ = open_log(Coordinator.from_config(config).log_url)
        await log.open()
        await log.close()

    asyncio.run(open_once())


def service(config: Path, point: str) -> tuple[str, ...]:
    """The module and arguments of a service that stops at a point of its first transfer."""
    return (
        "syncpoint._demo.apps.transfer",
        str(config),
        point,
        str(ACCOUNT),
        str(AMOUNT),
    )
