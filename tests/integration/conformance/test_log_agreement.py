"""Differential test: persistent logs match the in-memory reference for random calls."""

from __future__ import annotations

from random import Random

import pytest

from syncpoint.coordinator.log.base import Log
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.state import LogState
from tests.integration.conformance.implementations import HISTORIES, IMPLEMENTATIONS
from tests.integration.conformance.log_calls import CALLS, CallGenerator, call_outcome, read_all
from tests.support.assertions import assert_equal


@pytest.mark.parametrize(("kind", "compare_interval", "seed"), HISTORIES)
async def test_log_matches_reference(
    kind: str, compare_interval: int, seed: int, request: pytest.FixtureRequest
) -> None:
    harness = IMPLEMENTATIONS[kind](request)
    log = await harness.open()
    assert harness.identity is not None
    reference: Log = MemoryLog(LogState(harness.identity))
    await reference.open()
    generator = CallGenerator(harness, Random(seed))
    result_types: set[object] = set()
    for number in range(CALLS):
        call = generator.call()
        expected = await call_outcome(call, reference)
        assert await call_outcome(call, log) == expected, number
        result_types.add(type(expected).__name__)
        if number % compare_interval == 0:
            assert_equal(
                await read_all(log, generator), await read_all(reference, generator), number
            )
    assert result_types >= {
        "Recorded",
        "BelowHorizon",
        "ClaimHeld",
        "KeyState",
        "Verdict",
        "RecordPage",
    }
    assert "LockNotHeld" in result_types
    await harness.close()
