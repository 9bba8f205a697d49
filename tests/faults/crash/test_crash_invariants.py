"""The crash checks detect planted bugs, tampered evidence and unreached failpoints.

Also checks that the matrix covers every effect boundary.
"""

from __future__ import annotations

import msgspec
import pytest

from syncpoint.coordinator.model import Status
from syncpoint.testing import POINTS
from tests.faults.crash.batch import Batch
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.invariants import CaseEvidence, batch_violations, violations
from tests.faults.crash.matrix import (
    BOUNDARIES,
    NOT_IN_THE_MATRIX,
    Case,
    Fault,
    Scenario,
    all_cases,
)
from tests.faults.crash.planted_bugs import PLANTED
from tests.faults.crash.sample_state import BOTH, committed_state


@pytest.mark.parametrize("name", PLANTED)
async def test_invariants_detect_planted_bug(crash_harness: CrashHarness, name: str) -> None:
    bug = PLANTED[name]
    result = await Batch(crash_harness, [bug.case], planted=name).run()
    messages = [wrong for item in result.wrong.values() for wrong in item]
    assert any(wrong.startswith(f"{bug.found_by}:") for wrong in messages), messages


def test_matrix_contains_planted_bug_cases() -> None:
    assert {bug.case for bug in PLANTED.values()} <= set(all_cases())


@pytest.mark.parametrize("fault", [Fault.KILLED, Fault.CUT])
async def test_unreached_failpoint_fails_case(crash_harness: CrashHarness, fault: Fault) -> None:
    point = "rollback:before" if fault is Fault.KILLED else "accounts ROLLBACK PREPARED"
    case = Case(Scenario.COMMIT, point, 1, fault)
    result = await Batch(crash_harness, [case]).run()
    assert result.cases[case.name][0].startswith("vacuous")


def test_matrix_covers_every_effect_boundary() -> None:
    expected = {point for point in POINTS if point.partition(":")[0] not in NOT_IN_THE_MATRIX}
    assert {point for boundaries in BOUNDARIES.values() for point, _ in boundaries} == expected
    for fault in set(Fault) - {Fault.BROKER_KILLED}:
        met = {case.point.partition(":")[0] for case in all_cases() if case.fault is fault}
        assert met, fault


VALID_EVIDENCE = CaseEvidence(
    case=Case(Scenario.COMMIT, "commit:before", 1, Fault.FIRST_KILLED),
    transaction="one",
    hit=True,
    output=(),
    reported_outcome="committed",
    reported_transaction="",
    late=False,
    left=False,
    repeat=None,
    before=committed_state(),
    after=committed_state(),
    later=committed_state(balance={"accounts": 40, "ledger": 160}),
)
HALF = {"accounts": ["one"], "ledger": []}
TWICE = {"accounts": ["one", "one"], "ledger": ["one", "one"]}
KEYED = msgspec.structs.replace(VALID_EVIDENCE.case, way=Scenario.KEYED)


def tampered(**changes: object) -> CaseEvidence:
    return msgspec.structs.replace(VALID_EVIDENCE, **changes)


@pytest.mark.parametrize(
    ("facts", "named"),
    [
        (tampered(hit=False), "vacuous"),
        (
            tampered(after=committed_state(markers=HALF, balance={"accounts": 70, "ledger": 100})),
            "I1",
        ),
        (
            tampered(after=committed_state(markers=TWICE, balance={"accounts": 40, "ledger": 160})),
            "I1",
        ),
        (tampered(after=committed_state(balance={"accounts": 70, "ledger": 131})), "I1"),
        (tampered(after=committed_state(verdict="abort")), "I1"),
        (tampered(before=committed_state(markers=HALF)), "I2"),
        (tampered(before=committed_state(named=frozenset({"ledger"}))), "I2"),
        (tampered(before=committed_state(verdict="abort", status=Status.ABORTED)), "I3"),
        (tampered(reported_outcome="aborted"), "I4"),
        (tampered(reported_outcome=""), "I4"),
        (tampered(case=KEYED, reported_outcome="unknown", reported_transaction="two"), "I4"),
        (tampered(after=committed_state(status=Status.ABORTED)), "I4"),
        (tampered(case=KEYED, repeat=("committed", "two")), "I4"),
        (tampered(case=KEYED, repeat=("before", "two")), "I4"),
        (tampered(before=committed_state(verdict="", status=Status.UNDECIDED)), "I5"),
        (tampered(late=True), "I6"),
        (tampered(left=True), "I6"),
        (tampered(after=committed_state(prepared={"accounts": ["a"], "ledger": []})), "I6"),
        (tampered(after=committed_state(locked=BOTH)), "I6"),
        (tampered(later=committed_state()), "I6"),
        (tampered(after=committed_state(status=Status.UNDECIDED)), "I11"),
    ],
)
def test_invariants_detect_tampered_evidence(facts: CaseEvidence, named: str) -> None:
    assert violations(VALID_EVIDENCE) == []
    assert named in {wrong.partition(":")[0] for wrong in violations(facts)}


def test_batch_invariants_detect_tampered_evidence() -> None:
    nothing: dict[str, list[str]] = {"accounts": [], "ledger": []}
    assert batch_violations(0, nothing, [True, True]) == []
    for wrong, named in (
        (batch_violations(3, nothing, [True, True]), "I6"),
        (batch_violations(0, nothing | {"ledger": ["x"]}, [True, True]), "I7"),
        (batch_violations(0, nothing, [True, False]), "I8"),
    ):
        assert [item.partition(":")[0] for item in wrong] == [named]
