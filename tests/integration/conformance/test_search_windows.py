"""The saga search across many windows and pages: its results, and the keys that it reads."""

from __future__ import annotations

import time

import pytest

from syncpoint.coordinator.log.journal import RunSearch
from syncpoint.coordinator.log.kv import search as kv_search
from syncpoint.coordinator.log.kv.store import KeyRange
from syncpoint.coordinator.log.postgresql import search as postgresql_search
from syncpoint.coordinator.log.sqlite import journals as sqlite_search
from syncpoint.coordinator.stores.operations import Get
from tests.integration.conformance.implementations import IMPLEMENTATIONS
from tests.integration.conformance.journal_suite_search import saga_search_filters_orders_and_pages
from tests.support.coordinator.job_costs import write_in_bulk
from tests.support.coordinator.optimistic_store import MemoryStore, MemoryStoreState, OptimisticLog
from tests.support.marks import long
from tests.support.saga.many_sagas import StoredSaga, saga_puts

SLOW_KINDS = [long(kind) for kind in ("etcd", "consul", "zookeeper")]
SAGAS = 300


@pytest.mark.long
@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "paxos", "optimistic", *SLOW_KINDS])
async def test_saga_search_across_small_windows(kind, request, monkeypatch):
    monkeypatch.setattr(sqlite_search, "WINDOW_RUNS", 5)
    monkeypatch.setattr(postgresql_search, "MIN_WINDOW_RUNS", 3)
    monkeypatch.setattr(postgresql_search, "MAX_WINDOW_RUNS", 9)
    monkeypatch.setattr(kv_search, "MIN_PAGE_KEYS", 6)
    monkeypatch.setattr(kv_search, "MAX_PAGE_KEYS", 12)
    monkeypatch.setattr(kv_search, "MAX_INDEXED_RUNS", 8)
    monkeypatch.setattr(kv_search, "RUNS_PER_BATCH", 3)
    monkeypatch.setattr(kv_search, "ENTRIES_PER_READ", 2)
    for module in (sqlite_search, postgresql_search):
        monkeypatch.setattr(module, "MAX_SCAN_RUNS", 5)
    monkeypatch.setattr(sqlite_search, "MAX_SCAN_BYTES", 10)
    monkeypatch.setattr(postgresql_search, "MAX_SCAN_BYTES", 200)
    harness = IMPLEMENTATIONS[kind](request)
    try:
        await saga_search_filters_orders_and_pages(harness)
    finally:
        await harness.close()


class RecordingStore(MemoryStore):
    def __init__(self, state: MemoryStoreState) -> None:
        super().__init__(state)
        self.reads: list[tuple[bytes, int]] = []
        """The first key of each read, and the number of pairs that it returned."""

    async def perform(self, txn, **options):
        outcome = await super().perform(txn, **options)
        if all(isinstance(operation, Get) for operation in txn.then):
            self.reads += zip(
                (get.key for get in txn.then), (len(r.pairs) for r in outcome.results), strict=False
            )
        return outcome

    def page_sizes(self, keys: KeyRange) -> list[int]:
        return [size for key, size in self.reads if key.startswith(keys.start)]


class RecordingLog(OptimisticLog):
    def _connect(self) -> RecordingStore:
        return RecordingStore(self._shelf)


@pytest.fixture
async def filled_log(monkeypatch):
    """A log whose oldest saga is compensated, and whose oldest third has ids with `old-`."""
    monkeypatch.setattr(kv_search, "MIN_PAGE_KEYS", 20)
    monkeypatch.setattr(kv_search, "MAX_PAGE_KEYS", 20)
    first_ms, log = time.time_ns() // 1_000_000 - SAGAS * 5000, RecordingLog(MemoryStoreState())
    sagas = (
        StoredSaga(
            f"{'old' if number < SAGAS // 3 else 'new'}-{number}",
            first_ms + number * 5000,
            "completed" if number else "compensated",
        )
        for number in range(SAGAS)
    )
    await log.open()
    await write_in_bulk(log, saga_puts(sagas, log.layout))
    log._client.reads.clear()
    yield log
    await log.close()


async def find_ids(log, **conditions) -> list[str]:
    runs = await log.search_sagas(RunSearch(newest_first=True, **conditions), 5)
    return [run.start.saga for run in runs]


async def test_saga_search_for_a_recent_prefix_stops_at_a_full_page(filled_log):
    assert await find_ids(filled_log, prefix="new-") == [f"new-{n}" for n in range(299, 294, -1)]
    assert not filled_log._client.page_sizes(filled_log.layout.sagas)
    assert sum(filled_log._client.page_sizes(filled_log.layout.runs)) < SAGAS // 5


async def test_saga_search_for_an_old_prefix_uses_the_index(filled_log, monkeypatch):
    monkeypatch.setattr(kv_search, "RUNS_PER_BATCH", 10)
    assert await find_ids(filled_log, prefix="old-") == [f"old-{n}" for n in range(99, 94, -1)]
    assert sum(filled_log._client.page_sizes(filled_log.layout.runs)) < SAGAS // 2


async def test_saga_search_for_a_rare_state_reads_journals_as_ranges(filled_log):
    assert await find_ids(filled_log, ended=True, in_last_entry=(b"COMPENSATED",)) == ["old-0"]
    assert len(filled_log._client.page_sizes(filled_log.layout.entries)) < SAGAS // 2
