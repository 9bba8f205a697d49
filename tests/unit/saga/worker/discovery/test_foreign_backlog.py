"""An idle service leaves the queue of another service alone."""

from __future__ import annotations

import asyncio

import apsw
import pytest
from msgspec.structs import replace

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.log.sqlite import schema
from syncpoint.coordinator.log.sqlite.journals import SQLiteJournals
from syncpoint.coordinator.members.base import Heartbeat
from syncpoint.coordinator.model import RunId, SagaStart, id_floor
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.scan import ScanListing
from syncpoint.saga.journal.store import BACKLOG_DUE_TIMES
from syncpoint.saga.worker.census import SagaCensusJob
from syncpoint.saga.worker.discovery import scanner
from syncpoint.saga.worker.discovery.queue import MAX_REWIND_DELAY
from syncpoint.saga.worker.discovery.scanner import ORPHAN_WARNING_DELAY
from tests.support.saga import ordering
from tests.support.saga.ordering import Shop
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

EXPORTS = ServiceIdentity("exports", "exports")


@pytest.fixture(autouse=True)
def default_sweep_interval(monkeypatch):
    """Keep the number of scans small, since these tests let minutes pass."""
    monkeypatch.setattr(
        ordering, "FAST_SETTINGS", replace(ordering.FAST_SETTINGS, sweep_interval=1.0)
    )


def build_queued(number, function="export", service=EXPORTS):
    run = RunId(id_floor(1000 + number))
    body = codec.encode_start(codec.SagaStartRecord(b"", "", service=service), run=run)
    return SagaStart(f"job-{number}", run, function, body, BACKLOG_DUE_TIMES.stop + 1000 + number)


async def enqueue_backlog(shop):
    for number in range(50):
        await shop.coordinator._require_engine().log.start_saga(build_queued(number))
    await asyncio.sleep(5)


async def test_scan_reads_only_the_head_of_a_foreign_backlog_and_is_silent(monkeypatch, caplog):
    shop = Shop()
    async with shop.coordinator:
        await enqueue_backlog(shop)
        log = shop.coordinator._require_engine().log
        list_runs = log.runnable_sagas
        listed = set()

        async def record(*args, **options):
            runs = await list_runs(*args, **options)
            listed.update(run.start.saga for run in runs)
            return runs

        monkeypatch.setattr(log, "runnable_sagas", record)
        await asyncio.sleep(2 * ORPHAN_WARNING_DELAY)
    assert listed == {"job-0"}
    assert "job-" not in caplog.text


@pytest.mark.parametrize("function", ["export", "place_order"])
async def test_idle_worker_rereads_a_backlog_only_at_the_longest_delay(function, monkeypatch):
    shop = Shop("memory:", "shop")
    async with shop.coordinator:
        log = shop.coordinator._require_engine().log
        backlog = [build_queued(number, function) for number in range(5)]
        for start in backlog:
            await log.start_saga(start)
        list_runs = log.runnable_sagas
        passes = []

        async def list_slowly(last_ms, after, limit, **options):
            if limit > 1 and (after.due_ms if after else 0) <= backlog[-1].due_ms <= last_ms:
                passes.append(last_ms)
                await asyncio.sleep(0.003)
            return await list_runs(last_ms, after, limit, **options)

        monkeypatch.setattr(log, "runnable_sagas", list_slowly)
        await asyncio.sleep(MAX_REWIND_DELAY)
        passes.clear()
        await asyncio.sleep(3.9 * MAX_REWIND_DELAY)  # four whole delays could touch five passes
    assert 3 <= len(passes) <= 4


@pytest.mark.parametrize("is_queued", [True, False])
@pytest.mark.parametrize(("function", "events"), [("export", []), ("place_order", ["foreign"])])
async def test_dead_service_causes_at_most_one_warning(
    function, events, is_queued, records, monkeypatch
):
    monkeypatch.setattr(scanner, "ORPHAN_WARNING_DELAY", 1)
    monkeypatch.setattr(scanner, "FOREIGN_WARNING_DELAY", 1)
    shop = Shop("memory:", "shop")
    async with shop.coordinator:
        engine = shop.sagas._runtime.engine()
        calls = []
        monkeypatch.setattr(engine.blocked, "ask_for_help", lambda: calls.append("help"))
        for number in range(3):
            start = build_queued(number, function)
            await engine.journal.start_saga(start if is_queued else replace(start, due_ms=0))
        await asyncio.sleep(8)
    assert [record.what for record in records.all if "job-" in record.getMessage()] == events
    assert not calls


async def test_reconciliation_runs_once_and_resumes_after_an_outage(monkeypatch):
    shop = Shop()
    pages = []

    async def reconcile(log, after, limit):
        pages.append(after)
        if len(pages) == 2:
            raise LogUnavailable("the log is down")
        return None if after else "first page"

    monkeypatch.setattr(MemoryLog, "reconcile_due_times", reconcile)
    async with shop.coordinator:
        await asyncio.sleep(30 * shop.coordinator.settings.sweep_interval)
    assert pages == [None, "first page", "first page"]


async def test_scan_reads_only_the_head_of_a_limits_backlog():
    log = MemoryLog()
    await log.open()
    overdue_ms = BACKLOG_DUE_TIMES.stop + 1000
    for number, due_ms in enumerate([0, overdue_ms, *[BACKLOG_DUE_TIMES[0]] * 50]):
        await log.start_saga(replace(build_queued(number), due_ms=due_ms))
    listing = ScanListing(log, {"export": None}, lambda *_: "")
    for _ in range(2):
        listed = [run.start.saga async for page in listing.iter_pages(overdue_ms) for run in page]
    assert sorted(listed) == ["job-0", "job-1", "job-2"]


async def test_renamed_function_is_reported_once_it_leads_the_queue(caplog):
    shop = Shop()
    async with shop.coordinator:
        await enqueue_backlog(shop)
        service = shop.sagas._registry.services.identity_for(shop.place_order)
        await shop.coordinator._require_engine().log.start_saga(build_queued(-1, "former", service))
        await asyncio.sleep(2 * ORPHAN_WARNING_DELAY)
    assert "no saga former" in caplog.text
    assert "no saga export" not in caplog.text


async def test_reconciliation_is_left_only_to_a_worker_of_the_backlog():
    shop = Shop()
    worker = Heartbeat(0, 0, service="exports", offers=("sagas/1",))
    others = Heartbeat(0, 0, service="exports"), Heartbeat(0, 0, offers=("sagas/2",))
    async with shop.coordinator:
        listing = shop.sagas._runtime.engine().scanner._listing
        assert not listing.is_behind_live_service([worker, *others])
        await enqueue_backlog(shop)
        assert listing.is_behind_live_service([worker])
        assert not listing.is_behind_live_service(others)


async def test_census_seldom_passes_over_a_slow_backlog(monkeypatch):
    shop = Shop()
    async with shop.coordinator:
        engine = shop.sagas._runtime.engine()
        census = SagaCensusJob(
            engine.transactions,
            ["counted"],
            engine.journal,
            engine.clock,
            engine.election,
            engine.capacity,
            engine.describe,
        )
        log = shop.coordinator._require_engine().log
        list_runs = log.runnable_sagas
        passes = []

        async def list_slowly(last_ms, after, limit, *, definitions=None):
            if definitions == ["counted"] and (after.due_ms if after else 0) < 1000 < last_ms:
                passes.append(last_ms)
                await asyncio.sleep(0.1)
            return await list_runs(last_ms, after, limit, definitions=definitions)

        monkeypatch.setattr(log, "runnable_sagas", list_slowly)
        for _ in range(20):
            await census._count()
        assert len(passes) < 5
        await log.start_saga(build_queued(0, "counted"))
        await asyncio.sleep(MAX_REWIND_DELAY + 1)
        for _ in range(2):
            await census._count()
            assert len(census._monitor.statuses) == 1


@pytest.mark.parametrize("functions", [["order"], ["order", "export"], None])
def test_sqlite_page_cost_is_independent_of_the_backlog(functions):
    connection = apsw.Connection(":memory:")
    connection.execute(schema.TABLES + schema.DUE_TABLE + schema.FUNCTION_INDEX)
    journals = SQLiteJournals(connection)
    instructions = []
    costs = []
    for numbers in (range(20), range(20, 1000)):
        journals.begin([build_queued(number) for number in numbers], None)
        instructions.clear()
        connection.set_progress_handler(lambda: bool(instructions.append(1)), 1)
        journals.runnable(BACKLOG_DUE_TIMES.stop + 10_000, None, 10, functions)
        connection.set_progress_handler(None)
        costs.append(len(instructions))
    connection.close()
    assert costs[1] <= 2 * costs[0]
