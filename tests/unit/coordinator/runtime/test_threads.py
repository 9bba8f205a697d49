"""`run_in_thread` reuses idle threads, and never waits for a busy one."""

from __future__ import annotations

import asyncio
import threading
from contextvars import ContextVar

import pytest

from syncpoint.coordinator.runtime import loop_thread
from syncpoint.coordinator.runtime.loop_thread import run_in_thread

VARIABLE: ContextVar[str] = ContextVar("variable", default="unset")


async def test_run_in_thread_reuses_a_thread_without_its_context(monkeypatch):
    monkeypatch.setattr(loop_thread, "IDLE_SECONDS", 300)
    first = await run_in_thread(threading.current_thread)
    await run_in_thread(lambda: VARIABLE.set("set"))
    assert await run_in_thread(VARIABLE.get) == "unset"
    with pytest.raises(TimeoutError):
        await run_in_thread(raise_timeout)
    assert await run_in_thread(threading.current_thread) is first
    monkeypatch.setattr(loop_thread, "IDLE_SECONDS", 0)
    last = await run_in_thread(threading.current_thread)
    await asyncio.to_thread(last.join, 60)
    assert not last.is_alive()


def raise_timeout() -> None:
    raise TimeoutError


async def test_run_in_thread_does_not_wait_for_a_busy_thread():
    barrier = threading.Barrier(3, timeout=60)
    for _ in range(2):
        arrivals = await asyncio.gather(*(run_in_thread(barrier.wait) for _ in range(3)))
        assert sorted(arrivals) == [0, 1, 2]


async def test_run_in_thread_loses_no_call_to_a_thread_that_is_ending(monkeypatch):
    monkeypatch.setattr(loop_thread, "IDLE_SECONDS", 0.0001)
    for number in range(200):
        assert await run_in_thread(number.__neg__) == -number
