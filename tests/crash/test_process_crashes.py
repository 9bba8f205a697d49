"""Processes are killed, or paused beyond their deadline, at every effect boundary.

After a kill, a retry with the same idempotency key arrives before any recovery. During a pause, a
sweeping service completes the prepared branches, and the resumed process must report the real
outcome.
"""

from __future__ import annotations

import pytest

from tests.crash.batch import Batch, batches
from tests.crash.matrix import Case, Fault, all_cases
from tests.crash.place import Place

FAULTS = (Fault.KILLED, Fault.PAUSED)
BATCHES = list(batches(each for each in all_cases() if each.is_always_run and each.fault in FAULTS))


@pytest.mark.parametrize(
    "cases", BATCHES, ids=lambda cases: f"{cases[0].fault}, {len(cases)} cases"
)
async def test_money_markers_and_branches_agree(place: Place, cases: list[Case]) -> None:
    (await Batch(place, cases).run()).check()
