"""A prepared branch follows only a final decision, and commits only if that names it."""

from __future__ import annotations

import pytest

from syncpoint.coordinator.engine.recovery.rules import get_branch_verdict
from syncpoint.coordinator.log.base import DecisionRecord
from syncpoint.coordinator.model import ABORT, Branch, Decision, Verdict, Xid, id_floor

TRANSACTION = id_floor(1)
OWN, OTHER = (Branch(Xid("0" * 16, "1" * 16, TRANSACTION, digit * 16), "stock") for digit in "ab")
DELEGATED = Decision(Verdict.DELEGATED, (OWN,), OTHER)


@pytest.mark.parametrize(
    ("decision", "answer", "expected"),
    [
        (None, None, None),
        (ABORT, None, Verdict.ABORT),
        (Decision(Verdict.COMMIT, (OTHER, OWN)), None, Verdict.COMMIT),
        (Decision(Verdict.COMMIT, (OTHER,)), None, Verdict.ABORT),
        (DELEGATED, None, None),
        (DELEGATED, Verdict.COMMIT, Verdict.COMMIT),
        (DELEGATED, Verdict.ABORT, Verdict.ABORT),
    ],
)
def test_branch_verdict_follows_record(decision, answer, expected):
    record = decision and DecisionRecord(TRANSACTION, decision, answer=answer)
    assert get_branch_verdict(record, OWN) is expected
