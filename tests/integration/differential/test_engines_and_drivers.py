"""SQLAlchemy and the drivers behave in a global transaction as they do in a plain one."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.integration.differential import sql_scenarios, sqlalchemy_scenarios
from tests.integration.differential.comparison import Setup, distribute
from tests.integration.differential.engine_run import SETUPS, run_both
from tests.support.marks import long_except

SCENARIOS = [*sql_scenarios.SCENARIOS, *sqlalchemy_scenarios.SCENARIOS]


SAMPLE_SETUPS = {
    "postgresql": """
        psycopg-strict-two psycopg_async-strict-one asyncpg-strict-log psycopg2-enlist-one
        asyncpg-enlist-two psycopg_async-session-log psycopg-url_session-one psycopg2-connection-two
        psycopg_async-url_connection-two asyncpg-enlist_driver-one psycopg2-enlist_driver-log
        psycopg-url_enlist-one""",
    "mysql": """
        pymysql-strict-one asyncmy-strict-two aiomysql-enlist-log pymysql-session-two
        aiomysql-url_connection-one pymysql-enlist_driver-two""",
}
SAMPLE = {
    setup: scenarios
    for names in SAMPLE_SETUPS.values()
    for setup, scenarios in distribute(
        SCENARIOS, [Setup(*name.split("-")) for name in names.split()]
    ).items()
}
"""Each scenario runs once on each kind of database."""
COMMON_SETUPS = [
    Setup("psycopg", "url_session", "two"),
    Setup("psycopg", "url_enlist", "two"),
    Setup("psycopg_async", "url_session", "two"),
    Setup("psycopg_async", "url_enlist", "two"),
    Setup("psycopg_async", "session", "one"),
]
"""These setups run all of their scenarios, also without the long tests."""


def label(setup: Setup) -> str:
    return f"{setup.kind}-{setup}"  # the kind selects the server to install


@pytest.mark.parametrize("setup", SAMPLE, ids=label)
def test_sample_behaves_as_in_plain_transaction(databases, setup: Setup) -> None:
    found = run_both(SAMPLE[setup], setup, databases(setup.kind))
    assert not found, "\n".join(found)


@pytest.mark.parametrize("setup", long_except(SETUPS, *COMMON_SETUPS), ids=label)
def test_matrix_behaves_as_in_plain_transaction(databases, setup: Setup) -> None:
    found = run_both(
        [each for each in SCENARIOS if each.applies_to(setup)], setup, databases(setup.kind)
    )
    assert not found, "\n".join(found)


def test_sample_has_every_scenario_driver_way_and_layout() -> None:
    assert set(Counter(each.name for each in SCENARIOS).values()) == {1}
    names = {each.name for scenarios in SAMPLE.values() for each in scenarios}
    assert names == {each.name for each in SCENARIOS}
    assert all(SAMPLE.values())
    assert {part for setup in SAMPLE for part in setup} == {p for setup in SETUPS for p in setup}
