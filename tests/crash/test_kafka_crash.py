"""Kafka as third participant: processes and the broker are killed and paused at every boundary.

`tests/crash/kafka_matrix.py` says which faults meet which boundaries in which mode.
"""

from __future__ import annotations

import msgspec
import pytest

from syncpoint.coordinator.model import Status
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.testing import POINTS
from tests.crash.accounting import DELEGATED, Facts, violations
from tests.crash.kafka_batch import KafkaBatch
from tests.crash.kafka_matrix import MODES, KafkaCase, boundaries, kafka_batches, kafka_cases
from tests.crash.kafka_place import KafkaPlace, pairs
from tests.crash.kafka_planted import PLANTED
from tests.crash.matrix import Fault, Way
from tests.crash.test_crash_counting import books

BATCHES = list(kafka_batches(each for each in kafka_cases() if each.is_always_run))
NEVER_MET = {"one-phase", "report", "carry"}


@pytest.mark.parametrize(
    "cases", BATCHES, ids=lambda cases: f"{cases[0].mode}, {cases[0].fault}, {len(cases)} cases"
)
async def test_money_records_and_branches_agree(
    kafka_place: KafkaPlace, cases: list[KafkaCase]
) -> None:
    (await KafkaBatch(kafka_place, cases).run()).check()


@pytest.mark.parametrize("name", PLANTED)
async def test_a_planted_bug_of_the_topic_is_found(kafka_place: KafkaPlace, name: str) -> None:
    bug = PLANTED[name]
    assert isinstance(bug.case, KafkaCase)
    result = await KafkaBatch(kafka_place, [bug.case], planted=name).run()
    messages = [wrong for item in result.wrong.values() for wrong in item]
    assert any(wrong.startswith(f"{bug.found_by}:") for wrong in messages), messages


def test_every_effect_boundary_is_met() -> None:
    met = {point for mode in MODES for way in Way for point, _ in boundaries(mode, way)}
    assert met == {point for point in POINTS if point.partition(":")[0] not in NEVER_MET}


THREE = frozenset({"accounts", "ledger", "events"})
ALL = {each: ["one"] for each in THREE}
NONE: dict[str, list[str]] = {each: [] for each in THREE}
ANSWERED = books(markers=ALL, prepared=NONE, named=THREE)
ONLY_SENT = books(
    balance={"accounts": 100, "ledger": 100},
    markers=NONE | {"events": ["one"]},
    prepared={"accounts": ["a"], "ledger": ["l"], "events": []},
    verdict=DELEGATED,
    status=Status.UNDECIDED,
)
FINE = Facts(
    case=KafkaCase(Way.COMMIT, "ask:after", 1, Fault.KILLED, mode=KafkaMode.LAST_RESOURCE),
    transaction="one",
    hit=True,
    said=(),
    told="",
    told_transaction="",
    late=False,
    left=False,
    repeat=None,
    before=ONLY_SENT,
    after=ANSWERED,
    later=msgspec.structs.replace(ANSWERED, balance={"accounts": 40, "ledger": 160}),
)
HALF = ALL | {"events": ["half of one"]}
EAGER = ONLY_SENT.markers | {"accounts": ["one"]}


@pytest.mark.parametrize(
    ("moment", "changes", "named"),
    [
        ("after", {"markers": ALL | {"events": []}}, "I1"),
        ("after", {"markers": HALF}, "I1"),
        ("after", {"markers": ALL | {"events": ["one", "one"]}}, "I1"),
        ("before", {"markers": EAGER}, "I5"),
        ("before", {"verdict": "commit", "prepared": NONE}, "I2"),
        ("before", {"verdict": "abort"}, "I3"),
        ("after", {"prepared": NONE | {"events": ["open"]}}, "I6"),
    ],
)
def test_doctored_books_of_a_topic_are_found(
    moment: str, changes: dict[str, object], named: str
) -> None:
    assert violations(FINE) == []
    state = msgspec.structs.replace(getattr(FINE, moment), **changes)
    facts = msgspec.structs.replace(FINE, **{moment: state})
    assert named in {wrong.partition(":")[0] for wrong in violations(facts)}


def test_a_record_without_the_other_is_half_a_transaction() -> None:
    assert pairs([["one"], ["one"]]) == ["one"]
    assert pairs([["one"]]) == pairs([["one"], []]) == ["half of one"]
    assert pairs([["one", "one"], ["one"]]) == ["half of one"]
