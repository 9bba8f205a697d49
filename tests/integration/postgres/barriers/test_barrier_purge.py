"""A saga that stays in the log keeps its own barrier rows, and no others."""

from __future__ import annotations

import asyncio
import random

import pytest

from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.model import RunId, SagaStart, id_floor
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from syncpoint.saga.journal import retention
from tests.support.participants.postgres.barriers import accounts, balance, connected, take
from tests.support.servers.postgres import query
from tests.support.waiting import until

__all__ = ["accounts"]

RUNS = [RunId(id_floor(1_750_000_000_000 + number)) for number in range(12)]
ROWS = [BarrierRow(run, "take", "step") for run in RUNS]


@pytest.fixture
async def log(accounts, database):
    """A log in which run 0 has not begun, and runs 1 to 9 each have a barrier row."""
    log = MemoryLog()
    await log.open()
    await log.start_saga(SagaStart("next year", RUNS[0], "renewal"))
    for row in ROWS[1:10]:
        await log.start_saga(SagaStart(row.run, row.run, "order"), b"first")
        await take(accounts, database, row)
    return log


async def purge(accounts, log, *numbers, cursor=None):
    for number in numbers:
        await log.append(RUNS[number], min(number, 1), b"last", ended_ms=1)
    await log.forget_sagas(100, ended_before_ms=2)
    return await retention.purge_barrier_rows(accounts.barriers, log, RUNS[10], 2, cursor)


def list_kept(database):
    rows = query(database, f"SELECT run::text FROM {TABLE} WHERE operation <> '' ORDER BY run")
    return [RUNS.index(run) for (run,) in rows]


def count_ranges(database):
    return len(query(database, f"SELECT 1 FROM {TABLE} WHERE operation = '' AND step <> ''"))


async def test_purge_passes_remaining_runs_and_rejects_late_steps(accounts, database, log):
    await purge(accounts, log, 1, 2, 3, 5, 6, 7, 8, 9)
    assert list_kept(database) == [4]
    for number in (1, 3, 5, 9):
        with pytest.raises(TransactionError, match="have been purged"):
            await take(accounts, database, ROWS[number])
    assert await take(accounts, database, ROWS[4], amount=5) == b"took 1"
    for number in (0, 10):
        assert await take(accounts, database, ROWS[number], amount=5) == b"took 5"
    assert balance(database) == 81


async def test_run_that_awaits_a_last_resource_can_still_begin(accounts, database, log):
    run = RunId(RUNS[1][:-1] + "1")
    log.state.sagas.begin([SagaStart("undecided", run, "order")], id_floor(1))
    await purge(accounts, log, *range(1, 10))
    assert list_kept(database) == []
    assert await take(accounts, database, BarrierRow(run, "take", "step")) == b"took 1"


async def test_purge_resumes_after_many_remaining_runs(accounts, database, log, monkeypatch):
    monkeypatch.setattr(retention, "PAGE_SIZE", 2)
    monkeypatch.setattr(retention, "MAX_KEPT_RUNS", 4)
    cursor = await purge(accounts, log, 1, 2, 8)
    assert list_kept(database) == [3, 4, 5, 6, 7, 8, 9]
    assert await purge(accounts, log, cursor=cursor) is None
    assert list_kept(database) == [3, 4, 5, 6, 7, 9]


async def test_ranges_merge_and_go_when_the_horizon_passes(accounts, database, log):
    for numbers, ranges in (((2, 4, 6), 3), ((3,), 2), ((1, 5, 7), 1), ((0,), 0)):
        await purge(accounts, log, *numbers)
        assert count_ranges(database) == ranges
    assert list_kept(database) == [8, 9]


@pytest.mark.parametrize("seed", range(4))
async def test_overlapping_ranges_reject_exactly_their_runs(accounts, seed):
    rng = random.Random(seed)
    purged = set()
    for _ in range(6):
        low, high = sorted(rng.sample(range(len(RUNS)), 2))
        await accounts.barriers._forget_between(RUNS[low], RUNS[high], 100)
        purged.update(ROWS[low + 1 : high])
        for row in ROWS:
            if row in purged:
                with pytest.raises(TransactionError, match="have been purged"):
                    await accounts.barriers.close(row)
            else:
                assert await accounts.barriers.close(row) is None


async def test_step_that_waits_for_the_deletion_of_its_row_is_rejected(accounts, database, log):
    table = await accounts.barriers._get_table()
    async with connected(database) as purger:
        await purger.execute(table.add_range_sql(RUNS[0], RUNS[2]))
        await purger.execute(table.delete_sql(RUNS[2], 100, RUNS[0]))
        late = asyncio.create_task(take(accounts, database, ROWS[1]))
        await until(lambda: query(database, "SELECT 1 FROM pg_locks WHERE NOT granted"))
    with pytest.raises(TransactionError, match="have been purged"):
        await late
    assert balance(database) == 91
