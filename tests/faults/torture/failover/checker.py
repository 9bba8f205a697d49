"""Pure checks that compare the responses of clients with the rows in the databases."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from itertools import pairwise

from tests.faults.torture.failover.model import Effect, Evidence

COMPENSATIONS = {"reserve": "release", "invoice": "credit"}
PIVOT = "pay"


def check_atomicity(evidence: Evidence) -> Iterator[str]:
    """Report transactions that committed in one database and rolled back in the other."""
    transactions: dict[tuple[str, str], list[Effect]] = defaultdict(list)
    for effect in evidence.effects:
        transactions[effect.operation, effect.step].append(effect)
    for (operation, step), effects in transactions.items():
        databases = {effect.database for effect in effects}
        transaction = effects[0].transaction
        is_pending = bool(transaction) and any(transaction in gid for gid in evidence.prepared)
        if len(databases) < effects[0].branches and not is_pending:
            yield f"{effects[0].kind} {operation}{step and ' '}{step} is only in {min(databases)}"


def check_acknowledgements(evidence: Evidence) -> Iterator[str]:
    """Report lost commits, aborted operations that took effect, and undocumented exceptions."""
    applied = {effect.operation for effect in evidence.effects if effect.step in ("", PIVOT)}
    applied |= {response.operation for response in evidence.responses if response.totals}
    for response in evidence.responses:
        subject = f"{response.kind} {response.operation}"
        if response.outcome == "committed" and response.operation not in applied:
            yield f"{subject} was acknowledged at {response.ended:.1f} s and is lost"
        elif response.outcome in ("aborted", "repeat") and response.operation in applied:
            yield f"{subject} took effect, but raised {response.error}"
        elif response.outcome == "unexpected":
            yield f"{subject} raised {response.error}"


def check_keys(evidence: Evidence) -> Iterator[str]:
    """Report idempotency keys that paid twice, or were reported as used and never paid."""
    payments: dict[str, set[str]] = defaultdict(set)
    for effect in evidence.effects:
        if effect.kind == "payment":
            payments[effect.name].add(effect.operation)
    for key, operations in payments.items():
        if len(operations) > 1:
            yield f"{key} paid {len(operations)} times: {', '.join(sorted(operations))}"
    repeated = {response.name for response in evidence.responses if response.outcome == "repeat"}
    for key in sorted(repeated - payments.keys()):
        yield f"{key} was reported as used and never paid"


def check_fencing(evidence: Evidence) -> Iterator[str]:
    """Report fenced writes out of token order. Each lock holder writes once in a database."""
    writes: dict[tuple[str, str], list[Effect]] = defaultdict(list)
    for effect in sorted(evidence.effects, key=lambda effect: effect.position):
        if effect.kind == "fenced":
            writes[effect.database, effect.name].append(effect)
    for (database, lock), effects in writes.items():
        for earlier, later in pairwise(effects):
            if later.token <= earlier.token:
                yield (
                    f"{later.operation} wrote to {database} under {lock} with token {later.token} "
                    f"after {earlier.operation} with token {earlier.token}"
                )


def check_saga_effects(evidence: Evidence) -> Iterator[str]:
    """Report saga steps that ran twice, and compensations that should not have run."""
    counts = Counter(
        (effect.operation, effect.step, effect.database)
        for effect in evidence.effects
        if effect.kind == "saga"
    )
    for (saga, step, database), count in counts.items():
        if count > 1:
            yield f"saga {saga} ran {step} {count} times in {database}"
    for saga, steps in _saga_steps(evidence).items():
        for step, compensation in COMPENSATIONS.items():
            if compensation in steps and PIVOT in steps:
                yield f"saga {saga} ran both {compensation} and its pivot"
            if step not in steps and steps & {compensation, PIVOT}:
                yield f"saga {saga} ran {', '.join(sorted(steps))} without {step}"


def check_snapshots(evidence: Evidence) -> Iterator[str]:
    """Report snapshots that show a part of a transaction, and readers that never saw one."""
    snapshots = [response for response in evidence.responses if response.totals]
    for response in snapshots:
        if len(set(response.totals)) > 1:
            yield f"{response.operation} read {response.totals} at {response.ended:.1f} s"
    if evidence.has_readers and not any(response.totals[0][0] for response in snapshots):
        yield "no snapshot with a transaction succeeded, so the run proves nothing about them"


def check_resumption(evidence: Evidence) -> Iterator[str]:
    """Report processes that needed a restart after a fault that lost no data."""
    yield from evidence.stalls


def check_completion(evidence: Evidence) -> Iterator[str]:
    """Report prepared branches, and sagas that are neither complete nor compensated."""
    for gid in evidence.prepared:
        yield f"branch {gid} is still prepared"
    for saga, steps in _saga_steps(evidence).items():
        pending = [undo for step, undo in COMPENSATIONS.items() if step in steps]
        if PIVOT not in steps and not steps.issuperset(pending):
            yield f"saga {saga} stopped after {', '.join(sorted(steps))}"


def _saga_steps(evidence: Evidence) -> dict[str, set[str]]:
    steps: dict[str, set[str]] = defaultdict(set)
    for effect in evidence.effects:
        if effect.kind == "saga":
            steps[effect.operation].add(effect.step)
    return steps


CHECKS: dict[str, Callable[[Evidence], Iterator[str]]] = {
    "atomicity": check_atomicity,
    "acknowledgement": check_acknowledgements,
    "idempotency": check_keys,
    "fencing": check_fencing,
    "saga effects": check_saga_effects,
    "snapshots": check_snapshots,
    "resumption": check_resumption,
    "completion": check_completion,
}


def check(evidence: Evidence) -> dict[str, list[str]]:
    """Return the violations by the name of the check that found them."""
    results = {name: list(function(evidence)) for name, function in CHECKS.items()}
    return {name: violations for name, violations in results.items() if violations}
