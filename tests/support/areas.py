"""A pytest plugin with the option `--area`, which collects only the tests of one area."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.tools import ROOT

TESTS = ROOT / "tests"

RELATED_DIRECTORIES = {
    "commands": ("unit/operations/admin/", "unit/operations/cli/"),
    "core": (
        "integration/postgres/locks/",
        "integration/postgres/testing/",
        "integration/postgres/transaction/",
        "integration/tasks/",
        "unit/coordinator/",
        "unit/protocol/",
    ),
    "etcd": ("unit/coordinator/stores/",),
    "postgres": ("unit/coordinator/urls/",),
    "sagas": ("unit/protocol/", "unit/saga/"),
    "services": ("unit/participants/http/",),
    "sqlite": ("unit/coordinator/log/",),
    "stores": (
        "integration/etcd/",
        "integration/overlaps/",
        "integration/postgres/log/",
        "integration/postgres/paxos/",
        "integration/sqlite/",
        "unit/coordinator/log/",
    ),
}
"""An area has the tests in every directory of its name, and in these directories."""


def area_names() -> list[str]:
    """Return the valid areas, which include each directory of tests and of integration tests."""
    packages = [*TESTS.glob("*/__init__.py"), *TESTS.glob("integration/**/__init__.py")]
    return sorted({*RELATED_DIRECTORIES, *(each.parent.name for each in packages)} - {"support"})


def is_in_area(path: str, area: str) -> bool:
    """Return whether a test module, given by its path below `tests/`, belongs to an area."""
    return area in path.split("/") or path.startswith(RELATED_DIRECTORIES.get(area, ()))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--area", choices=area_names(), help="run only the tests of this area")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    area = config.getoption("area")
    if area and collection_path.suffix == ".py" and collection_path.is_relative_to(TESTS):
        return not is_in_area(collection_path.relative_to(TESTS).as_posix(), area) or None
    return None
