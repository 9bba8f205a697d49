"""Lists, counts and members agree on queued, running and sleeping sagas."""

from __future__ import annotations

import asyncio
import json
import re
import subprocess
import sys
from datetime import timedelta
from functools import partial
from urllib.parse import quote

import pytest

from syncpoint import Coordinator, Sagas, Settings
from syncpoint._operations.admin.find import find
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.model import (
    UNLOADED,
    AttemptFailed,
    OperationKind,
    SagaParked,
    StepFailure,
)
from syncpoint.saga.journal.store import BACKLOG_DUE_TIMES, DUE_AT_EVENT
from syncpoint.saga.worker.discovery.queue import PASSED_ON
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import JournalFile, started
from tests.support.waiting import until

SETTINGS = Settings(sweep_interval=0.02, heartbeat_interval=0.02, saga_concurrency=2)
EXPECTED = {
    "queued": ["due-0", "due-1", "due-2"],
    "running": ["busy-0", "busy-1"],
    "sleeping": ["event", "later"],
}


@pytest.fixture
def journals(tmp_path):
    return JournalFile(tmp_path)


@pytest.fixture
async def server(journals, tmp_path):
    async with Coordinator.from_config(journals.config) as coordinator:
        yield ServerHarness(tmp_path, coordinator, per_second=1e6)


async def get(server, path):
    await server.poll()
    return (await server.client(server.token(Role.READER)).get(f"/api/v1{path}")).json()


async def run_command(journals, command):
    argv = [sys.executable, "-m", "syncpoint", *command.split(), "--config", journals.config]
    return await asyncio.to_thread(subprocess.check_output, argv, text=True)


@pytest.fixture
async def full_worker(server, journals, monkeypatch):
    # Otherwise the test's duration decides whether it overlaps the unloading of "event".
    monkeypatch.setattr("syncpoint.saga.worker.unloading.UNLOAD_AFTER", 3600)
    coordinator = Coordinator(f"sqlite:///{journals.log}", cluster="shop", settings=SETTINGS)
    sagas = Sagas(coordinator, service="shop")
    finished = asyncio.Event()

    @sagas.step(harmless=True)
    async def build() -> None:
        await finished.wait()

    @sagas.saga
    async def export(needs_approval: bool = False) -> None:
        if needs_approval:
            await sagas.event("approved")
        await build()

    async def is_settled():
        rows = (await get(server, "/sagas"))["sagas"]
        members = await server.coordinator._require_engine().cluster.read_members()
        is_full = members[coordinator._require_engine().member].saga_slots_used == 2
        return is_full and all(row["doing"] for row in rows)

    async with coordinator:
        await export.with_id("event").start(True)
        for saga in EXPECTED["running"]:
            await export.with_id(saga).start()
        await until(is_settled)
        for saga in EXPECTED["queued"]:
            await export.with_id(saga).enqueue()
        await export.with_id("later").at(timedelta(days=7)).enqueue()
        yield
        finished.set()


async def test_activities_agree_in_counts_lists_and_pages(server, full_worker):
    total = (await get(server, "/overview"))["sagas"]["total"]
    assert total["activities"] == {name: len(ids) for name, ids in EXPECTED.items()}
    assert (total["running"], total["waiting"]) == (2, 5)
    browser = await server.browser(Role.RESOLVER)
    for activity, ids in EXPECTED.items():
        rows = (await get(server, f"/sagas?activity={activity}"))["sagas"]
        assert {row["saga"]: row["activity"] for row in rows} == dict.fromkeys(ids, activity)
        page = (await browser.get(f"/sagas?activity={activity}&limit=1")).text
        assert f"1 of {len(ids)}, oldest first" in page
        assert f'name="activity" value="{activity}"' in page.partition("Act on all")[2]
    assert "2 of 2" in (await browser.get("/members")).text
    assert (await get(server, "/sagas?activity=idle"))["status"] == 400


async def test_saga_page_shows_the_same_activity_as_the_list(server, full_worker):
    browser = await server.browser(Role.READER)
    for activity, (saga, *_) in EXPECTED.items():
        page = (await browser.get(f"/sagas/{saga}")).text
        row = (await browser.get(f"/sagas?prefix={saga}")).text
        badge = re.search('<td data-label="State">(.*?)</td>', row)[1]
        assert activity in badge
        assert f'<p class="lead">{badge}' in page
        detail = await get(server, f"/sagas/{saga}")
        assert (detail["activity"], detail["line"]["state"]) == (activity, "RUNNING")


async def test_search_shows_activity_and_keeps_json_summary(server, full_worker):
    browser = await server.browser(Role.READER)
    assert "export (shop), queued<" in (await browser.get("/search?q=due")).text
    assert "export (shop), running<" in (await browser.get("/search?q=busy")).text
    for activity, (saga, *_) in EXPECTED.items():
        [match] = (await get(server, f"/search?q={saga}"))["matches"]
        assert (match["summary"], match["activity"]) == ("export (shop), running", activity)


async def test_search_finds_saga_while_members_are_unreadable(journals, full_worker, monkeypatch):
    async with Coordinator.from_config(journals.config) as coordinator:
        with monkeypatch.context() as patch:
            not_a_directory = journals.config
            patch.setattr(coordinator._require_engine().members, "directory", not_a_directory)
            [match] = (await find(coordinator, "due-0", [])).matches
    assert (match.id, match.activity) == ("due-0", "")


async def test_parent_and_child_show_their_activity(server, journals):
    coordinator = Coordinator(f"sqlite:///{journals.log}", cluster="shop", settings=SETTINGS)
    sagas = Sagas(coordinator, service="shop")

    @sagas.saga
    async def approval() -> None:
        await sagas.event("approved")

    @sagas.saga
    async def order() -> None:
        await approval()

    async def are_both_sleeping():
        return len((await get(server, "/sagas?activity=sleeping"))["sagas"]) == 2

    browser = await server.browser(Role.READER)
    async with coordinator:
        await order.with_id("order").start()
        await until(are_both_sleeping)
        shown = await run_command(journals, "sagas show order")
        assert re.search(r"state +RUNNING for .*, now sleeping", shown)
        assert "(approval, RUNNING, sleeping, step" in shown
        [child] = (await get(server, "/sagas/order"))["children"]
        assert (child["state"], child["activity"]) == ("RUNNING", "sleeping")
        for saga in ("order", child["saga"]):
            page = (await browser.get(f"/sagas/{quote(saga, safe='')}")).text
            assert re.search(r'</a>[\w\s]*<span class="[^"]*">sleeping</span>', page)


async def test_schedule_shows_that_its_saga_sleeps(server, journals):
    coordinator = Coordinator(f"sqlite:///{journals.log}", cluster="shop", settings=SETTINGS)
    sagas = Sagas(coordinator, service="shop")

    @sagas.saga(cron="* * * * * *", overlap="skip")
    async def report() -> None:
        await sagas.event("approved")

    async def list_outcomes():
        schedules = (await get(server, "/schedules"))["schedules"]
        return [saga["outcome"] for schedule in schedules for saga in schedule["recent"]]

    async def is_sleeping():
        return "sleeping" in await list_outcomes()

    async with coordinator:
        await until(is_sleeping)
        assert await list_outcomes() == ["sleeping"]


async def test_total_covers_all_pages_of_a_filter(server, full_worker):
    totals = {
        "state=running": 7,
        "prefix=due": 3,
        "function=export&service=shop&since=1d": 7,
        "until=1d": 0,
        "ended=true": None,
    }
    for query, total in totals.items():
        assert (await get(server, f"/sagas?limit=1&{query}"))["matching"] == total, query


async def test_commands_select_by_activity_and_show_load(journals, full_worker):
    run = partial(run_command, journals)
    assert "export (shop), queued" in await run("find due-0")
    table = await run("sagas list --activity queued")
    assert sorted(re.findall(r"(\S+) .*RUNNING, queued", table)) == EXPECTED["queued"]
    assert "2 of 2" in await run("members")
    preview = await run("sagas cancel --activity queued --reason late --dry-run --json")
    assert sorted(json.loads(preview)["sagas"]) == EXPECTED["queued"]


async def test_activity_follows_a_due_time_that_changes_without_an_entry(server, journals):
    run = await asyncio.to_thread(journals.write, "order", started("charge"), UNLOADED)
    marks = {
        PASSED_ON: "queued",
        DUE_AT_EVENT: "sleeping",
        BACKLOG_DUE_TIMES.start: "queued",
        now_ms() + 86_400_000: "sleeping",
        now_ms() - 1_000: "queued",
    }
    for stored_due_ms, activity in marks.items():
        await server.coordinator._require_engine().log.set_due_time(run, 3, stored_due_ms)
        assert (await get(server, "/overview"))["sagas"]["total"]["activities"][activity] == 1
        assert (await get(server, f"/sagas?activity={activity}"))["matching"] == 1
        assert (await get(server, "/sagas/order"))["activity"] == activity


async def test_banner_and_badge_count_the_same_stuck_sagas(server, journals):
    step = started("charge")
    failure = AttemptFailed(step.step, OperationKind.STEP, StepFailure("OSError", "refused"))
    await asyncio.to_thread(journals.write, "failing", step, *[failure] * SETTINGS.failing_attempts)
    await asyncio.to_thread(journals.write, "parked", SagaParked("the code has changed"))
    overview = await get(server, "/overview")
    assert overview["needs"] == 2
    assert "2 sagas need attention, 1 of them parked" in [
        item["text"] for item in overview["alerts"]
    ]


async def test_saga_of_a_dead_process_is_both_queued_and_due_work(server, journals):
    await asyncio.to_thread(journals.write, "order", started("charge"))
    overview = await get(server, "/overview")
    assert overview["sagas"]["total"]["activities"] == {"queued": 1, "running": 0, "sleeping": 0}
    assert [row["count"] for row in overview["due"]] == [1]
    assert (await get(server, "/sagas?activity=queued"))["matching"] == 1
