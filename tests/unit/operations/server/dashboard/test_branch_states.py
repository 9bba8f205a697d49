"""A branch is shown as committed or rolled back only if that is known."""

from __future__ import annotations

import pytest

from syncpoint._operations.admin.detail import BranchDetail
from syncpoint._operations.server.dashboard.branches import describe_branch
from syncpoint.coordinator.log.base import OperatorDecision

GONE = "nothing prepared"


@pytest.mark.parametrize(
    ("phase", "recorded", "holds", "evidence", "is_manual", "expected"),
    [
        ("committed", "ended", GONE, "", False, "committed"),
        ("committed", "ended", "nothing", "", False, "committed"),
        ("committing", "ended", "unknown: unreachable", "", False, "committed"),
        ("committed", "to be ended", "CompleteCommit", "", False, "committed"),
        ("aborted", "to be ended", GONE, "", False, "rolled back"),
        ("aborted", "to be ended", "unknown: unreachable", "", False, "unknown: unreachable"),
        ("committing", "to be ended", GONE, "", False, GONE),
        ("committed", "acknowledged", GONE, "", False, GONE),
        ("committed", "ended", GONE, "lost in a restore", False, GONE),
        ("committed", "ended", GONE, "", True, GONE),
        ("committed", "ended", "prepared", "", False, "prepared"),
        ("delegated", "ended", GONE, "", False, GONE),
    ],
)
def test_branch_outcome_needs_proof(phase, recorded, holds, evidence, is_manual, expected):
    branch = BranchDetail("ledger", "1", recorded, holds, evidence, {})
    decision = OperatorDecision("gid:1" if is_manual else "gid:2", None, "repaired", "ann", 0)
    assert describe_branch(branch, phase, [decision]) == expected


@pytest.mark.parametrize("phase", ["committed", "aborted"])
def test_operator_decision_does_not_prove_outcome_of_last_resource(phase):
    branch = BranchDetail("ledger", "1", "to be ended", GONE, "", {})
    decision = OperatorDecision("transaction-id", None, "assumed", "ann", 0)
    assert describe_branch(branch, phase, [decision]) == GONE
