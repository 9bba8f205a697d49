"""A surge: requests arrive at one process at a set rate, whatever its responses."""

from __future__ import annotations

import asyncio
import itertools
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.faults.timing import pace
from tests.faults.torture.soak.checker import SURGE_PERIOD, Surge
from tests.faults.torture.soak.model import SURGE_CAPACITY, SURGE_TIMEOUT, Request
from tests.faults.torture.soak.operator_commands import run_command
from tests.faults.torture.soak.single.environment import ServiceSlot, SingleEnvironment
from tests.faults.torture.soak.single.workload import SingleWorkload
from tests.support.waiting import until

RATE = 4 * SURGE_CAPACITY
ONSET_SECONDS = 2 * SURGE_TIMEOUT
"""Long enough for the wait in an unbounded queue to reach the timeout."""
RECOVERY_SECONDS = 3 * SURGE_TIMEOUT
STANDBY_SECONDS = 3.0

_numbers = itertools.count()


async def send_surge(workload: SingleWorkload) -> None:
    async with _surging(workload.stage) as surge:
        await _mark_periods(surge, 3)


async def fail_over_in_surge(workload: SingleWorkload) -> None:
    """Switch the log's server over during a surge. Other bounds count from the promotion."""
    stage = workload.stage
    async with _surging(stage) as surge:
        await _mark_periods(surge, 1)
        async with stage.log_on_standby():
            await pace(STANDBY_SECONDS)
        workload.restart_bounds()
        await pace(RECOVERY_SECONDS)
        await _mark_periods(surge, 2)
    await asyncio.to_thread(_acknowledge_promotions, stage)


@asynccontextmanager
async def _surging(stage: SingleEnvironment) -> AsyncIterator[Surge]:
    """Overload a process that also serves the steady workload, and wait for its last response."""
    surge = Surge()
    stage.round.surge = surge
    async with asyncio.TaskGroup() as group:
        clients = group.create_task(_send_requests(stage.oldest[0], surge))
        await pace(ONSET_SECONDS)
        yield surge
        clients.cancel()
    await until(lambda: len(surge.commits) + len(surge.failures) == surge.requests)


async def _send_requests(slot: ServiceSlot, surge: Surge) -> None:
    start = time.monotonic()
    while True:
        slot.send(Request("surge", f"surge/{next(_numbers)}"))
        surge.requests += 1
        await pace(start + surge.requests / RATE - time.monotonic())


async def _mark_periods(surge: Surge, count: int) -> None:
    for _ in range(count):
        surge.periods.append(time.monotonic())
        await pace(SURGE_PERIOD)


def _acknowledge_promotions(stage: SingleEnvironment) -> None:
    """Leave any other incident, so that the overview reports it."""
    for incident in json.loads(run_command(stage, "list").stdout)["incidents"]:
        if incident["kind"] == "promoted":
            result = run_command(stage, "forget", incident["gid"], "--reason", "planned")
            assert result.returncode == 0, result
