"""Existing error handling keeps working under "strict", on every driver."""

from __future__ import annotations

import pytest

from tests.integration.differential.comparison import KINDS, Setup
from tests.integration.differential.engine_run import STRICT, run_both
from tests.integration.differential.rollback_scenarios import SCENARIOS
from tests.support.marks import long_except

SETUPS = {f"{kind}-{driver}": Setup(driver, STRICT, "one") for driver, kind in KINDS.items()}
SAMPLE = ("postgresql-psycopg", "postgresql-asyncpg", "mysql-pymysql")


@pytest.mark.parametrize("name", long_except(list(SETUPS), *SAMPLE))
def test_rollback_behaves_as_in_plain_transaction(databases, name: str) -> None:
    setup = SETUPS[name]
    scenarios = [each for each in SCENARIOS if each.applies_to(setup)]
    found = run_both(scenarios, setup, databases(setup.kind))
    assert not found, "\n".join(found)
