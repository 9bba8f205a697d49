"""Run the log conformance suite against every decision log, and against the planted bugs."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import tests.integration.conformance.log_suite_freeze
import tests.integration.conformance.log_suite_housekeeping
import tests.integration.conformance.log_suite_keys
import tests.integration.conformance.log_suite_locks  # noqa: F401
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.log.state import LogState
from tests.integration.conformance.implementations import IMPLEMENTATIONS, check_cases
from tests.integration.conformance.log_suite import CHECKS, LogHarness
from tests.integration.conformance.planted_log_bugs import LOG_BUGS, STATE_BUGS
from tests.support.uvloop_reruns import long_on_uvloop

CONNECTION_CHECKS = (
    "racing_proposals_agree",
    "scan_is_paginated_in_id_order",
    "cancelled_proposal_is_still_written",
    "close_finishes_accepted_writes",
    "close_is_idempotent_and_rejects_later_calls",
    "reopening_keeps_everything",
    "freeze_holds_or_detects_decisions",
)
"""The checks that depend most on a log's connection handling."""


@pytest.fixture
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[LogHarness]:
    harness = IMPLEMENTATIONS[request.param](request)
    yield harness
    await harness.close()


@long_on_uvloop
@pytest.mark.parametrize(
    ("harness", "name"),
    check_cases(IMPLEMENTATIONS, CHECKS, CONNECTION_CHECKS),
    indirect=["harness"],
)
async def test_log_conformance(harness: LogHarness, name: str) -> None:
    await CHECKS[name](harness)


@pytest.mark.parametrize("bug", list(STATE_BUGS))
async def test_log_suite_detects_state_bug(bug: type[LogState]) -> None:
    state = bug(new_log_state().identity)
    await _assert_check_fails(LogHarness(lambda: MemoryLog(state)), STATE_BUGS[bug])


@pytest.mark.parametrize("bug", list(LOG_BUGS))
async def test_log_suite_detects_log_bug(bug: type[MemoryLog]) -> None:
    state = new_log_state()
    await _assert_check_fails(LogHarness(lambda: bug(state)), LOG_BUGS[bug])


async def _assert_check_fails(harness: LogHarness, name: str) -> None:
    with pytest.raises((AssertionError, pytest.fail.Exception)):
        await CHECKS[name](harness)
