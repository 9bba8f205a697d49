"""The daemon and `syncpoint due` report due work while no worker or relay runs."""

from __future__ import annotations

import asyncio
import gc
import json
from unittest.mock import AsyncMock

import psycopg
import pytest
from msgspec.structs import replace
from psycopg.conninfo import make_conninfo

from syncpoint import Coordinator, Settings
from syncpoint._operations.admin import due
from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.overview import _due_work_alerts
from syncpoint._operations.server.monitor.services import ServiceSurvey
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.model import RunId, id_floor
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime.scheduling import now_ms, stop_tasks
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal import starts
from syncpoint.saga.journal.schedules import Schedule, ScheduleRecord, write_record
from tests.integration.commands.running import run_in_thread
from tests.support.operations.server_app import ServerHarness
from tests.support.saga.journals import JournalFile
from tests.support.waiting import until

HOUR_MS = 3_600_000
HOURLY = ScheduleRecord("settle", ServiceIdentity("shop"), Schedule("0 * * * *"), "", 0, 0)


@pytest.fixture
async def server(tmp_path):
    """A daemon whose log has two overdue sagas, one for later, and an abandoned schedule."""
    coordinator = Coordinator.from_config(JournalFile(tmp_path).config)
    await coordinator.open(sweep=False)
    log = coordinator._require_engine().log
    for number, at_ms in enumerate([0, 0, now_ms() + HOUR_MS], 1):
        body = starts.build_input_record("export", {}, "shop", at_ms)
        run = RunId(id_floor(now_ms() - number * HOUR_MS))
        await log.start_saga(starts.build_start("export", f"job-{number}", run, body))
    await write_record(log, "settle", HOURLY, None)
    await write_record(log, "retired", replace(HOURLY, removed=True), None)
    harness = ServerHarness(tmp_path, coordinator, per_second=1e6)
    harness.context.health.unready_reason = ""
    poller = harness.context.poller
    polling = asyncio.create_task(poller.run())
    await until(lambda: len(poller.due) == 2 and not poller.latest.problem)
    yield harness
    await stop_tasks([polling])
    await coordinator.close()


async def test_overview_and_metrics_report_due_work(server):
    reader = server.client(server.token(Role.READER))
    overview = (await reader.get("/api/v1/overview")).json()
    queued, schedule = overview["due"]
    assert (queued["kind"], queued["count"], queued["oldest_seconds"] // 3600) == ("queued", 2, 2)
    assert (schedule["name"], schedule["count"], schedule["capped"]) == ("settle", 100, True)
    warnings = {alert["name"] for alert in overview["alerts"] if not alert["grave"]}
    assert warnings >= {"sagas overdue", "schedule overdue"}
    pages = {alert["name"]: alert["page"] for alert in overview["alerts"]}
    assert "100+" in (await reader.get(pages["schedule overdue"])).text
    assert "Queued sagas" in (await reader.get(pages["sagas overdue"])).text
    metrics = (await reader.get("/metrics")).text
    assert 'syncpoint_due_work_queue_length{kind="queued",name="export"} 2.0' in metrics
    assert 'syncpoint_due_work_overdue{kind="schedule",name="settle"} 1.0' in metrics


async def test_command_applies_the_configured_threshold(server, tmp_path, capsys):
    config = tmp_path / "syncpoint.toml"
    assert await run_in_thread("due", "--config", str(config)) == 3
    assert "2 queued sagas of export are due" in capsys.readouterr().out
    config.write_text(config.read_text() + "\n[settings]\noverdue_after = 86400\n")
    await run_in_thread("due", "--config", str(config), "--json")
    assert [work["overdue"] for work in json.loads(capsys.readouterr().out)["due"]] == [False, True]


async def test_unreadable_log_has_no_count(server, monkeypatch):
    async def fail(*args, **options):
        raise LogUnavailable("the log is down")

    monkeypatch.setattr(server.coordinator._require_engine().log, "sagas", fail)
    await until(lambda: server.context.poller.due[0].problem)
    metrics = (await server.client(server.token(Role.READER)).get("/metrics")).text
    assert 'syncpoint_due_work_unknown{kind="queued",name=""} 1.0' in metrics
    assert 'syncpoint_due_work_queue_length{kind="queued"' not in metrics


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({}, (3, 7200, True)),
        ({"paused": True}, (0, 0, False)),
        ({"cursor_ms": 2 * HOUR_MS}, (1, 0, False)),
        ({"cursor_ms": 3 * HOUR_MS, "claimed": (2 * HOUR_MS,)}, (1, 3600, True)),
    ],
)
def test_schedule_counts_the_occurrences_that_have_not_started(changes, expected):
    work = due.measure_schedule("settle", replace(HOURLY, **changes), 3 * HOUR_MS, 300)
    assert (work.count, work.oldest_seconds, work.overdue) == expected


async def test_outbox_is_counted_up_to_a_limit_and_unknown_without_its_table(database):
    orders = PostgreSQL("orders", database)
    events = Kafka("events", "never-opened.invalid:9092", mode="outbox", outbox=orders)
    coordinator = Coordinator("memory:", cluster="shop", participants=[orders, events])

    async def measure():
        return (await due.measure_schedules_and_outboxes(coordinator))[-1]

    missing = await measure()
    assert missing.count is None
    assert not missing.monitored
    assert "syncpoint outbox create events" in missing.problem
    await events._outbox.create()
    insert = (
        "INSERT INTO syncpoint_outbox (participant, topic, created_at) "
        "SELECT %s, 'orders', now() - interval '2 days' FROM generate_series(1, %s)"
    )
    for participant, rows, expected in [
        ("other", 5, (0, False, False)),
        ("events", 37, (37, True, False)),
        ("events", due.MAX_OUTBOX_ROWS, (due.MAX_OUTBOX_ROWS, True, True)),
    ]:
        async with await psycopg.AsyncConnection.connect(database) as connection:
            await connection.execute(insert, (participant, rows))
        work = await measure()
        assert (work.count, work.overdue, work.capped) == expected


async def test_outbox_that_the_role_may_not_read_is_listed_without_an_alert(database):
    await create_outbox(database)
    orders = PostgreSQL("orders", make_conninfo(database, options="-c role=pg_monitor"))
    events = Kafka("events", "never-opened.invalid:9092", mode="outbox", outbox=orders)
    coordinator = Coordinator("memory:", cluster="shop", participants=[orders, events])
    work = (await due.measure_schedules_and_outboxes(coordinator))[-1]
    assert "permission denied" in work.problem
    assert not list(_due_work_alerts([work], ServiceSurvey()))
    assert list(_due_work_alerts([replace(work, monitored=True)], ServiceSurvey()))


async def test_cancellation_before_the_reads_start_leaves_no_unawaited_coroutine(recwarn):
    orders = PostgreSQL("orders", "postgresql://never-opened.invalid/orders")
    events = Kafka("events", "never-opened.invalid:9092", mode="outbox", outbox=orders)
    coordinator = Coordinator("memory:", cluster="shop", participants=[orders, events])
    measuring = asyncio.create_task(due.measure_schedules_and_outboxes(coordinator))
    await asyncio.sleep(0)  # creates the tasks of the reads, which have not run yet
    measuring.cancel()
    await asyncio.wait([measuring])
    assert measuring.cancelled()
    del measuring  # its traceback keeps the coroutines alive
    await asyncio.sleep(0)
    gc.collect()
    assert [str(w.message) for w in recwarn if w.category is RuntimeWarning] == []


async def test_check_applies_the_same_threshold(database, monkeypatch):
    events = await create_outbox(database)
    check_brokers = AsyncMock(return_value=[])
    monkeypatch.setattr("syncpoint.participants.kafka.participant.check_cluster", check_brokers)
    for overdue_after, level in (60, Level.NOTE), (7200, Level.OK):
        (finding,) = await events.check(None, Settings(overdue_after=overdue_after))
        assert finding.level is level


async def create_outbox(database):
    """Return a Kafka participant whose outbox has a row from an hour ago."""
    orders = PostgreSQL("orders", database)
    events = Kafka("events", "never-opened.invalid:9092", mode="outbox", outbox=orders)
    await events._outbox.create()
    async with await psycopg.AsyncConnection.connect(database) as connection:
        await connection.execute(
            "INSERT INTO syncpoint_outbox (participant, topic, created_at) "
            "VALUES ('events', 'orders', now() - interval '1 hour')"
        )
    return events
