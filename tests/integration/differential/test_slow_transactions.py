"""A slow transaction on one database commits whatever a plain one does."""

from __future__ import annotations

import subprocess
import sys
from functools import partial

import pytest

from tests.integration.differential.comparison import Scenario, Setup
from tests.integration.differential.engine_run import (
    ENLIST_DRIVER,
    SETUPS,
    STRICT,
    EngineRun,
    run_both,
)
from tests.integration.differential.slow_scenarios import SCENARIOS, TAKE, run_statements
from tests.support.coordinator.slow_transactions import slow_transactions
from tests.support.marks import long_except
from tests.support.tools import ROOT

ONE_DATABASE = [
    setup._replace(layout="one") for setup in SETUPS if setup.layout == "one" or setup.way == STRICT
]
SAMPLE = [
    Setup(*name.split("-"), "one")
    for name in (
        "psycopg-url_connection",
        "psycopg_async-strict",
        "asyncpg-enlist_driver",
        "psycopg2-strict",
        "pymysql-strict",
        "aiomysql-url_connection",
    )
]


class SeparateLogRun(EngineRun):
    def participant_options(self) -> dict[str, bool]:
        if self.setup.way == ENLIST_DRIVER and self.setup.driver in ("asyncpg", "psycopg2"):
            return {"prepare_slow_transactions": False}  # Syncpoint cannot see their statements
        return {}


class ColocatedRun(EngineRun):
    def log_url(self) -> str:
        return self.main.url


@pytest.mark.parametrize(
    "setup", long_except(ONE_DATABASE, *SAMPLE), ids=lambda setup: f"{setup.kind}-{setup}"
)
def test_slow_transaction_behaves_as_plain_one(databases, setup: Setup) -> None:
    scenarios = [each for each in SCENARIOS if each.applies_to(setup)]
    both = databases(setup.kind)
    with slow_transactions():
        found = run_both(scenarios, setup, both, SeparateLogRun)
        if setup.kind == "postgresql":
            found += run_both(scenarios, setup, both, ColocatedRun)
    assert not found, "\n".join(found)


@pytest.mark.parametrize("kind", ["postgresql", "mysql"])
def test_slow_django_transaction_behaves_as_plain_one(databases, kind: str) -> None:
    urls = [database.url for database in databases(kind)]
    command = [sys.executable, "-m", "tests.integration.differential.slow_scenarios", *urls]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout == f"compared {sum(kind in each.only for each in SCENARIOS)} runs\n"


def test_mysql_temporary_table_does_not_depend_on_duration(databases) -> None:
    """MySQL rejects the table in any XA transaction, and MariaDB in none."""
    statements = ["CREATE TEMPORARY TABLE draft (n int)", "INSERT INTO draft VALUES (1)", TAKE]
    scenario = Scenario("temporary_table", partial(run_statements, statements), ())
    setup = Setup("pymysql", "url_connection", "one")
    run = EngineRun({}, setup, *databases("mysql"), is_plain=False)
    with run.opened():
        fast = run.observe(scenario)
    with run.opened(), slow_transactions():
        assert run.observe(scenario) == fast
    assert fast.stored == "bolt=9" or "4091" in repr(fast.outcomes)
