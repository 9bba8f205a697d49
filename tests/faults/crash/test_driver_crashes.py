"""The crash matrix with transfers on asyncpg and psycopg2; `make crash DRIVER=...` runs it too."""

from __future__ import annotations

import secrets

import pytest

from tests.faults.crash.batch import Batch, batches
from tests.faults.crash.matrix import Case, Fault, Scenario, driver_cases
from tests.support.participants.postgres.engines import OTHER_DRIVERS

pytestmark = pytest.mark.parametrize("driver", OTHER_DRIVERS)

KILLS = [
    Case(Scenario.COMMIT, "accounts PREPARE:sent", 1, Fault.KILLED),
    Case(Scenario.COMMIT, "decide:before", 1, Fault.KILLED),
    Case(Scenario.COMMIT, "decide:after", 1, Fault.KILLED),
    Case(Scenario.ONE_PHASE, "accounts COMMIT:answered", 1, Fault.KILLED),
]


async def test_driver_kills_preserve_invariants(crash_harness, driver):
    (await Batch(crash_harness, KILLS, driver=driver).run()).check()


@pytest.mark.long
async def test_driver_commit_that_records_the_decision_survives_kills(crash_harness, driver):
    cases = [Case(Scenario.KEYED, f"carry:{when}", 1, Fault.KILLED) for when in ("before", "after")]
    log = f"{crash_harness.direct['ledger']}?schema=log_{secrets.token_hex(4)}"
    (await Batch(crash_harness, cases, log=log, driver=driver).run()).check()


@pytest.mark.long
@pytest.mark.parametrize(
    "cases",
    list(batches(driver_cases(OTHER_DRIVERS[0]))),
    ids=lambda cases: f"{cases[0].fault}, {len(cases)} cases",
)
async def test_driver_faults_preserve_invariants(crash_harness, driver, cases):
    (await Batch(crash_harness, cases, driver=driver).run()).check()
