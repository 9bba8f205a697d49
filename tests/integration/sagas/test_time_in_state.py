"""`syncpoint sagas show` gives the time since a saga entered its state, and not its age."""

from __future__ import annotations

import re

import pytest

from syncpoint._operations import cli
from syncpoint.saga.core.model import (
    CompensationCause,
    CompensationStarted,
    SagaCompensating,
    SagaParked,
    SagaResumed,
    StepEnded,
)
from tests.support.saga.journals import JournalFile, returned, started

HOUR = 3600
CHARGE = started("charge")
CHARGED = [(9 * HOUR, (CHARGE, StepEnded(CHARGE.step, returned(), 0)))]
UNDOING = [
    *CHARGED,
    (7 * HOUR, SagaCompensating(CompensationCause("SoldOut", ""))),
    (6 * HOUR, CompensationStarted(CHARGE.step, returned().value)),
]
STUCK = [*UNDOING, (5 * HOUR, SagaParked("the refund failed", CHARGE.step))]


@pytest.mark.parametrize(
    ("entries", "expected"),
    [
        (CHARGED, "RUNNING for 9 h"),
        ([*CHARGED, (4 * HOUR, SagaParked("a bug"))], "RUNNING, parked for 4 h"),
        (UNDOING, "COMPENSATING for 7 h"),
        (STUCK, "FAILED_TO_COMPENSATE, parked for 5 h"),
        ([*STUCK, (2 * HOUR, SagaResumed("ann", "repaired"))], "COMPENSATING for 2 h"),
    ],
    ids=["running", "parked", "compensating", "failed", "resumed"],
)
def test_show_gives_time_in_state(tmp_path, capsys, entries, expected):
    journals = JournalFile(tmp_path)
    journals.write_past("order-1", *entries)
    cli.main(["sagas", "show", "order-1", "--config", str(journals.config)])
    (state,) = re.findall(r"^state +(.*)", capsys.readouterr().out, re.MULTILINE)
    assert state.startswith(expected)
