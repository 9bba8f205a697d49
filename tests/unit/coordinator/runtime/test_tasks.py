"""Stopping background tasks."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest

from syncpoint.coordinator.runtime.scheduling import RECANCEL_SECONDS, run_concurrently, stop_tasks
from tests.support.virtual_time import virtual


@virtual
async def test_stop_tasks_repeats_a_lost_cancellation():
    async def ignore_twice():
        for _ in range(2):
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()
        await asyncio.Event().wait()

    clock, task = asyncio.get_running_loop().time, asyncio.create_task(ignore_twice())
    await asyncio.sleep(0)
    started = clock()
    await stop_tasks([task])
    assert task.cancelled() and clock() - started == 2 * RECANCEL_SECONDS


@virtual
async def test_stop_tasks_cancels_only_after_the_grace_period():
    quick, slow = (asyncio.create_task(asyncio.sleep(seconds)) for seconds in (1, 3))
    await stop_tasks([quick, slow], grace=2)
    assert not quick.cancelled() and slow.cancelled()


@pytest.mark.parametrize("ending", [asyncio.CancelledError, ValueError])
@virtual
async def test_run_concurrently_waits_for_the_cleanup_of_other_tasks(ending):
    cleaned_up = asyncio.Event()

    async def clean_up_slowly():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(RECANCEL_SECONDS / 2)
            cleaned_up.set()

    async def end():
        if ending is ValueError:
            raise ValueError
        caller.cancel()

    caller = asyncio.create_task(run_concurrently(clean_up_slowly(), end()))
    with pytest.raises(ending):
        await caller
    assert cleaned_up.is_set()
