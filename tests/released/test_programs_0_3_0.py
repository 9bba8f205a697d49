"""Programs written for 0.3.0 run unchanged on the present code; each asserts its own results.

With SYNCPOINT_TEST_ON_RELEASE=1 they run on the recorded 0.3.0 instead, to validate a new program.
"""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_3_0
from tests.support.marks import long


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
    run_program(RELEASE_0_3_0, program, *drivers.split(), server=server)


@pytest.mark.parametrize("server", ["postgresql", long("mysql")])
def test_django_orm(run_program, server):
    run_program(RELEASE_0_3_0, "django_orm", server=server)


def test_driver_connections(run_program):
    run_program(RELEASE_0_3_0, "driver_connections", server="mysql")


@pytest.mark.parametrize("program", ["own_adapter", "child_sagas", "names_and_labels"])
def test_program_without_server(run_program, program):
    run_program(RELEASE_0_3_0, program)
