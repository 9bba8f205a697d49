"""Run the journal conformance suite against every log, and against the planted bugs."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

import tests.conformance.journal_suite_commits  # noqa: F401  adds its checks
from syncpoint.coordinator.log.journal import SagaUndecided
from syncpoint.coordinator.log.journal_state import JournalState
from syncpoint.coordinator.log.memory import MemoryLog, new_log_state
from syncpoint.coordinator.log.state import LogState
from tests.conformance.journal_suite import JOURNAL_CHECKS
from tests.conformance.log_suite import Place
from tests.conformance.planted_journal_bugs import LOGS, REGISTERS, SAGA_REGISTERS
from tests.conformance.test_log import IMPLEMENTATIONS


# `make ballots SUITES=1` runs it in several databases too, while they are killed.
@pytest.fixture(params=[kind for kind in IMPLEMENTATIONS if kind != "paxos"])
async def place(request: pytest.FixtureRequest) -> AsyncIterator[Place]:
    place = IMPLEMENTATIONS[request.param](request)
    yield place
    await place.close()


@pytest.mark.parametrize("name", list(JOURNAL_CHECKS))
async def test_promise(place: Place, name: str) -> None:
    await JOURNAL_CHECKS[name](place)


@pytest.mark.parametrize("bug", list(SAGA_REGISTERS))
async def test_the_suite_finds_journals_that_are(bug: type[JournalState]) -> None:
    state = new_log_state()
    state.sagas = bug()
    await _must_find(Place(lambda: MemoryLog(state)), SAGA_REGISTERS[bug])


@pytest.mark.parametrize("bug", list(REGISTERS))
async def test_the_suite_finds_a_register_that_is(bug: type[LogState]) -> None:
    state = bug(new_log_state().identity)
    await _must_find(Place(lambda: MemoryLog(state)), REGISTERS[bug])


@pytest.mark.parametrize("bug", list(LOGS))
async def test_the_suite_finds_a_log_that_is(bug: type[MemoryLog]) -> None:
    state = new_log_state()
    await _must_find(Place(lambda: bug(state)), LOGS[bug])


async def _must_find(harness: Place, name: str) -> None:
    with pytest.raises((AssertionError, pytest.fail.Exception, SagaUndecided)):
        await JOURNAL_CHECKS[name](harness)
