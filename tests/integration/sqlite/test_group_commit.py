"""Concurrent calls on an SQLite log share its writes, and none is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import ABORT, TransactionId
from tests.integration.conformance.log_suite import LogHarness, assert_recorded


@pytest.fixture
def harness(tmp_path: Path) -> LogHarness:
    return LogHarness(lambda: SQLiteLog(tmp_path / "log.db"))


def propose_aborts(
    log: SQLiteLog, ids: Sequence[TransactionId]
) -> list[asyncio.Future[ProposalResult]]:
    return [log.propose(Proposal(transaction, ABORT)) for transaction in ids]


async def opened(harness: LogHarness) -> tuple[SQLiteLog, list[TransactionId]]:
    log = await harness.open()
    assert isinstance(log, SQLiteLog)
    return log, [harness.draw() for _ in range(100)]


async def assert_all_recorded(harness: LogHarness, ids: Sequence[TransactionId]) -> None:
    """Assert that a newly opened handle finds all the records."""
    log = await harness.open()
    assert [(await log.read(transaction)).record is not None for transaction in ids] == [
        True
    ] * len(ids)
    await harness.close()


async def test_proposals_during_write_share_next_write(harness: LogHarness) -> None:
    log, ids = await opened(harness)
    before = log.statistics.write_transactions
    assert all(
        assert_recorded(result).created
        for result in await asyncio.gather(*propose_aborts(log, ids))
    )
    assert log.statistics.write_transactions - before == 2, (
        "the first proposal is written without delay"
    )
    await harness.close()


async def test_close_flushes_delayed_proposals(harness: LogHarness) -> None:
    log, ids = await opened(harness)
    await asyncio.gather(*propose_aborts(log, ids[:50]))
    waiting = propose_aborts(log, ids[50:])
    await log.close()
    assert all(future.done() and assert_recorded(future.result()).created for future in waiting)
    await assert_all_recorded(harness, ids)


async def test_cancelled_proposals_are_still_written(harness: LogHarness) -> None:
    log, ids = await opened(harness)
    await asyncio.gather(*propose_aborts(log, ids[:50]))
    for future in propose_aborts(log, ids[50:]):
        future.cancel()
    await harness.close()
    await assert_all_recorded(harness, ids)


def test_log_works_on_successive_event_loops(harness: LogHarness) -> None:
    log, ids = asyncio.run(opened(harness))

    async def propose(part: Sequence[TransactionId]) -> None:
        assert all(
            assert_recorded(result).created
            for result in await asyncio.gather(*propose_aborts(log, part))
        )

    asyncio.run(propose(ids[:50]))
    asyncio.run(propose(ids[50:]))
    asyncio.run(harness.close())
    asyncio.run(assert_all_recorded(harness, ids))
