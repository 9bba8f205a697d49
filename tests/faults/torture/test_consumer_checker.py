"""The consumer torture's checker, on correct evidence and with each kind of violation."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from tests.faults.torture.consumers.checker import REQUIRED_EFFECTS, check
from tests.faults.torture.consumers.model import (
    GroupEvidence,
    HandledRow,
    HandlerCall,
    MemberFault,
    RecordKind,
    RecordPlace,
)

PRODUCED = {RecordPlace(0, offset): kind for offset, kind in enumerate(RecordKind)}
PRODUCED[RecordPlace(1, 0)] = RecordKind.GOOD
DEAD_LETTERS = [
    (RecordPlace(0, 2), "raising"),
    (RecordPlace(0, 3), "violating"),
    (RecordPlace(0, 4), "undecodable"),
]
GOOD = HandlerCall(RecordPlace(0, 0), "a")
FLAKY = HandlerCall(RecordPlace(0, 1), "b")
ELSEWHERE = HandlerCall(RecordPlace(1, 0), "c")
ROLLED_BACK = HandlerCall(GOOD.place, "d")
RAISING = HandlerCall(RecordPlace(0, 2), "e")
CALLS = GOOD, FLAKY, ELSEWHERE


def build_evidence(calls=CALLS, **changes) -> GroupEvidence:
    evidence = GroupEvidence(
        members=["async-batches"],
        produced=PRODUCED,
        rows=[HandledRow(call, "async-batches", "7") for call in calls],
        sent=calls,
        dead_letters=DEAD_LETTERS,
        kafka_offsets={0: 5, 1: 1},
        faults=[
            MemberFault("kill-before-commit", ROLLED_BACK, has_left_group=True),
            MemberFault("lose-reply-and-database", GOOD, was_outcome_unknown=True),
            MemberFault("lose-reply-and-database", None),
        ],
    )
    return replace(evidence, **changes)


def test_checker_accepts_correct_evidence():
    assert check(build_evidence()) == {}


@pytest.mark.parametrize(
    ("rule", "changes"),
    [
        ("lost", {"calls": [GOOD, FLAKY]}),
        ("repeated", {"calls": [*CALLS, GOOD._replace(token="f")]}),
        ("rollback", {"calls": [*CALLS, RAISING]}),
        ("order", {"calls": CALLS[::-1], "sent": CALLS}),
        ("order", {"sent": CALLS[::-1]}),
        ("sent", {"sent": CALLS[1:]}),
        ("sent", {"sent": [*CALLS, GOOD]}),
        ("sent", {"sent": [ROLLED_BACK, FLAKY, ELSEWHERE]}),
        ("dead letters", {"dead_letters": DEAD_LETTERS[1:]}),
        ("dead letters", {"dead_letters": DEAD_LETTERS * 2}),
        ("dead letters", {"dead_letters": [*DEAD_LETTERS, (FLAKY.place, "flaky")]}),
        ("dead letters", {"dead_letters": [(RAISING.place, ""), *DEAD_LETTERS[1:]]}),
        ("lag", {"kafka_offsets": {0: 4, 1: 1}}),
        ("lag", {"kafka_offsets": {0: 5}}),
        ("progress", {"failures": ["async-1 has crashed"]}),
        ("coverage", {"members": ["async-batches", "sync"]}),
        ("coverage", {"rows": [HandledRow(call, "async-batches", call.token) for call in CALLS]}),
        ("coverage", {"produced": PRODUCED | {FLAKY.place: RecordKind.GOOD}}),
        ("coverage", {"faults": [MemberFault("lose-reply", ROLLED_BACK)]}),
        ("coverage", {"faults": [MemberFault("lose-commit", GOOD)]}),
        ("coverage", {"faults": [MemberFault("lose-reply-and-database", GOOD)]}),
        ("coverage", {"faults": [MemberFault("pause-in-handler", ROLLED_BACK)]}),
    ],
)
def test_checker_reports_violation(rule, changes):
    assert check(build_evidence(**changes)).keys() == {rule}


@pytest.mark.parametrize("kind", REQUIRED_EFFECTS)
def test_checker_reports_fault_without_effect(kind):
    assert check(build_evidence(faults=[MemberFault(kind, None)])).keys() == {"coverage"}
