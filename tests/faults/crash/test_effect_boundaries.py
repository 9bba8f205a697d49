"""Server kills and pauses, and network faults, at every effect boundary.

`tests/faults/crash/matrix.py` defines the cases. `test_process_crashes.py` kills and pauses the
client processes.
"""

from __future__ import annotations

import pytest

from tests.faults.crash.batch import Batch, sampled_batches
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.matrix import (
    NETWORK_FAULTS,
    SERVER_FAULTS,
    Case,
    Fault,
    Scenario,
    all_cases,
)

FAULTS = (*SERVER_FAULTS, *NETWORK_FAULTS)


@pytest.mark.parametrize(
    "cases",
    sampled_batches(case for case in all_cases() if case.fault in FAULTS),
    ids=lambda cases: f"{cases[0].fault}, {len(cases)} cases",
)
async def test_server_and_network_faults_preserve_invariants(
    crash_harness: CrashHarness, cases: list[Case]
) -> None:
    (await Batch(crash_harness, cases).run()).check()


class BatchWithSlowCase(Batch):
    """Behaves as if one more case reached its failpoint only after the others had closed."""

    async def _inject_fault(self) -> None:
        for running in self.all:
            await running.alive.until("left")
        await super()._inject_fault()


async def test_silent_link_heals_without_waiting_for_other_cases(
    crash_harness: CrashHarness,
) -> None:
    case = Case(Scenario.COMMIT, "ledger COMMIT PREPARED", 1, Fault.SILENT)
    (await BatchWithSlowCase(crash_harness, [case]).run()).check()
