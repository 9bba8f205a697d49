"""Run the journal conformance suite against every log, and against the planted bugs."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import tests.integration.conformance.journal_suite_commits  # adds its checks
import tests.integration.conformance.journal_suite_due
import tests.integration.conformance.journal_suite_search  # noqa: F401
from syncpoint.coordinator.log.journal import SagaUndecided
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.log.state import JournalState, LogState
from tests.integration.conformance.implementations import IMPLEMENTATIONS, check_cases
from tests.integration.conformance.journal_suite import JOURNAL_CHECKS
from tests.integration.conformance.log_suite import LogHarness
from tests.integration.conformance.planted_journal_bugs import (
    JOURNAL_STATE_BUGS,
    LOG_BUGS,
    STATE_BUGS,
)

# `make ballots SUITES=1` runs it in several databases too, while they are killed.
KINDS = [kind for kind in IMPLEMENTATIONS if kind != "paxos"]


@pytest.fixture
async def harness(request: pytest.FixtureRequest) -> AsyncIterator[LogHarness]:
    harness = IMPLEMENTATIONS[request.param](request)
    yield harness
    await harness.close()


@pytest.mark.parametrize(
    ("harness", "name"), check_cases(KINDS, JOURNAL_CHECKS), indirect=["harness"]
)
async def test_journal_conformance(harness: LogHarness, name: str) -> None:
    await JOURNAL_CHECKS[name](harness)


@pytest.mark.parametrize("bug", list(JOURNAL_STATE_BUGS))
async def test_journal_suite_detects_journal_state_bug(bug: type[JournalState]) -> None:
    state = new_log_state()
    state.sagas = bug()
    await _assert_check_fails(LogHarness(lambda: MemoryLog(state)), JOURNAL_STATE_BUGS[bug])


@pytest.mark.parametrize("bug", list(STATE_BUGS))
async def test_journal_suite_detects_log_state_bug(bug: type[LogState]) -> None:
    state = bug(new_log_state().identity)
    await _assert_check_fails(LogHarness(lambda: MemoryLog(state)), STATE_BUGS[bug])


@pytest.mark.parametrize("bug", list(LOG_BUGS))
async def test_journal_suite_detects_log_bug(bug: type[MemoryLog]) -> None:
    state = new_log_state()
    await _assert_check_fails(LogHarness(lambda: bug(state)), LOG_BUGS[bug])


async def _assert_check_fails(harness: LogHarness, name: str) -> None:
    with pytest.raises((AssertionError, pytest.fail.Exception, SagaUndecided)):
        await JOURNAL_CHECKS[name](harness)
