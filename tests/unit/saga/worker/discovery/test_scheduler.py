"""Workers start a schedule's occurrences through outages, pauses and deploys."""

from __future__ import annotations

import asyncio
import time
import uuid
from datetime import datetime, timedelta

import pytest
from msgspec.structs import replace

from syncpoint import ConfigurationError, Coordinator, Sagas, Settings
from syncpoint._operations.admin.starts import act_on_schedule, list_schedule_views
from syncpoint.coordinator.members.duties import HOLDERS
from syncpoint.saga.journal import schedules
from syncpoint.saga.journal.retention import build_tombstone, purge_sagas
from syncpoint.testing import saga_clock
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class ScheduledWorkers:
    """A log with workers. Times are in seconds from a full minute."""

    def __init__(self, url: str) -> None:
        self.url, self.zero = url, (int(time.time()) // 60 + 1) * 60
        self.calls: list[int] = []
        self.workers: list[Sagas] = []

    @property
    def log(self):
        return self.workers[-1]._runtime.engine().transactions.log

    async def reach(self, second: float) -> int:
        await asyncio.sleep(self.zero + second - time.time())
        return int(time.time() * 1000)

    async def start(self, cron="*/10 * * * * *", *, takes=0, service="shop", formerly=(), **more):
        coordinator = Coordinator(self.url, cluster="shop", settings=Settings(saga_retention=30))
        sagas = Sagas(coordinator, service=service, formerly=formerly)

        @sagas.step(harmless=True)
        async def note(due: datetime) -> None:
            self.calls.append(int(due.timestamp()) - self.zero)

        @sagas.saga(cron=cron, **more)
        async def report(due: datetime, seconds: int = takes) -> None:
            await note(due)
            await asyncio.sleep(seconds)

        await coordinator.open()
        self.workers.append(sagas)
        return sagas

    async def stop(self, sagas: Sagas) -> None:
        self.workers.remove(sagas)
        await sagas._coordinator.close()


@pytest.fixture
async def shop():
    shop = ScheduledWorkers(f"memory:{uuid.uuid4().hex}")
    await shop.reach(1)
    yield shop
    for sagas in [*shop.workers]:
        await shop.stop(sagas)


def count(sagas: Sagas) -> dict[str, int]:
    return {
        key[1]: n for key, n in sagas._runtime.engine().transactions.stats.sagas.occurrences.items()
    }


async def test_three_workers_start_each_occurrence_once_and_on_time(shop):
    workers = [await shop.start() for _ in range(3)]
    await shop.reach(29.9)
    assert shop.calls == [10, 20]
    await shop.reach(30.1)
    assert shop.calls == [10, 20, 30]
    assert sum(count(sagas).get("started", 0) for sagas in workers) == 3


async def test_short_outage_loses_nothing_and_long_one_catches_up(shop):
    sagas = await shop.start("*/30 * * * * *", catch_up=2)
    await shop.reach(31)
    await shop.stop(sagas)
    await shop.reach(115)
    sagas = await shop.start("*/30 * * * * *", catch_up=0)
    await shop.reach(116)
    assert sorted(shop.calls) == [30, 60, 90]
    await shop.stop(sagas)
    await shop.reach(601)
    sagas = await shop.start("*/30 * * * * *", catch_up=2)
    await shop.reach(602)
    assert sorted(shop.calls) == [30, 60, 90, 510, 540, 570, 600]
    assert count(sagas) == {"started": 4, "skipped": 0, "missed": 13}


@pytest.mark.parametrize(("overlap", "calls"), [("allow", [10, 20, 30, 40]), ("skip", [10, 30])])
async def test_overlap(shop, overlap, calls):
    sagas = await shop.start(takes=15, overlap=overlap)
    await shop.reach(41)
    assert shop.calls == calls
    assert count(sagas)["skipped"] == 4 - len(calls)


async def test_pause_outlasts_restart_and_resume_does_not_catch_up(shop):
    sagas = await shop.start()
    await shop.reach(11)
    assert (await schedules.pause_schedule(shop.log, "report")).next_ms is None
    await shop.stop(sagas)
    await shop.start("*/5 * * * * *")
    record = await schedules.resume_schedule(shop.log, "report", now_ms=await shop.reach(32))
    assert record.next_ms == (shop.zero + 35) * 1000
    await shop.reach(41)
    assert shop.calls == [10, 35, 40]


async def test_trigger_ignores_pause_and_counts_for_overlap(shop):
    sagas = await shop.start(takes=12, overlap="skip")
    now_ms = await shop.reach(2.5)
    await schedules.pause_schedule(shop.log, "report")
    saga = await schedules.trigger_schedule(shop.log, shop.log, "report", now_ms)
    await schedules.resume_schedule(shop.log, "report", now_ms)
    await sagas.handle(saga).result()
    await shop.reach(21)
    assert shop.calls == [2, 20]
    with pytest.raises(schedules.NoSuchSchedule, match="'repot'; the log has: report"):
        await schedules.trigger_schedule(shop.log, shop.log, "repot", now_ms)


async def test_newer_version_wins_until_it_is_rolled_back(shop):
    await shop.start()
    await shop.reach(16)
    newer = await shop.start("5/10 * * * * *")
    await shop.reach(41)
    assert shop.calls == [10, 25, 35]
    await shop.stop(newer)
    await shop.reach(61)
    assert shop.calls == [10, 25, 35, 40, 50, 60]


async def test_removed_schedule_stops_with_its_last_worker(shop):
    older = await shop.start()
    await shop.start(None)
    await shop.reach(11)
    await shop.stop(older)
    await shop.reach(41)
    assert (await schedules.list_schedules(shop.log))["report"].next_ms == (shop.zero + 20) * 1000
    await schedules.remove_schedule(shop.log, "report")
    assert not await schedules.list_schedules(shop.log)
    await shop.start()
    await shop.reach(51)
    assert shop.calls == [10, 50]


async def test_services_have_separate_schedules_and_a_renamed_one_keeps_its_own(shop):
    await shop.start()
    await shop.reach(2)
    older = await shop.start(service="billing")
    await shop.reach(3)
    await shop.start(service="invoices", formerly=["billing"])
    await shop.stop(older)
    await shop.reach(11)
    await shop.start(service="billing")
    await shop.reach(29)  # only a scan finds a saga that the former service starts
    assert shop.calls == [10, 10, 20, 20]
    assert [*await schedules.list_schedules(shop.log)] == ["report", "report@billing"]


async def test_idle_or_unelected_worker_does_not_read_the_schedule(shop, monkeypatch):
    duties = (await shop.start("30 * * * * *"))._runtime.engine().transactions.duties
    await shop.reach(5)
    reads, read_key = [], shop.log.read_key
    monkeypatch.setattr(shop.log, "read_key", lambda claim: reads.append(claim) or read_key(claim))
    await shop.reach(29)
    monkeypatch.setattr(duties, "_ranks", dict.fromkeys(duties.offered, HOLDERS))
    with monkeypatch.context() as election:
        election.setattr(duties, "assign", lambda ranks: None)
        await shop.reach(35)
    assert not reads
    duties.assign({})
    await shop.reach(36)
    assert reads
    assert shop.calls == [30]


async def test_purge_releases_ids_of_occurrences_only(shop):
    sagas = await shop.start()
    await sagas._registry.functions["report"].with_id("report/by hand")(datetime.now())
    await shop.reach(45)
    await purge_sagas(sagas._coordinator, shop.log, build_tombstone)
    occurrence = schedules.format_occurrence_id("report", (shop.zero + 10) * 1000)
    assert 10 in shop.calls
    assert await shop.log.find_saga(occurrence) is None
    assert await shop.log.forgotten_saga(occurrence) is None
    assert await shop.log.forgotten_saga("report/by hand") is not None


async def test_saga_clock_starts_occurrences_only_when_advanced(shop):
    sagas = await shop.start("0 * * * * *", takes=1)
    with saga_clock(sagas._coordinator) as clock:
        await clock.advance(timedelta(minutes=3))
        assert shop.calls == [60, 120, 180]
        await sagas._registry.functions["report"](datetime.fromtimestamp(shop.zero), 86_400)
        assert shop.calls == [60, 120, 180, 0]


async def test_due_keeps_its_time_zone_in_a_repeated_hour(shop):
    sagas = await shop.start()

    @sagas.saga(cron="@yearly", timezone="Europe/Berlin")
    async def bill(due: datetime, days: int = 1) -> str:
        return f"{due.tzinfo} {due:%R%z} {due - timedelta(days=days):%R%z}"

    now_ms = await shop.reach(5)
    record = (await schedules.list_schedules(shop.log))["bill"]
    due_ms = int(datetime.fromisoformat("2025-10-26T02:30+01:00").timestamp()) * 1000
    start = record.build_start(
        "bill-1", sagas._runtime.engine().transactions.ids.generate(), due_ms
    )
    await shop.log.start_saga(replace(start, due_ms=now_ms))
    assert await sagas.handle("bill-1").result() == "Europe/Berlin 02:30+0100 02:30+0200"


async def test_unknown_time_zone_affects_only_its_own_schedule(shop):
    await shop.start()
    await shop.reach(5)
    record = (await schedules.list_schedules(shop.log))["report"]
    schedule = replace(record.schedule, timezone="Mars/Gale")
    foreign = replace(record, function="survey", schedule=schedule)
    await schedules.write_record(shop.log, "survey", foreign, None)
    known, unknown = await list_schedule_views(shop.log)
    assert (known.state, known.problem, unknown.state) == ("active", "", "unknown")
    for name in ("report", "survey"):
        await act_on_schedule(shop.log, name, "pause", dry_run=False)
    assert {view.state for view in await list_schedule_views(shop.log)} == {"paused"}
    with pytest.raises(ConfigurationError, match=r"Mars/Gale.* upgrade the tzdata"):
        await act_on_schedule(shop.log, "survey", "trigger", dry_run=False)
    assert not (await schedules.list_schedules(shop.log))["survey"].triggered


async def test_saga_clock_waits_for_an_occurrence_whose_first_write_is_slow(shop, monkeypatch):
    sagas = await shop.start()
    append = shop.log.append

    async def append_slowly(*arguments, **options):
        await asyncio.sleep(0.05)
        return await append(*arguments, **options)

    monkeypatch.setattr(shop.log, "append", append_slowly)
    with saga_clock(sagas._coordinator) as clock:
        await clock.advance(10)
        assert shop.calls == [10]
