"""Programs written for 0.6.0 run unchanged on the present code; each asserts its own results."""

from __future__ import annotations

import pytest

from tests.released.versions import RELEASE_0_6_0
from tests.support.marks import long


@pytest.mark.parametrize(
    ("server", "driver"),
    [("postgresql", "psycopg"), long("postgresql", "psycopg2"), long("mysql", "pymysql")],
)
def test_savepoint_sessions(run_program, server, driver):
    run_program(RELEASE_0_6_0, "savepoint_sessions", driver, server=server)


def test_slow_notifications(run_program):
    run_program(RELEASE_0_6_0, "slow_notifications", server="postgresql")


def test_offline_tests(run_program):
    run_program(RELEASE_0_6_0, "offline_tests")
