"""Kafka as third participant: processes and the broker are killed and paused at every boundary.

`tests/faults/crash/kafka_matrix.py` says which faults meet which boundaries in which mode.
"""

from __future__ import annotations

import msgspec
import pytest

from syncpoint.coordinator.model import Status
from syncpoint.participants.kafka.config import KafkaMode
from syncpoint.testing import POINTS
from tests.faults.crash.batch import sampled_batches
from tests.faults.crash.invariants import DELEGATED, CaseEvidence, violations
from tests.faults.crash.kafka_batch import KafkaBatch
from tests.faults.crash.kafka_harness import KafkaCrashHarness, pairs
from tests.faults.crash.kafka_matrix import MODES, KafkaCase, boundaries, kafka_batches, kafka_cases
from tests.faults.crash.kafka_planted_bugs import PLANTED
from tests.faults.crash.matrix import Fault, Scenario
from tests.faults.crash.sample_state import committed_state

NEVER_MET = {"one-phase", "report", "carry"}


@pytest.mark.parametrize(
    "cases",
    sampled_batches(kafka_cases(), kafka_batches),
    ids=lambda cases: f"{cases[0].mode}, {cases[0].fault}, {len(cases)} cases",
)
async def test_kafka_faults_preserve_invariants(
    kafka_harness: KafkaCrashHarness, cases: list[KafkaCase]
) -> None:
    (await KafkaBatch(kafka_harness, cases).run()).check()


@pytest.mark.parametrize("name", PLANTED)
@pytest.mark.kafka4
async def test_invariants_detect_planted_kafka_bug(
    kafka_harness: KafkaCrashHarness, name: str
) -> None:
    bug = PLANTED[name]
    assert isinstance(bug.case, KafkaCase)
    result = await KafkaBatch(kafka_harness, [bug.case], planted=name).run()
    messages = [wrong for item in result.wrong.values() for wrong in item]
    assert any(wrong.startswith(f"{bug.found_by}:") for wrong in messages), messages


def test_kafka_matrix_covers_every_effect_boundary() -> None:
    met = {point for mode in MODES for way in Scenario for point, _ in boundaries(mode, way)}
    assert met == {point for point in POINTS if point.partition(":")[0] not in NEVER_MET}


THREE = frozenset({"accounts", "ledger", "events"})
ALL = {each: ["one"] for each in THREE}
NONE: dict[str, list[str]] = {each: [] for each in THREE}
RESOLVED = committed_state(markers=ALL, prepared=NONE, named=THREE)
ONLY_SENT = committed_state(
    balance={"accounts": 100, "ledger": 100},
    markers=NONE | {"events": ["one"]},
    prepared={"accounts": ["a"], "ledger": ["l"], "events": []},
    verdict=DELEGATED,
    status=Status.UNDECIDED,
)
VALID_EVIDENCE = CaseEvidence(
    case=KafkaCase(Scenario.COMMIT, "ask:after", 1, Fault.KILLED, mode=KafkaMode.LAST_RESOURCE),
    transaction="one",
    hit=True,
    output=(),
    reported_outcome="",
    reported_transaction="",
    late=False,
    left=False,
    repeat=None,
    before=ONLY_SENT,
    after=RESOLVED,
    later=msgspec.structs.replace(RESOLVED, balance={"accounts": 40, "ledger": 160}),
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
def test_invariants_detect_tampered_kafka_evidence(
    moment: str, changes: dict[str, object], named: str
) -> None:
    assert violations(VALID_EVIDENCE) == []
    state = msgspec.structs.replace(getattr(VALID_EVIDENCE, moment), **changes)
    facts = msgspec.structs.replace(VALID_EVIDENCE, **{moment: state})
    assert named in {wrong.partition(":")[0] for wrong in violations(facts)}


def test_unpaired_record_counts_as_half_transaction() -> None:
    assert pairs([["one"], ["one"]]) == ["one"]
    assert pairs([["one"]]) == pairs([["one"], []]) == ["half of one"]
    assert pairs([["one", "one"], ["one"]]) == ["half of one"]
