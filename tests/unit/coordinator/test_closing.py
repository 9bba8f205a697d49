"""`Coordinator.close` waits for a slow log, and gives up on one that does not respond."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator
from syncpoint.coordinator.log.base import CompletionRecord
from syncpoint.coordinator.model import BranchId
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.mark.parametrize(("latency", "expected"), [(4, ["finish", "close"]), (3600, [])])
async def test_close_waits_for_the_log_within_its_limit(latency, expected, monkeypatch):
    coordinator = Coordinator("memory:", cluster="shop")
    await coordinator.open()
    engine, completed = coordinator._require_engine(), []
    for name in ("finish", "close"):

        async def respond(*_, name=name):
            await asyncio.sleep(latency)
            completed.append(name)

        monkeypatch.setattr(engine.log, name, respond)
    engine.completions.record(CompletionRecord(engine.ids.generate(), BranchId("1" * 16)))
    async with asyncio.timeout(15):
        await coordinator.close()
    assert completed == expected and coordinator.is_closed
