"""Pure checks of a consumer torture's evidence."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator

from tests.faults.torture.consumers.model import (
    MEMBERS,
    GroupEvidence,
    HandlerCall,
    MemberFault,
    RecordKind,
    RecordPlace,
)
from tests.faults.torture.topic import Wrong

REQUIRED_EFFECTS = {
    "kill": {"left"},
    "kill-before-commit": {"left", "rolled back"},
    "kill-after-commit": {"left", "committed"},
    "pause-in-handler": {"left", "rolled back"},
    "pause-before-commit": {"left", "aimed"},
    "restart": {"left"},
    "lose-commit": {"rolled back"},
    "lose-reply": {"committed"},
    "lose-reply-and-database": {"committed", "unknown"},
}
"""The effects on a member and its transaction that show that a fault has occurred."""


def check(evidence: GroupEvidence) -> dict[str, list[str]]:
    """Return the violations by the name of their rule."""
    violations = defaultdict(list)
    for rule, detail in (
        *_check_rows(evidence),
        *_check_sent(evidence),
        *_check_dead_letters(evidence),
        *_check_order((row.call for row in evidence.rows), "handled"),
        *_check_order(evidence.sent, "forwarded"),
        *_check_progress(evidence),
        *_check_coverage(evidence),
    ):
        violations[rule].append(detail)
    return dict(violations)


def find_end_offsets(places: Iterable[RecordPlace]) -> dict[int, int]:
    """Return the offset after the last record of each partition."""
    return {partition: offset + 1 for partition, offset in sorted(places)}


def count_occurred_faults(evidence: GroupEvidence) -> Counter[str]:
    """Count the faults of each kind that had their required effects."""
    committed = {row.call for row in evidence.rows}
    return Counter(
        fault.kind
        for fault in evidence.faults
        if REQUIRED_EFFECTS[fault.kind] <= set(_list_effects(fault, committed))
    )


def _list_effects(fault: MemberFault, committed: set[HandlerCall]) -> Iterator[str]:
    if fault.has_left_group:
        yield "left"
    if fault.was_outcome_unknown:
        yield "unknown"
    if fault.call is not None:
        yield "aimed"
        yield "committed" if fault.call in committed else "rolled back"


def _check_rows(evidence: GroupEvidence) -> Iterator[Wrong]:
    good = {place for place, kind in evidence.produced.items() if not kind.is_bad}
    counts = Counter(row.call.place for row in evidence.rows)
    for place in sorted(good - counts.keys()):
        yield "lost", f"{place} has no row"
    for place, count in counts.items():
        if place not in good:
            yield "rollback", f"{place} has a row, but its handler cannot have succeeded"
        if count > 1:
            yield "repeated", f"{place} has {count} rows"


def _check_sent(evidence: GroupEvidence) -> Iterator[Wrong]:
    committed = Counter(row.call for row in evidence.rows)
    sent = Counter(evidence.sent)
    for call in committed - sent:
        yield "sent", f"a committed call for {call.place} has sent nothing"
    for call in sent - committed:
        yield "sent", f"a call for {call.place} has sent more records than it has rows"


def _check_dead_letters(evidence: GroupEvidence) -> Iterator[Wrong]:
    bad = Counter((place, kind) for place, kind in evidence.produced.items() if kind.is_bad)
    stored = Counter(evidence.dead_letters)
    for place, value in bad - stored:
        yield "dead letters", f"{place} ({value}) has no dead letter"
    for place, value in stored - bad:
        yield "dead letters", f"{place} ({value}) has a surplus dead letter"


def _check_order(calls: Iterable[HandlerCall], verb: str) -> Iterator[Wrong]:
    latest: dict[int, int] = {}
    for place in dict.fromkeys(call.place for call in calls):
        if place.offset < latest.get(place.partition, 0):
            yield "order", f"{place} was {verb} after offset {latest[place.partition]}"
        latest[place.partition] = place.offset


def _check_progress(evidence: GroupEvidence) -> Iterator[Wrong]:
    for failure in evidence.failures:
        yield "progress", failure
    for partition, end in find_end_offsets(evidence.produced).items():
        if (offset := evidence.kafka_offsets.get(partition)) != end:
            yield "lag", f"Kafka's offset of partition {partition} is {offset}, not {end}"


def _check_coverage(evidence: GroupEvidence) -> Iterator[Wrong]:
    """Check that the run has tested every fault, kind of record and member."""
    injected = {fault.kind for fault in evidence.faults}
    for kind in sorted(injected - count_occurred_faults(evidence).keys()):
        yield "coverage", f"no fault {kind} had the effects {sorted(REQUIRED_EFFECTS[kind])}"
    for kind in sorted(set(RecordKind) - set(evidence.produced.values())):
        yield "coverage", f"no record was {kind}"
    for member in evidence.members:
        sizes = Counter(row.xid for row in evidence.rows if row.member == member)
        if not sizes:
            yield "coverage", f"member {member} has committed nothing"
        elif "records_per_transaction" in MEMBERS[member] and max(sizes.values()) == 1:
            yield "coverage", f"member {member} has committed no batch"
