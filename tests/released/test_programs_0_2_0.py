"""Programs written for 0.2.0 run unchanged on the present code; each asserts its own results.

With SYNCPOINT_TEST_ON_RELEASE=1 they run on the recorded 0.2.0 instead, to validate a new program.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.released.versions import RELEASE_0_2_0, run
from tests.support.marks import long_except
from tests.support.servers import paxos, postgres
from tests.support.servers.etcd import new_prefix

LOG_URLS = {
    "sqlite": lambda fixture: "sqlite:///shop.db",
    "memory": lambda fixture: "memory:",
    "postgresql": lambda fixture: postgres.new_log(fixture("postgres_server")),
    "paxos": lambda fixture: paxos.new_log(fixture("paxos")),
    "etcd": lambda fixture: fixture("etcd").url(new_prefix()),
    "zookeeper": lambda fixture: fixture("zookeeper").url(new_prefix()),
    "consul": lambda fixture: fixture("consul").url(new_prefix()),
}


@pytest.fixture
def run_program(request: pytest.FixtureRequest, tmp_path: Path):
    on_release = os.environ.get("SYNCPOINT_TEST_ON_RELEASE")
    version = request.getfixturevalue("v0_2_0" if on_release else "present")

    def run_to_end(name: str, **variables: str) -> None:
        program = RELEASE_0_2_0 / "programs" / f"{name}.py"
        assert (
            run(version, program, cwd=tmp_path, variables=variables, programs=RELEASE_0_2_0)
            == "done\n"
        )

    return run_to_end


@pytest.mark.parametrize("scheme", long_except(LOG_URLS, "postgresql"))
def test_log_url(scheme: str, run_program, request: pytest.FixtureRequest) -> None:
    run_program("any_log", SYNCPOINT_LOG=LOG_URLS[scheme](request.getfixturevalue))


def test_locks(run_program, postgres_server) -> None:
    run_program("fenced_locks", DATABASE_URL=postgres.new_database(postgres_server))


def test_saga_events(run_program) -> None:
    run_program("saga_events")


def test_long_running_actions(run_program, postgres_server) -> None:
    run_program("lra_services", DATABASE_URL=postgres.new_database(postgres_server))
