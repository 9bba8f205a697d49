"""A pytest plugin that installs the programs that the selected tests need, before the first test.

A download therefore counts against no timeout. A test needs a program if the program's pattern
matches a line `module <path>`, `parameter <path> <id>` or `fixture <name>` for the test, or the
source of its module and of the test code that this imports.
A program that no pattern predicts is installed on first use. A failure is reported here, and again
by each test that needs the program.

`python -m tests.support.programs` installs all of them, for example before going offline.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

import pytest

from syncpoint.coordinator.embedded.etcd import OLD, EmbeddedEtcd
from syncpoint.coordinator.embedded.mysql import MYSQL, EmbeddedMySQL
from syncpoint.coordinator.errors import one_line
from syncpoint.participants.kafka.embedded.java import find_java
from syncpoint.participants.postgres.embedded import find_binaries
from tests.support import chromium
from tests.support.servers import mysql, pgbouncer, postgres
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcdctl import find_etcdctl
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.promtool import find_promtool
from tests.support.servers.reverse_proxies import Caddy, Nginx
from tests.support.servers.zookeeper import find_jars
from tests.support.tools import ROOT

_IMPORT = re.compile(r"^\s*from (tests[\w.]*) import (\([^)]*|.*)", re.MULTILINE)
_DEFINITIONS = re.compile(r"tests\.support\.(servers|programs)")
_WITHOUT_SERVERS = ("tests/unit/", "tests/models/")


class Program(NamedTuple):
    pattern: str
    install: Callable[[], object]


def _install_releases() -> None:
    from tests.released.dependencies import install_dependencies
    from tests.released.versions import COMMITS

    for release in COMMITS:
        install_dependencies(release)


def _postgresql(major: int) -> Program:
    pattern = rf"(server_for_version\(|major=){major}\b|^parameter .*/postgres/.* {major}$"
    return Program(pattern, partial(find_binaries, major))


def _kafka(version: str) -> Program:
    pattern = rf"^parameter .*kafka.* {re.escape(version)}$"
    return Program(pattern, VersionedBrokers(version=version).prepare)


def _server(name: str, cluster: str) -> str:
    """Return the pattern of a server that a fixture, a parameter or a constructor selects."""
    return rf"^fixture \w*({name})|^parameter .* ({name})$|\b{cluster}\("


PROGRAMS: Mapping[str, Program] = {
    "PostgreSQL": Program(
        _server("postgres|postgresql|paxos", r"(EmbeddedServer|\w+_servers)")
        + r"|^module .*test_(dev\b|demo|bench|cost|tutorial|manual)",
        lambda: find_binaries(postgres.new_server().major),
    ),
    "PostgreSQL 13": _postgresql(13),
    "PostgreSQL 15": _postgresql(15),
    "MariaDB or MySQL": Program(
        r"^fixture mysql_server|^module .*(mysql|test_manual)|^parameter .* (mysql|mariadb)$",
        mysql.new_server().prepare,
    ),
    "MySQL": Program(r"EmbeddedMySQL\(MYSQL", EmbeddedMySQL(MYSQL).prepare),
    "Kafka": Program(
        r"^fixture \w+_brokers|^parameter .* kafka$|^module .*(/kafka/|_kafka\.py|test_demo)"
        r"|^module tests/(faults/.*(torture|shop)|released/test_manual|.*test_(tutorial|dev\b))",
        VersionedBrokers().prepare,
    ),
    "Kafka 3.9": _kafka("3.9"),
    "Kafka 3.6": _kafka("3.6"),
    "etcd": Program(
        r"^fixture etcd|^parameter .* etcd$|^module .*(etcd|demo_cluster)", EmbeddedEtcd().prepare
    ),
    "etcd 3.4": Program(r"^module .*/etcd/", EmbeddedEtcd(version=OLD).prepare),
    "etcdctl": Program(r"find_etcdctl\(", find_etcdctl),
    "Consul": Program(_server("consul", "EmbeddedConsul"), EmbeddedConsul().prepare),
    "ZooKeeper": Program(
        _server("zookeeper", "EmbeddedZooKeeper"), lambda: (find_jars(), find_java())
    ),
    "pgbouncer": Program(r"Pgbouncer\(", pgbouncer.find_program),
    "promtool": Program(r"servers\.promtool", find_promtool),
    "nginx": Program(r"\bNginx\b", Nginx("").prepare),
    "Caddy": Program(r"\bCaddy\b", Caddy("").prepare),
    "Chromium": Program(r"^fixture browser|=chromium\(", chromium.find_chromium),
    "the dependencies of earlier releases": Program(r"^module tests/released/", _install_releases),
}
MAIN_PROGRAMS = ("PostgreSQL", "Kafka", "etcd")
"""The programs of `make test`. The patterns would predict more, since it runs parts of modules."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--install-programs",
        action="store_true",
        help="install the tests' programs even with --collect-only, and as root Chromium too",
    )


def pytest_collection_finish(session: pytest.Session) -> None:
    is_requested = session.config.getoption("install_programs")
    if session.config.option.collectonly and not is_requested:
        return
    is_main = session.config.getoption("suite") == "main"
    names = MAIN_PROGRAMS if is_main else needed_programs(session.items)
    installers = {name: PROGRAMS[name].install for name in names}
    if "Chromium" in names and is_requested:
        installers["Chromium"] = chromium.install_chromium
    failures = install(installers)
    if os.environ.get("PYTEST_XDIST_WORKER", "gw0") == "gw0":
        sys.stderr.writelines(failures)


def needed_programs(items: Iterable[pytest.Item]) -> list[str]:
    """Return the names of the programs that the tests are expected to run."""
    lines: set[str] = set()
    modules: set[Path] = set()
    for item in items:
        if not item.nodeid.startswith(_WITHOUT_SERVERS):
            module, _, name = item.nodeid.partition("::")
            parameters = re.split(r"[][-]", name)[1:]
            lines.add(f"module {module}")
            lines.update(f"parameter {module} {each}" for each in parameters)
            lines.update(f"fixture {each}" for each in getattr(item, "fixturenames", ()))
            modules.add(item.path)
    text = "\n".join([*lines, *map(_read, _with_imports(modules))])
    return [name for name, each in PROGRAMS.items() if re.search(each.pattern, text, re.MULTILINE)]


def _with_imports(modules: Collection[Path]) -> list[Path]:
    """Add the test code that the modules import, except for the definitions of the servers."""
    found = list(modules)
    for module in found:  # the list grows during the loop
        for parent, names in _IMPORT.findall(_read(module)):
            for name in (parent, *(f"{parent}.{each}" for each in re.findall(r"\w+", names))):
                path = ROOT / f"{name.replace('.', '/')}.py"
                if not _DEFINITIONS.match(name) and path.is_file() and path not in found:
                    found.append(path)
    return found


@cache
def _read(module: Path) -> str:
    return module.read_text("utf-8")


def install(installers: Mapping[str, Callable[[], object]]) -> list[str]:
    """Run the installers concurrently, and return a line for each failure."""
    with ThreadPoolExecutor(len(PROGRAMS)) as threads:
        futures = {name: threads.submit(installer) for name, installer in installers.items()}
    errors = {name: future.exception() for name, future in futures.items()}
    return [f"{name} is not available: {one_line(e)}\n" for name, e in errors.items() if e]


if __name__ == "__main__":
    sys.stderr.writelines(install({name: each.install for name, each in PROGRAMS.items()}))
