"""Group commit delay: measured in event loop iterations, and bounded in time."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from syncpoint.coordinator.log.group_commit import MAX_ITERATIONS, CommitDelay


async def iterations_waited(delay: CommitDelay) -> int:
    left = asyncio.Event()
    delay.wait(left.set)
    for turn in count():
        if left.is_set():
            return turn
        await asyncio.sleep(0)
    raise AssertionError


async def test_single_writer_never_waits() -> None:
    assert await iterations_waited(CommitDelay()) == 0


async def test_delay_grows_with_previous_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        asyncio.get_running_loop(), "time", lambda: 0.0
    )  # loop iterations may be slow here
    delay, waited = CommitDelay(), []
    for delay.siblings in (0, 1, 2, 100, 1_000):
        waited.append(await iterations_waited(delay))
    assert waited == sorted(waited)
    assert 0 < waited[1] < waited[2] < waited[3] == waited[4] == MAX_ITERATIONS


async def test_slow_loop_iterations_shorten_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    delay, clock = CommitDelay(), count()
    delay.siblings = 100
    monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: next(clock) / 1_000)
    assert await iterations_waited(delay) <= 3
