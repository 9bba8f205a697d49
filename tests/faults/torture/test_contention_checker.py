"""The checker of a victim's locks and sagas detects each planted bug."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from tests.faults.torture.contention.checker import (
    Completion,
    Contention,
    LockedRow,
    check_contention,
)
from tests.faults.torture.contention.workload import (
    ENQUEUED,
    PLAIN_STEP,
    SAGAS,
    TRANSACTIONAL_STEP,
    TRANSACTIONS,
    WAITERS,
)
from tests.faults.torture.soak.checker import Round, check_fault


def correct_evidence() -> Contention:
    """Return evidence that just meets every bound."""
    rows = {name: LockedRow(1, count, deadline=4, freed=14) for name, count in WAITERS.items()}
    sagas = {name: Completion("healthy", 28) for name in SAGAS}
    sagas[TRANSACTIONAL_STEP].time = 34
    return Contention("victim", requested=-1, rows=rows, sagas=sagas, watched=35)


PLANTED: dict[str, Callable[[Contention], object]] = {
    "row lock: a waiter inherits it": lambda run: setattr(run.rows[TRANSACTIONS], "freed", 14.1),
    "row lock: a step keeps it": lambda run: setattr(run.rows[TRANSACTIONAL_STEP], "freed", None),
    "takeover: it is late": lambda run: setattr(run.sagas[PLAIN_STEP], "time", 28.1),
    "takeover: a free row waits": lambda run: setattr(run.rows[TRANSACTIONAL_STEP], "freed", 13),
    "takeover: an unfit worker keeps a saga": lambda run: run.sagas.pop(ENQUEUED[0]),
    "evidence: nothing is locked": lambda run: setattr(run.rows[TRANSACTIONAL_STEP], "holders", 0),
    "evidence: a waiter is missing": lambda run: setattr(run.rows[TRANSACTIONS], "waiters", 1),
    "evidence: the fault begins late": lambda run: setattr(run, "requested", -5),
    "evidence: the victim works": lambda run: setattr(run.sagas[PLAIN_STEP], "process", "victim"),
}


@pytest.mark.parametrize("bug", PLANTED)
def test_checker_detects_planted_bug_in_contention(bug: str) -> None:
    evidence = correct_evidence()
    assert list(check_contention(evidence)) == []
    PLANTED[bug](evidence)
    violations = list(check_contention(evidence))
    assert [name for name, _ in violations] == [bug.partition(":")[0]]
    assert list(check_fault(Round(contention=evidence), (), 0)) == violations


@pytest.mark.parametrize(("watched", "is_settled"), [(28, False), (28.1, True)])
def test_fault_lasts_until_bound_of_unfinished_saga(watched: float, is_settled: bool) -> None:
    evidence = correct_evidence()
    del evidence.sagas[PLAIN_STEP]
    evidence.watched = watched
    assert evidence.is_settled == is_settled
