"""Programs written for 0.5.0 run unchanged on the present code; each asserts its own results."""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_5_0
from tests.support.marks import long


@pytest.mark.parametrize(
    ("server", "drivers"),
    [
        ("postgresql", "psycopg psycopg"),
        long("postgresql", "psycopg2 asyncpg"),
        long("mysql", "pymysql asyncmy"),
    ],
)
def test_strict_sessions(run_program, server, drivers):
    run_program(RELEASE_0_5_0, "strict_sessions", *drivers.split(), server=server)


@pytest.mark.parametrize("server", ["postgresql", long("mysql")])
def test_django_requests(run_program, server):
    run_program(RELEASE_0_5_0, "django_requests", server=server)
