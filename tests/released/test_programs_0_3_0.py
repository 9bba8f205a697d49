"""Programs written for 0.3.0 run unchanged on the present code; each asserts its own results.

With SYNCPOINT_TEST_ON_RELEASE=1 they run on the recorded 0.3.0 instead, to validate a new program.
"""

from __future__ import annotations

import os

import pytest

from tests.released.versions import THIRD, run
from tests.support.marks import long


@pytest.fixture
def run_program(request, tmp_path):
    """Run a program, with DATABASE_URL on the given server and LEDGER_URL on PostgreSQL."""
    fixture = request.getfixturevalue
    version = fixture("third" if os.environ.get("SYNCPOINT_TEST_ON_RELEASE") else "present")

    def run_to_end(name, *arguments, server=None):
        variables = {}
        if server:
            url = fixture("mysql_database").url if server == "mysql" else fixture("second_database")
            variables = {"DATABASE_URL": url, "LEDGER_URL": fixture("database")}
        command = (THIRD / "programs" / f"{name}.py", *arguments)
        assert run(version, *command, cwd=tmp_path, variables=variables, programs=THIRD) == "done\n"

    return run_to_end


@pytest.mark.parametrize(
    ("program", "server", "drivers"),
    [
        ("async_sessions", "postgresql", "psycopg asyncpg"),
        long("sync_sessions", "postgresql", "psycopg psycopg2"),
        long("async_sessions", "mysql", "asyncmy aiomysql"),
        ("sync_sessions", "mysql", "pymysql"),
    ],
)
def test_sqlalchemy_sessions(run_program, program, server, drivers):
    run_program(program, *drivers.split(), server=server)


@pytest.mark.parametrize("server", ["postgresql", long("mysql")])
def test_django_orm(run_program, server):
    run_program("django_orm", server=server)


def test_driver_connections(run_program):
    run_program("driver_connections", server="mysql")


@pytest.mark.parametrize("program", ["own_adapter", "child_sagas", "names_and_labels"])
def test_program_without_server(run_program, program):
    run_program(program)
