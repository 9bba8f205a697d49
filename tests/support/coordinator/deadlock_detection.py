"""Deadlock detection acts in the test process only for tests that use `deadlock_detection`.

On a slow machine any statement can outlast `deadlock_timeout`. The detector's queries, connections
and log requests would then appear at random among those that a test counts, holds or drops, and its
aborts would race with the timeouts that a test expects. Subprocesses keep the default.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from syncpoint.coordinator.engine.deadlocks.detector import DeadlockDetector
from syncpoint.coordinator.engine.deadlocks.wait_graph import WaitReport

detects_deadlocks = pytest.mark.usefixtures("deadlock_detection")

_build_report = DeadlockDetector._build_report


@pytest.fixture(autouse=True, scope="session")
def no_lock_wait_queries() -> Iterator[None]:
    """Let detectors watch their transactions, but find no waits and do no I/O."""

    async def report_nothing(*arguments: object) -> tuple[WaitReport, dict, bool]:
        return WaitReport(), {}, False

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeadlockDetector, "_build_report", report_nothing)
        yield


@pytest.fixture
def deadlock_detection() -> Iterator[None]:
    """Detect deadlocks as in production."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(DeadlockDetector, "_build_report", _build_report)
        yield
