"""The waiters for a lock queue in each process, and leave other processes their share."""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress

import pytest

from syncpoint import Coordinator, LockTimeout, LogUnavailable
from syncpoint.coordinator.locks.waiters import PAUSE_SECONDS, TURN_SECONDS
from syncpoint.coordinator.runtime.scheduling import stop_tasks
from syncpoint.testing import lose_response
from tests.support.round_trips import count_calls
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

HOLD_SECONDS = 0.02


@pytest.fixture
async def pair():
    url = f"memory:waiters{time.monotonic_ns()}"
    async with Coordinator(url, cluster="a") as one, Coordinator(url, cluster="a") as other:
        await until(lambda: one._require_engine().cluster.member_count == 2)
        yield one, other


async def hold(coordinator, *names, wait=600.0, seconds=HOLD_SECONDS):
    async with coordinator.lock(*names, wait=wait) as lock:
        await asyncio.sleep(seconds)
        return lock.tokens[names[0]]


@pytest.mark.parametrize("backlog", [500, pytest.param(5000, marks=pytest.mark.long)])
async def test_backlog_is_served_in_order_at_a_constant_cost(pair, backlog):
    one, _ = pair
    calls = count_calls(one._require_engine().log, "read_key", "name_attempt")
    costs = []
    for size in (50, backlog):
        calls.clear()
        tokens = await asyncio.gather(*(hold(one, "a") for _ in range(size)))
        costs.append(calls.total() / size)
    assert costs[1] <= 2 * costs[0]
    assert tokens == sorted(tokens)


async def test_only_process_passes_a_lock_on_without_delay():
    async with Coordinator("memory:", cluster="a") as coordinator:
        began = time.monotonic()
        await asyncio.gather(*(hold(coordinator, "a", seconds=1) for _ in range(10)))
        assert time.monotonic() - began == pytest.approx(10, abs=0.05)


@pytest.mark.parametrize("callers", [2, 50])
async def test_busy_process_leaves_the_lock_to_another_after_its_turn(pair, callers):
    one, other = pair

    async def keep_busy():
        while True:
            await hold(one, "a")

    tasks = [asyncio.create_task(keep_busy()) for _ in range(callers)]
    try:
        for _ in range(5):
            await asyncio.sleep(0.5)
            assert await hold(other, "a", wait=TURN_SECONDS + PAUSE_SECONDS)
    finally:
        await stop_tasks(tasks)


async def test_pause_does_not_time_a_waiter_out_on_a_free_lock(pair):
    one, _ = pair
    holders = [hold(one, "a", seconds=2) for _ in range(2)]
    assert all(await asyncio.gather(*holders, hold(one, "a", wait=4 + PAUSE_SECONDS / 2)))


async def test_pause_ends_although_each_waiter_gives_up_sooner(pair):
    one, _ = pair
    tokens = []

    async def try_briefly(delay):
        await asyncio.sleep(delay)
        with suppress(TimeoutError):
            async with asyncio.timeout(PAUSE_SECONDS / 2):
                tokens.append(await hold(one, "a", seconds=0))

    holders = [hold(one, "a", seconds=2) for _ in range(2)]
    await asyncio.gather(*holders, *(try_briefly(3.9 + n / 20) for n in range(20)))
    assert len(tokens) >= 10


@pytest.mark.parametrize("wait", [0, 3])
async def test_queued_waiter_times_out_on_time_and_frees_its_other_names(pair, wait):
    one, other = pair
    async with other.lock("b"):
        first = asyncio.create_task(hold(one, "b"))
        await until(lambda: one._require_engine().reporter.awaited_locks)
        began = time.monotonic()
        with pytest.raises(LockTimeout, match="is held by process"):
            await hold(one, "a", "b", wait=wait)
        assert time.monotonic() - began == pytest.approx(wait, abs=0.05)
        assert await hold(one, "a", wait=1)
    assert await first


@pytest.mark.parametrize("iterations", range(8))
async def test_waiter_cancelled_during_a_handover_does_not_stall_the_queue(pair, iterations):
    one, _ = pair
    async with one.lock("a"):
        tasks = [asyncio.create_task(hold(one, "a")) for _ in range(4)]
        await asyncio.sleep(1)
    for _ in range(iterations):
        await asyncio.sleep(0)
    await stop_tasks(tasks[::2])
    async with asyncio.timeout(1):
        assert await tasks[1] < await tasks[3]


async def test_failed_first_waiter_does_not_stall_the_queue(pair):
    one, other = pair
    async with other.lock("a"):
        first, second = (asyncio.create_task(hold(one, "a")) for _ in range(2))
        await asyncio.sleep(1)
        with lose_response(one, "read_key"), pytest.raises(LogUnavailable):
            await first
    async with asyncio.timeout(1):
        assert await second


async def test_backlogs_with_overlapping_names_do_not_deadlock(pair):
    groups = ["ab", "cb", "ca", "b", "cba"] * 10
    async with asyncio.timeout(60):
        assert all(await asyncio.gather(*(hold(each, *names) for names in groups for each in pair)))
