"""The rule for operations that keep failing, and the limits of the census's labels."""

from __future__ import annotations

import pytest

from syncpoint import ConfigurationError, Settings
from syncpoint.coordinator.engine.statistics.stats import (
    MAX_FUNCTION_LABELS,
    MAX_STEP_LABELS,
    OTHER,
)
from syncpoint.saga.core.failing import FailingOperation, FailureThreshold
from syncpoint.saga.core.status import OpenOperation, SagaStatus
from syncpoint.saga.journal.monitor import find_stuck, take_census
from syncpoint.saga.journal.workers import WorkerDirectory

DAY_MS = 86_400_000


@pytest.mark.parametrize(
    ("attempts", "last_ms", "is_exact", "now_ms", "expected"),
    [
        (9, 59_999, True, DAY_MS, False),
        (10, 1, True, 1, True),
        (2, 60_000, True, 60_000, True),
        (1, 0, True, DAY_MS, False),  # a long attempt after one failure
        (1, 0, False, 59_999, False),
        (1, 0, False, 60_000, True),  # a callback whose repeats are not recorded
    ],
)
def test_threshold_is_reached_by_attempts_or_duration(
    attempts, last_ms, is_exact, now_ms, expected
):
    operation = FailingOperation("s", "charge", "step", attempts, "E", 0, last_ms, is_exact)
    assert FailureThreshold.from_settings(Settings()).is_reached(operation, now_ms) is expected


@pytest.mark.parametrize(
    "given", [{"failing_attempts": 0}, {"failing_attempts": 2.5}, {"failing_after": -1}]
)
def test_threshold_settings_are_validated(given):
    with pytest.raises(ConfigurationError, match=next(iter(given))):
        Settings(**given).validate()


def test_census_limits_labels_and_keeps_those_of_stuck_sagas():
    def status(name, **fields):
        steps = (OpenOperation(name, "step", 0),)
        return SagaStatus(
            saga=name, run=name, function=name, began_ms=0, operations=steps, **fields
        )

    failing = FailingOperation("s", "last\n", "step", 10, "E", 0, 0)
    statuses = [*(status(f"f{n}") for n in range(3000)), status("last\n", retrying=(failing,))]
    census = take_census(
        statuses, find_stuck(statuses, FailureThreshold(), WorkerDirectory(), 0), 0
    )
    assert len(census.functions) == MAX_FUNCTION_LABELS + 1 and OTHER in census.functions
    assert len(census.steps) == MAX_STEP_LABELS + 1
    assert sum(counts.counts["running"] for counts in census.functions.values()) == 3001
    assert census.steps["last\\n", "last\\n", "step"].failing == 1
