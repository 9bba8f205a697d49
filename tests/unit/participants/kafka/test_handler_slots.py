"""How long a partition whose attempt has failed slowly leaves the slots to the others."""

from __future__ import annotations

import asyncio
from collections import Counter

import pytest

from syncpoint.participants.kafka.consumer.scheduling import HandlerSlots
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

TIMEOUT = 30


async def count_seconds(size, failing, idle_seconds):
    """Return the time in handlers of each failing partition, and of a healthy one."""
    slots = HandlerSlots(size)
    used = Counter()

    async def consume(name, seconds, failed_seconds, pause):
        while True:
            await slots.yield_to_backlog(failed_seconds)
            async with slots.hold(failed_seconds):
                await asyncio.sleep(seconds)
            used[name] += seconds
            await asyncio.sleep(pause)

    partitions = [consume(number, TIMEOUT, TIMEOUT, 0.1) for number in range(failing)]
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(20 * TIMEOUT):
            await asyncio.gather(consume("healthy", 0.1, 0, idle_seconds), *partitions)
    return used


@pytest.mark.parametrize(("size", "failing"), [(1, 1), (1, 3), (2, 5)])
async def test_backlog_gets_as_much_time_as_each_failing_partition(size, failing):
    used = await count_seconds(size, failing, 0)
    assert len(used) == failing + 1
    assert min(used.values()) >= 0.7 * max(used.values())


async def test_retry_does_not_wait_for_partitions_that_have_caught_up():
    assert (await count_seconds(1, 1, 0.95))[0] >= 18 * TIMEOUT


async def test_retry_does_not_wait_forever_for_a_hung_retry():
    slots = HandlerSlots(1)
    async with slots.hold(TIMEOUT), asyncio.timeout(20 * TIMEOUT):
        await slots.yield_to_backlog(TIMEOUT)
