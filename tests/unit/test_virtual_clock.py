"""The virtual clock on which the unit tests run."""

from __future__ import annotations

import asyncio
import threading
import time

import pytest

from syncpoint.coordinator.engine import engine
from syncpoint.coordinator.model import id_time_ms
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


@pytest.fixture
async def fixture_loop():
    await asyncio.sleep(3600)
    return asyncio.get_running_loop()


async def test_fixtures_share_the_virtual_loop(fixture_loop):
    assert fixture_loop is asyncio.get_running_loop()


async def test_clocks_and_ids_follow_the_loop():
    started, started_ms = time.monotonic(), engine.now_ms()
    await asyncio.sleep(3600)
    assert time.monotonic() - started == 3600
    assert engine.now_ms() - started_ms == pytest.approx(3_600_000, abs=1)
    ids = [str(engine.uuid7()) for _ in range(10)]
    assert ids == sorted(ids)
    assert id_time_ms(ids[0]) == engine.now_ms()


async def test_clock_does_not_jump_while_a_thread_works():
    loop, done = asyncio.get_running_loop(), asyncio.Event()

    def work():
        time.sleep(0.02)
        loop.call_soon_threadsafe(done.set)

    async with asyncio.timeout(3600):
        await asyncio.to_thread(time.sleep, 0.02)
        threading.Thread(target=work).start()
        await done.wait()
    await asyncio.sleep(3600)
