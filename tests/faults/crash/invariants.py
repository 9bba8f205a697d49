"""Check the state that a case left in the databases and the log against the invariants.

The invariants are named as in `docs/internals/design.md`. The checks do not depend on how a
transaction is run.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import msgspec

from syncpoint.coordinator.model import Status
from tests.faults.crash.matrix import ABORTED, COMMITTED, NOTHING, Case

OPENING_BALANCE = 100
DELEGATED = "delegated"


class CaseState(msgspec.Struct, frozen=True):
    """A snapshot of one case in the log and, by participant, in the databases."""

    balance: dict[str, int]
    markers: dict[str, list[str]]
    """The transactions whose marker rows are visible on the case's account."""
    prepared: dict[str, list[str]]
    """The case's branches that are prepared, by their names."""
    locked: frozenset[str]
    """The participants in which the case's account is locked."""
    verdict: str
    """The recorded verdict, if any. With a last resource, that resource's outcome."""
    named: frozenset[str]
    """The participants whose branches the record names."""
    status: Status


class CaseEvidence(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome that a case's caller saw, and its state before and after recovery."""

    case: Case
    transaction: str
    hit: bool
    """Whether the process reached the failpoint, and the fault was applied there."""
    output: tuple[str, ...]
    """The output of the process, for failure messages."""
    reported_outcome: str
    """committed, aborted, unknown or heuristic; empty if the process reported no outcome."""
    reported_transaction: str
    """The id that came with `unknown`."""
    late: bool
    """Whether the caller waited until its deadline, although no fault required that."""
    left: bool
    """Whether the process closed normally with a transaction still unfinished."""
    repeat: tuple[str, str] | None
    """The outcome of the retry with the same idempotency key, and the transaction it named."""
    before: CaseState
    after: CaseState
    later: CaseState
    """After one more transfer on the same account."""


def violations(facts: CaseEvidence) -> list[str]:
    """Return the violations, each prefixed with the name of its invariant."""
    messages = list(_violations(facts))
    return [*messages, f"process output: {facts.output}"] if messages else []


def _violations(facts: CaseEvidence) -> Iterator[str]:
    if not facts.hit:
        yield "vacuous: the fault was never applied"
    yield from _check_before_recovery(facts)
    yield from _check_agreement(facts)
    yield from _check_acknowledgement(facts)
    yield from _check_completion(facts)


def outcome(facts: CaseEvidence) -> str:
    """Return committed if every writer has the marker, aborted if none has, or partial."""
    has_marker = [
        facts.transaction in facts.after.markers[participant] for participant in facts.case.writers
    ]
    if all(has_marker):
        return COMMITTED
    return ABORTED if not any(has_marker) else "partial"


def _check_before_recovery(facts: CaseEvidence) -> Iterator[str]:
    """Check what recovery could hide: validity, and the decision preceding phase two."""
    state, case = facts.before, facts.case
    followers = [participant for participant in case.writers if participant != case.decider]
    ended = [
        participant for participant in followers if facts.transaction in state.markers[participant]
    ]
    if ended and case.is_recorded and state.verdict != "commit":
        yield f"I5: {ended} committed while the log held {state.verdict or 'nothing'}"
    if state.verdict == "commit":
        for participant in followers:
            if participant not in ended and not state.prepared[participant]:
                yield f"I2: a commit stands, but {participant} holds no branch"
        if unnamed := set(followers) - state.named:
            yield f"I2: a commit stands that does not name {sorted(unnamed)}"
    if state.verdict not in ("", DELEGATED, facts.after.verdict):
        yield f"I3: the log held {state.verdict}, then {facts.after.verdict or 'nothing'}"


def _check_agreement(facts: CaseEvidence) -> Iterator[str]:
    case, state = facts.case, facts.after
    happened = outcome(facts)
    if happened == "partial":
        yield f"I1: markers of {facts.transaction} are {state.markers}"
    elif happened not in case.outcomes:
        yield f"outcome: {happened} instead of {' or '.join(sorted(case.outcomes))}"
    markers = _expected_markers(facts)
    for participant, actual in state.markers.items():
        expected = markers if participant in case.writers or facts.repeat is not None else []
        if sorted(actual) != sorted(expected):
            yield f"I1: {participant} has the markers {actual} instead of {expected}"
        worth = OPENING_BALANCE + _moved(participant, len(actual))
        if state.balance.get(participant, worth) != worth:
            yield f"I1: {participant} has {state.balance[participant]} instead of {worth}"
    if case.is_recorded and (state.verdict == "commit") != (happened == COMMITTED):
        yield f"I1: {happened}, but the log holds {state.verdict or 'nothing'}"


def _expected_markers(facts: CaseEvidence) -> list[str]:
    """Expect one marker per committed transaction, and exactly one per idempotency key."""
    first = [facts.transaction] if outcome(facts) == COMMITTED else []
    if facts.repeat is None:
        return first
    reported, transaction = facts.repeat
    return [transaction] if reported in (COMMITTED, "before") else first


def _moved(participant: str, times: int) -> int:
    return times * (-30 if participant == "accounts" else 30)


def _check_acknowledgement(facts: CaseEvidence) -> Iterator[str]:
    happened, reported = outcome(facts), facts.reported_outcome
    if reported not in facts.case.allowed_outcomes | {happened}:
        yield f"I4: told {reported or NOTHING!r}, but it {happened}"
    if reported == "unknown" and facts.reported_transaction != facts.transaction:
        yield f"I4: told unknown with the id {facts.reported_transaction!r}"
    before, after = facts.before.status, facts.after.status
    for claimed, status in ((reported, before), (reported, after), (happened, after)):
        denied = {COMMITTED: Status.ABORTED, ABORTED: Status.COMMITTED}.get(claimed)
        if status is denied:
            yield f"I4: told or seen {claimed}, but the status is {status}"
    if facts.case.is_recorded and happened == COMMITTED and after is not Status.COMMITTED:
        yield f"I4: committed, but the status is {after}"
    if before is not after and before is not Status.UNDECIDED:
        yield f"I11: the status was {before}, then {after}"
    if facts.repeat is not None:
        yield from _check_repeat(facts, *facts.repeat)


def _check_repeat(facts: CaseEvidence, reported: str, transaction: str) -> Iterator[str]:
    expected = "before" if outcome(facts) == COMMITTED else COMMITTED
    if reported != expected:
        yield f"I4: the repeat under the key was told {reported!r} instead of {expected!r}"
    if (transaction == facts.transaction) != (reported == "before"):
        yield f"I4: the repeat that was told {reported!r} names {transaction}"


def _check_completion(facts: CaseEvidence) -> Iterator[str]:
    if facts.late:
        yield "I6: the caller was told only at the deadline"
    if facts.left:
        yield "I6: the process closed with the transaction unended"
    for moment, state in (("recovery", facts.after), ("the next transfer", facts.later)):
        if left := {participant: gids for participant, gids in state.prepared.items() if gids}:
            yield f"I6: prepared after {moment}: {left}"
        if state.locked:
            yield f"I6: locked after {moment}: {sorted(state.locked)}"
    for participant, balance in facts.later.balance.items():
        if balance != facts.after.balance[participant] + _moved(participant, 1):
            yield f"I6: the next transfer did not reach {participant}"


def batch_violations(
    exit_code: int, left: dict[str, list[str]], foreign: Sequence[bool]
) -> list[str]:
    """Check a whole batch: recovery's exit code, orphaned branches, other logs' branches."""
    messages = []
    if exit_code != 0:
        messages.append(f"I6: recovery ended with {exit_code}")
    if orphans := {participant: gids for participant, gids in left.items() if gids}:
        messages.append(f"I7: nobody knows the branches {orphans}")
    if not all(foreign):
        messages.append("I8: a branch of another log was touched")
    return messages
