"""Fixtures that install each Syncpoint version once per test process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.released.depot_scenario import Depot
from tests.released.versions import SECOND, build_present, run, unpack_first, unpack_release
from tests.support.servers import paxos, postgres
from tests.support.servers.etcd import new_prefix

PRINT_SCHEMA = """
from syncpoint.participants.postgres import barrier_table, fence_table
bookings = "CREATE TABLE booking (name text, amount int)"
print(bookings, barrier_table.CREATE, fence_table.CREATE, sep=";")
"""


@pytest.fixture(scope="session")
def first(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Version 0.1.0."""
    return unpack_first(tmp_path_factory.mktemp("first"))


@pytest.fixture(scope="session")
def second(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Version 0.2.0."""
    return unpack_release(SECOND, tmp_path_factory.mktemp("second"))


@pytest.fixture(scope="session")
def present(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The current source."""
    return build_present(tmp_path_factory.mktemp("present"))


@pytest.fixture
def log_url(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """The URL of a new decision log. Parametrize it indirectly with the name of a backend."""
    match request.param:
        case "sqlite":
            return f"sqlite:///{tmp_path}/log.db"
        case "postgresql":
            return postgres.new_log(request.getfixturevalue("postgres_server"))
        case "paxos":
            return paxos.new_log(request.getfixturevalue("paxos"))
        case server:
            return request.getfixturevalue(server).url(new_prefix())


@pytest.fixture(scope="session")
def depot_schema(second: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """SQL for the depot's tables, including the barrier and fence tables of release 0.2.0."""
    return run(second, "-c", PRINT_SCHEMA, cwd=tmp_path_factory.mktemp("schema"))


@pytest.fixture
def depot(log_url: str, depot_schema: str, postgres_server: Any, tmp_path: Path) -> Depot:
    """An empty depot on the log `log_url`."""
    databases = [postgres.new_database(postgres_server) for _ in range(2)]
    for url in databases:
        postgres.query(url, depot_schema)
    return Depot(tmp_path, log_url, *databases)
