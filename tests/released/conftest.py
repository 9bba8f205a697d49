"""Fixtures that install each Syncpoint version once."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.released.dependencies import build_once
from tests.released.scenario_0_2_0 import Depot
from tests.released.versions import (
    HERE,
    RELEASE_0_1_0,
    RELEASE_0_2_0,
    RELEASE_0_3_0,
    RELEASE_0_4_0,
    RELEASE_0_5_0,
    RELEASE_0_6_0,
    RELEASE_0_7_0,
    RELEASE_0_8_0,
    RELEASE_0_9_0,
    build_present,
    install_release,
    run,
)
from tests.support.servers import paxos, postgres
from tests.support.servers.etcd import new_prefix

PRINT_SCHEMA = """
from syncpoint.participants.postgres import barrier_table, fence_table
bookings = "CREATE TABLE booking (name text, amount int)"
print(bookings, barrier_table.CREATE, fence_table.CREATE, sep=";")
"""


@pytest.fixture(scope="session")
def v0_1_0() -> Path:
    """Version 0.1.0."""
    return install_release(RELEASE_0_1_0)


@pytest.fixture(scope="session")
def v0_2_0() -> Path:
    """Version 0.2.0."""
    return install_release(RELEASE_0_2_0)


@pytest.fixture(scope="session")
def v0_3_0() -> Path:
    """Version 0.3.0."""
    return install_release(RELEASE_0_3_0)


@pytest.fixture(scope="session")
def v0_4_0() -> Path:
    """Version 0.4.0."""
    return install_release(RELEASE_0_4_0)


@pytest.fixture(scope="session")
def v0_5_0() -> Path:
    """Version 0.5.0."""
    return install_release(RELEASE_0_5_0)


@pytest.fixture(scope="session")
def v0_6_0() -> Path:
    """Version 0.6.0."""
    return install_release(RELEASE_0_6_0)


@pytest.fixture(scope="session")
def v0_7_0() -> Path:
    """Version 0.7.0."""
    return install_release(RELEASE_0_7_0)


@pytest.fixture(scope="session")
def v0_8_0() -> Path:
    """Version 0.8.0."""
    return install_release(RELEASE_0_8_0)


@pytest.fixture(scope="session")
def v0_9_0() -> Path:
    """Version 0.9.0."""
    return install_release(RELEASE_0_9_0)


@pytest.fixture(scope="session")
def present(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The current source. The workers of a parallel run share it."""
    base = tmp_path_factory.getbasetemp()
    target = (base.parent if hasattr(request.config, "workerinput") else base) / "present"
    return build_once(target, lambda scratch: build_present(scratch / "wheel"))


@pytest.fixture
def install_version(request: pytest.FixtureRequest) -> Callable[[str], Path]:
    """A function that installs a release such as "0.3.0", or "present" for the current source."""

    def install(name: str) -> Path:
        if name == "present":
            return request.getfixturevalue("present")
        return install_release(HERE / name)

    return install


@pytest.fixture
def release(request: pytest.FixtureRequest, install_version: Callable[[str], Path]) -> Path:
    """An installed release. Parametrize it indirectly with its number, such as "0.1.0"."""
    return install_version(request.param)


@pytest.fixture
def versions(request: pytest.FixtureRequest, install_version: Callable[[str], Path]) -> list[Path]:
    """Two installed versions. Parametrize it indirectly with names such as "0.9.0 present"."""
    return [install_version(name) for name in request.param.split()]


@pytest.fixture
def tested_version(request: pytest.FixtureRequest) -> Callable[[Path], Path]:
    """A function that returns the version that must finish a release's recorded data.

    That is the current source, or with SYNCPOINT_TEST_ON_RELEASE=1 the release itself.
    """
    if os.environ.get("SYNCPOINT_TEST_ON_RELEASE"):
        return install_release
    return lambda recorded: request.getfixturevalue("present")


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
def depot_schema(v0_2_0: Path, tmp_path_factory: pytest.TempPathFactory) -> str:
    """SQL for the depot's tables, including the barrier and fence tables of release 0.2.0."""
    return run(v0_2_0, "-c", PRINT_SCHEMA, cwd=tmp_path_factory.mktemp("schema"))


@pytest.fixture
def depot(log_url: str, depot_schema: str, postgres_server: Any, tmp_path: Path) -> Depot:
    """An empty depot on the log `log_url`."""
    databases = [postgres.new_database(postgres_server) for _ in range(2)]
    for url in databases:
        postgres.query(url, depot_schema)
    return Depot(tmp_path, log_url, *databases)
