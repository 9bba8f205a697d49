"""Processes are killed, or paused beyond their deadline, at every effect boundary.

After a kill, a retry with the same idempotency key arrives before any recovery. During a pause, a
sweeping service completes the prepared branches, and the resumed process must report the real
outcome.
"""

from __future__ import annotations

import pytest

from tests.faults.crash.batch import Batch, sampled_batches
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.matrix import Case, Fault, all_cases

FAULTS = (Fault.KILLED, Fault.PAUSED)
BATCHES = sampled_batches(case for case in all_cases() if case.fault in FAULTS)


@pytest.mark.parametrize(
    "cases", BATCHES, ids=lambda cases: f"{cases[0].fault}, {len(cases)} cases"
)
async def test_process_kills_and_pauses_preserve_invariants(
    crash_harness: CrashHarness, cases: list[Case]
) -> None:
    (await Batch(crash_harness, cases).run()).check()
