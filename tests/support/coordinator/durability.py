"""Check that a log keeps every decision that it acknowledged while its servers were failing."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import Decision, TransactionId, Verdict
from tests.integration.conformance.log_suite import LogHarness
from tests.support.waiting import until

PROPOSERS = 8


async def assert_acknowledged_decisions_survive(
    url: str, disturb: Callable[[], Awaitable[object]]
) -> None:
    """Inject a fault under concurrent proposals, then read back every acknowledged decision."""
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    acknowledged: list[TransactionId] = []
    is_disturbed = asyncio.Event()

    async def propose() -> None:
        after = 0
        while after < 3:
            transaction, was_after = harness.draw(), is_disturbed.is_set()
            try:
                await log.propose(Proposal(transaction, Decision(Verdict.COMMIT)))
            except LogUnavailable:
                continue
            acknowledged.append(transaction)
            after += was_after

    async def inject_fault() -> None:
        await until(lambda: len(acknowledged) >= 50)
        await disturb()
        is_disturbed.set()

    try:
        async with asyncio.timeout(90), asyncio.TaskGroup() as group:
            group.create_task(inject_fault())
            for _ in range(PROPOSERS):
                group.create_task(propose())
        for transaction in acknowledged:
            assert (await log.read(transaction)).record is not None
    finally:
        await harness.close()
