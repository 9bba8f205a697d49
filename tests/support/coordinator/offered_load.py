"""Calls that arrive at a set rate, whatever their results. For the virtual clock."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from syncpoint import TransactionError


async def measure_success_rate(
    call: Callable[[int], Awaitable[object]], rate: int, seconds: int
) -> float:
    """Start `rate` calls per second, and return the successes per second in the last third."""
    clock = asyncio.get_running_loop().time
    end = clock() + seconds
    successes = 0

    async def run(number: int) -> None:
        nonlocal successes
        try:
            await call(number)
        except TransactionError:
            return
        successes += end - seconds / 3 <= clock() < end

    async with asyncio.TaskGroup() as group:
        for number in range(rate * seconds):
            group.create_task(run(number))
            await asyncio.sleep(1 / rate)  # timing: its callers use the virtual clock
    return successes / (seconds / 3)
