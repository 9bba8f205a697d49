"""Finished sagas are purged from the log and the barrier tables after their retention."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest

from syncpoint import Coordinator, Settings, TransactionError
from syncpoint.coordinator.barrier import BarrierRow
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, SagaStart, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.journal.retention import PURGE_BATCH_SIZE, SagaPurgeResult, purge_sagas
from tests.support.servers.postgres import query

DAY_MS = 86_400_000


async def test_purge_removes_expired_sagas_and_barrier_rows(
    database: str, second_database: str, tmp_path: Path
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    accounts, other = PostgreSQL("accounts", database), PostgreSQL("other", second_database)
    query(second_database, f"DROP TABLE IF EXISTS {TABLE}")  # no step ever needed one there
    settings = Settings(saga_retention=86_400.0)
    async with Coordinator(
        f"sqlite:///{tmp_path}/log.db",
        cluster="shop",
        participants=[accounts, other],
        settings=settings,
    ) as coordinator:
        journal = coordinator._require_engine().log
        await accounts.barriers.create()
        old, long, late = [
            RunId(id_floor(now_ms() - days * DAY_MS)) for days in (5, 4, 3)
        ]  # `long` is still running
        await start_sagas(journal, accounts, [old, long, late])
        for run in (old, late):
            await journal.append(run, 0, b"done", ended_ms=now_ms() - 2 * DAY_MS)
        assert await purge_sagas(coordinator, journal) == SagaPurgeResult(2, {})
        assert barrier_runs(database) == [long], "a long saga keeps only its own rows"
        assert await accounts.barriers.close(BarrierRow(long, "book", "step")) is None
        await journal.append(long, 0, b"done", ended_ms=now_ms() - DAY_MS - 1)
        assert await purge_sagas(coordinator, journal) == SagaPurgeResult(1, {})
        assert barrier_runs(database) == []
        with pytest.raises(TransactionError, match="have been purged"):
            await accounts.barriers.close(BarrierRow(late, "book", "step"))


async def test_purge_works_in_batches_and_reports_failing_database(
    database: str, tmp_path: Path
) -> None:
    query(database, f"DROP TABLE IF EXISTS {TABLE}")
    accounts = PostgreSQL("accounts", database)
    url = f"sqlite:///{tmp_path}/log.db"
    async with Coordinator(url, cluster="shop", participants=[accounts]) as coordinator:
        journal = coordinator._require_engine().log
        await accounts.barriers.create()
        runs = [RunId(id_floor(now_ms() - 2 * DAY_MS + n)) for n in range(PURGE_BATCH_SIZE + 5)]
        await start_sagas(journal, accounts, runs)
        for run in runs:
            await journal.append(run, 0, b"done", ended_ms=now_ms() - 2 * DAY_MS)
        query(database, f"ALTER TABLE {TABLE} RENAME TO away")
        query(database, f"CREATE VIEW {TABLE} AS SELECT * FROM away WHERE 1 / 0 = 1")
        result = await purge_sagas(coordinator, journal)
        assert result.sagas == len(runs) and list(result.errors) == ["accounts"]
        query(database, f"DROP VIEW {TABLE}")
        query(database, f"ALTER TABLE away RENAME TO {TABLE}")
        assert await purge_sagas(coordinator, journal) == SagaPurgeResult(0, {})
    assert barrier_runs(database) == []


async def start_sagas(journal: Journal, accounts: PostgreSQL, runs: Sequence[RunId]) -> None:
    """Start sagas, and fence one step of each."""
    for run in runs:
        await journal.start_saga(SagaStart(run, run, "place_order"))
        await accounts.barriers.close(BarrierRow(run, "book", "step"))


def barrier_runs(url: str) -> list[str]:
    records = query(url, f"SELECT run::text FROM {TABLE} WHERE operation <> '' ORDER BY run")
    return [str(run) for (run,) in records]
