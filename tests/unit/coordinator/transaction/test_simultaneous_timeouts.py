"""Thousands of deadlines that pass together leave the event loop to other work in between."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from functools import partial

import pytest

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.runtime.scheduling import DeadlineTimer
from syncpoint.testing import Memory
from tests.support.virtual_time import advance_clock, virtual_clock

pytestmark = virtual_clock

CALLS = 2000
MAX_PER_ITERATION = 200


class IterationCounter:
    """Counts events by the iteration of the event loop in which they occur."""

    def __init__(self) -> None:
        self.counts: Counter[int] = Counter()
        self._iteration = 0

    def add(self) -> None:
        if not self.counts[self._iteration]:
            asyncio.get_running_loop().call_soon(self._advance)
        self.counts[self._iteration] += 1

    def _advance(self) -> None:
        self._iteration += 1


class CountedDeadline(float):
    """A deadline that counts how often the timer compares it with the time."""

    comparisons = 0

    def __le__(self, other: float) -> bool:
        CountedDeadline.comparisons += 1
        return super().__le__(other)


@pytest.mark.parametrize("needs_slot", [False, True], ids=["timeouts", "rejections"])
async def test_few_transactions_end_in_one_iteration(needs_slot):
    stock = Memory("stock")
    ended = IterationCounter()
    messages = []

    async def call(number):
        try:
            async with coordinator.transaction(timeout=5):
                if needs_slot:
                    await stock.put(str(number), 1)
                await asyncio.Event().wait()
        except TransactionAborted as error:
            ended.add()
            messages.append(str(error))
            advance_clock(0.0005)  # the CPU time of a timeout

    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        await asyncio.gather(*map(call, range(CALLS)))

    assert ended.counts.total() == CALLS
    assert max(ended.counts.values()) <= MAX_PER_ITERATION
    if not needs_slot:
        assert not [message for message in messages if "was blocked" in message]


async def test_ten_thousand_deadlines_fire_in_order_over_many_iterations():
    loop = asyncio.get_running_loop()
    timer = DeadlineTimer(loop)
    iterations = IterationCounter()
    fired = []

    def fire(number):
        iterations.add()
        fired.append(number)

    for number in range(10_000):
        timer.set(number, loop.time() + 5, partial(fire, number))
    await asyncio.sleep(6)

    assert fired == list(range(10_000))
    assert max(iterations.counts.values()) <= MAX_PER_ITERATION


async def test_work_for_successive_deadlines_is_linear():
    loop = asyncio.get_running_loop()
    timer = DeadlineTimer(loop)
    CountedDeadline.comparisons = 0
    fired = []

    for number in range(CALLS):
        deadline = CountedDeadline(loop.time() + 5 + number / 1000)
        timer.set(number, deadline, partial(fired.append, number))
    await asyncio.sleep(10)

    assert len(fired) == CALLS
    assert CountedDeadline.comparisons < 20 * CALLS


@pytest.mark.parametrize("keys", [10, 1000])
async def test_deadlines_fire_on_time_while_others_are_moved_and_cleared(keys):
    loop = asyncio.get_running_loop()
    timer = DeadlineTimer(loop)
    rng = random.Random(keys)
    expected = {}
    delays = []

    def fire(key):
        delays.append(loop.time() - expected.pop(key, float("inf")))

    for _ in range(3000):
        key = rng.randrange(keys)
        if rng.random() < 0.2:
            timer.clear(key)
            expected.pop(key, None)
        else:
            expected[key] = loop.time() + rng.choice([0.01, 1, 10]) * rng.random()
            timer.set(key, expected[key], partial(fire, key))
        await asyncio.sleep(rng.random() / 100)
    await asyncio.sleep(11)

    assert not expected
    assert delays
    assert all(0 <= delay < 1e-6 for delay in delays)
