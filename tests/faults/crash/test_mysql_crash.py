"""MySQL with PostgreSQL and alone: processes, servers and connections fail at every boundary.

`tests/faults/crash/mysql_matrix.py` defines the cases. `make crash MYSQL=...` runs them all.
"""

from __future__ import annotations

import pytest

from syncpoint.testing import POINTS
from tests.faults.crash.batch import sampled_batches
from tests.faults.crash.matrix import NOT_IN_THE_MATRIX, Fault
from tests.faults.crash.mysql_harness import MySQLBatch, mysql_batches
from tests.faults.crash.mysql_matrix import STATEMENTS, mysql_cases
from tests.faults.crash.mysql_planted_bugs import PLANTED

REPRESENTATIVE = [case for case in mysql_cases() if case.is_representative]


@pytest.mark.parametrize(
    "cases",
    sampled_batches(mysql_cases(), mysql_batches),
    ids=lambda cases: f"mysql {cases[0].mysql}, {cases[0].fault}, {len(cases)} cases",
)
async def test_mysql_faults_preserve_invariants(harnesses_with_mysql, cases):
    (await MySQLBatch(harnesses_with_mysql, cases).run()).check()


@pytest.mark.parametrize("name", PLANTED)
async def test_invariants_detect_planted_mysql_bug(harnesses_with_mysql, name):
    bug = PLANTED[name]
    result = await MySQLBatch(harnesses_with_mysql, [bug.case], planted=name).run()
    messages = [wrong for item in result.wrong.values() for wrong in item]
    assert any(wrong.startswith(f"{bug.found_by}:") for wrong in messages), messages


def test_mysql_matrix_contains_planted_bug_cases():
    assert {bug.case for bug in PLANTED.values()} <= set(mysql_cases())


def test_mysql_cases_that_always_run_kill_the_process_at_every_boundary():
    effects = {point for point in POINTS if point.partition(":")[0] not in NOT_IN_THE_MATRIX}
    statements = {
        f"{mysql} {statement}:answered"
        for (mysql, _), sent in STATEMENTS.items()
        for statement in sent
    }
    assert {
        case.point for case in REPRESENTATIVE if case.fault is Fault.KILLED
    } >= effects | statements
