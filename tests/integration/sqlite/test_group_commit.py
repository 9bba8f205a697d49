"""Concurrent calls on an SQLite log share its writes, and none is lost."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from syncpoint.coordinator.log.base import Proposal, ProposalResult
from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import ABORT, TransactionId
from tests.conformance.log_suite import Place, stands


@pytest.fixture
def place(tmp_path: Path) -> Place:
    return Place(lambda: SQLiteLog(tmp_path / "log.db"))


def ask(log: SQLiteLog, ids: Sequence[TransactionId]) -> list[asyncio.Future[ProposalResult]]:
    return [log.propose(Proposal(transaction, ABORT)) for transaction in ids]


async def opened(harness: Place) -> tuple[SQLiteLog, list[TransactionId]]:
    log = await harness.open()
    assert isinstance(log, SQLiteLog)
    return log, [harness.draw() for _ in range(100)]


async def all_stand(harness: Place, ids: Sequence[TransactionId]) -> None:
    """Assert that a newly opened handle finds all the records."""
    log = await harness.open()
    assert [(await log.read(transaction)).record is not None for transaction in ids] == [
        True
    ] * len(ids)
    await harness.close()


async def test_what_is_asked_during_a_write_shares_the_next_one(place: Place) -> None:
    log, ids = await opened(place)
    before = log.statistics.write_transactions
    assert all(stands(result).created for result in await asyncio.gather(*ask(log, ids)))
    assert log.statistics.write_transactions - before == 2, (
        "the first proposal is written without delay"
    )
    await place.close()


async def test_closing_waits_for_what_waits_for_others(place: Place) -> None:
    log, ids = await opened(place)
    await asyncio.gather(*ask(log, ids[:50]))
    waiting = ask(log, ids[50:])
    await log.close()
    assert all(future.done() and stands(future.result()).created for future in waiting)
    await all_stand(place, ids)


async def test_what_was_asked_is_written_though_its_caller_went(place: Place) -> None:
    log, ids = await opened(place)
    await asyncio.gather(*ask(log, ids[:50]))
    for future in ask(log, ids[50:]):
        future.cancel()
    await place.close()
    await all_stand(place, ids)


def test_one_log_on_several_event_loops_in_turn(place: Place) -> None:
    log, ids = asyncio.run(opened(place))

    async def propose(part: Sequence[TransactionId]) -> None:
        assert all(stands(result).created for result in await asyncio.gather(*ask(log, part)))

    asyncio.run(propose(ids[:50]))
    asyncio.run(propose(ids[50:]))
    asyncio.run(place.close())
    asyncio.run(all_stand(place, ids))
