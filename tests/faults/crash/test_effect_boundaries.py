"""Server kills and pauses, and network faults, at every effect boundary.

`tests/faults/crash/matrix.py` defines the cases. `test_process_crashes.py` kills and pauses the
client processes.
"""

from __future__ import annotations

import pytest

from tests.faults.crash.batch import Batch, batches
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.matrix import NETWORK_FAULTS, SERVER_FAULTS, Case, Fault, all_cases
from tests.support.marks import long

FAULTS = (*SERVER_FAULTS, *NETWORK_FAULTS)
BATCHES = list(batches(each for each in all_cases() if each.is_always_run and each.fault in FAULTS))
SAMPLED_FAULTS = (Fault.FIRST_PAUSED, Fault.SECOND_PAUSED, Fault.CUT)
"""Faults whose large batch is left to `make test-long`; their small batches always run."""


@pytest.mark.parametrize(
    "cases",
    [long(b) if b[0].fault in SAMPLED_FAULTS and len(b) > 20 else b for b in BATCHES],
    ids=lambda cases: f"{cases[0].fault}, {len(cases)} cases",
)
async def test_server_and_network_faults_preserve_invariants(
    crash_harness: CrashHarness, cases: list[Case]
) -> None:
    (await Batch(crash_harness, cases).run()).check()
