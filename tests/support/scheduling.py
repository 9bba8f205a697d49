"""A pytest plugin that distributes the tests over the workers of `-n auto --dist loadgroup`.

Each worker starts its own servers, because tests pause and kill them. A module's tests run in one
worker. So do all modules that share the Kafka broker, which is the most expensive server to start
and to leave idle, and the checks that share the repository's syntax trees. Slow directories go
first, so that the workers finish together.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from typing import Any

import pytest

DIRECTORIES = ("models", "faults", "released", "repository", "integration", "unit")
"""In the order of execution, from the slowest modules to the fastest."""

WORKERS_PER_CORE = 2
"""A worker spends about half of its time waiting for servers and their timers."""
REMAINDER_WORKERS_PER_CORE = 1.5
"""Its tests start many servers and processes. More workers would only starve those."""
MAX_WORKERS = 8

SOURCE_CHECKS = "tests/repository/test_"
KAFKA = "kafka_brokers"
_kafka_fixtures: list[tuple[pytest.FixtureDef[Any], Any]] = []


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return the number of workers. `-n logical` is for tests that never wait."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    if config.option.numprocesses == "logical":
        per_core = 1
    elif config.getoption("suite") == "remainder":
        per_core = REMAINDER_WORKERS_PER_CORE
    else:
        per_core = WORKERS_PER_CORE
    return min(int((cores or 1) * per_core), MAX_WORKERS)


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not getattr(config.option, "loadgroup", False):
        return
    with_kafka = {_module(item) for item in items if KAFKA in getattr(item, "fixturenames", ())}
    is_kafka_run = config.getoption("area") == "kafka" or os.environ.get("SYNCPOINT_TEST_KAFKA")
    if is_kafka_run or with_kafka == set(map(_module, items)):
        with_kafka = set()  # the other workers would have nothing to do
    for item in items:
        module = _module(item)
        group = SOURCE_CHECKS if module.startswith(SOURCE_CHECKS) else module
        item.add_marker(pytest.mark.xdist_group(KAFKA if module in with_kafka else group))
    items.sort(key=lambda item: (_module(item) not in with_kafka, _rank(_module(item))))


def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: Any) -> None:
    if fixturedef.argname == KAFKA:
        _kafka_fixtures.append((fixturedef, request))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None]:
    """Stop the shared broker after its last module. A later request would start a new one."""
    result = yield
    is_last = nextitem is not None and _module(nextitem) != _module(item)
    if is_last and _in_kafka_group(item) and not _in_kafka_group(nextitem):
        while _kafka_fixtures:
            fixture, request = _kafka_fixtures.pop()
            fixture.finish(request)
    return result


def _in_kafka_group(item: pytest.Item) -> bool:
    return any(KAFKA in mark.args for mark in item.iter_markers("xdist_group"))


def _module(item: pytest.Item) -> str:
    return item.nodeid.partition("::")[0]


def _rank(module: str) -> int:
    matching = (rank for rank, name in enumerate(DIRECTORIES) if f"tests/{name}/" in module)
    return next(matching, len(DIRECTORIES))
