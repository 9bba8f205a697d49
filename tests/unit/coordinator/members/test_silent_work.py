"""The work of dead members is kept for a limited time, and only up to a limit."""

from __future__ import annotations

from syncpoint.coordinator.members.base import InFlightTransaction
from syncpoint.coordinator.members.silent_work import (
    MAX_TRANSACTIONS,
    OVERDUE_BRANCH_SECONDS,
    SilentWork,
)

FLIGHT = InFlightTransaction("transaction", 30.0, "active")


def test_earlier_crash_leaves_room_for_a_frozen_member():
    work = SilentWork()
    work.remember({"crashed": [FLIGHT] * (MAX_TRANSACTIONS + 1)}, 0)
    assert work.list_current(0) == {"crashed": [FLIGHT] * MAX_TRANSACTIONS}
    work.remember({"frozen": [FLIGHT]}, 0)
    assert work.list_current(0) == {"frozen": [FLIGHT]}


def test_work_expires_once_recovery_has_ended_its_sessions():
    work = SilentWork()
    work.remember({"frozen": [FLIGHT]}, 0)
    expires_ms = int((FLIGHT.seconds_left + OVERDUE_BRANCH_SECONDS) * 1000)
    assert work.list_current(expires_ms - 1)
    assert not work.list_current(expires_ms)
