"""Sagas that a step's bug has undone show on the overview, in searches and on their schedule."""

from __future__ import annotations

import asyncio
import subprocess
import sys

import pytest

from syncpoint import SagaCompensated, Settings
from syncpoint._operations.server.monitor.undone import MIN_QUIET_MS, UndoneSagaTracker
from syncpoint.coordinator.engine.statistics.stats import MAX_ERROR_LABELS, LabelLimiter
from syncpoint.coordinator.members.base import SagaCounters
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.operations.monitored_service import MonitoredService

SETTINGS = Settings(sweep_interval=0.02, heartbeat_interval=0.02)
BUG = {"step": "price", "error": "KeyError", "operation": "step"}


class Declined(Exception):
    """A declared step error."""


class BuggyService(MonitoredService):
    """A service with a bug in a step, and a separate daemon."""

    def __init__(self, directory, cron):
        super().__init__(directory, SETTINGS)
        self.error = KeyError
        sagas = self.sagas

        @sagas.step(errors=(Declined,), exhausted="compensate")
        async def price() -> None:
            if self.error:
                raise self.error("card 4242")

        @price.compensation
        async def forget(result: object) -> None: ...

        @sagas.saga(cron=cron)
        async def order() -> None:
            await price()

        self.order = order

    async def poll(self, path, condition):
        """Refresh the daemon until the API's response meets a condition, and return it."""
        async with asyncio.timeout(60):
            while True:
                await self.refresh_daemon()
                if condition(found := (await self.get(f"/api/v1{path}")).json()):
                    return found

    async def run(self, *words):
        command = [sys.executable, "-m", "syncpoint", *words]
        return await asyncio.to_thread(
            subprocess.check_output, command, cwd=self.directory, text=True
        )


@pytest.fixture
async def shop(request, tmp_path):
    shop = BuggyService(tmp_path, getattr(request, "param", None))
    async with shop.daemon.coordinator, shop.coordinator:
        await shop.poll("/overview", lambda found: len(found["members"]) == 2)
        yield shop


def step_alerts(overview):
    return [alert for alert in overview["alerts"] if alert["name"] == "step error"]


async def test_step_error_is_grouped_searchable_and_alerts_until_the_fix(shop):
    for number, error in enumerate([Declined, *5 * [KeyError]]):
        shop.error = error
        with pytest.raises(SagaCompensated):
            await shop.order.with_id(f"order-{number}")()
    overview = await shop.poll(
        "/overview", lambda found: any(a["grave"] for a in step_alerts(found))
    )
    (alert,) = step_alerts(overview)
    assert alert["text"] == "step price of order raised KeyError, which undid 5 sagas"
    assert "Sagas undone by errors in steps" in (await shop.get("/sagas?state=COMPENSATED")).text
    series = 'cluster_sagas_undone_total{error="KeyError",function="order",step="price"} 5'
    assert series in (await shop.get("/metrics")).text

    (match,) = (await shop.get("/api/v1/search?q=keyerror")).json()["matches"]
    for path in (alert["page"], match["page"], "/sagas?state=compensated&step=price"):
        found = (await shop.get(f"/api/v1{path}")).json()["sagas"]
        assert [saga["undone_by"] for saga in found] == 5 * [BUG]
    listed = await shop.run("sagas", "list", "--all", "--error", "KeyError")
    assert "order-1" in listed and "order-0" not in listed
    assert "KeyError in step price of order undid 5 of these sagas" in listed

    shop.error = None
    await asyncio.gather(*(shop.order() for _ in range(10)))
    await shop.poll("/overview", lambda found: found["undone_sagas"][0]["completed_since"] == 10)
    history = shop.daemon.context.poller.history
    history.undone.update(history.saga_totals, now_ms() + MIN_QUIET_MS)
    assert not step_alerts((await shop.get("/api/v1/overview")).json())


def test_step_error_alert_ends_only_after_successes_of_its_function_or_a_long_time():
    tracker = UndoneSagaTracker()

    def alerting(seconds, undone, **completed):
        totals = SagaCounters(undone={"order\nprice\nKeyError": undone}, completed=completed)
        tracker.update(totals, seconds * 1000)
        return [group.alerting for group in tracker.list_groups()]

    assert alerting(0, 3, order=100) == [3]
    assert alerting(60, 3, order=109, invoice=50) == [3]
    assert alerting(70, 4, order=200) == [4]
    assert alerting(71, 4, order=210) == [4]
    assert alerting(80, 4, order=210) == [0]
    assert alerting(100, 5, order=210) == [1]
    assert alerting(999, 5, order=210) == [1]
    assert alerting(1000, 5, order=210) == [0]
    assert alerting(3700, 5, order=210) == []


def test_step_error_labels_are_limited_and_escaped():
    labels = LabelLimiter()
    keys = {labels.step_error("order", "a\nb", f"Bug\n{number}") for number in range(500)}
    assert len(keys) == MAX_ERROR_LABELS + 1
    assert {key.count("\n") for key in keys} == {2}


async def test_invalid_arguments_have_their_own_group(shop):
    await shop.run("sagas", "start", "order", '{"size": 1}', "--service", "shop")
    found = await shop.poll("/sagas?state=parked", lambda found: found["sagas"])
    assert [kind["error"] for kind in found["sagas"][0]["failures"]] == ["invalid arguments"]


@pytest.mark.parametrize("shop", ["* * * * * *"], indirect=True)
async def test_schedule_shows_its_recent_outcomes(shop):
    def undone(found):
        recent = found["schedule"]["recent"]
        return [saga for saga in recent if saga["outcome"] == "compensated"]

    (schedule,) = (await shop.poll("/schedules", lambda found: found["schedules"]))["schedules"]
    path = f"/schedules/{schedule['name']}"
    await shop.poll(path, lambda found: len(undone(found)) >= 2)
    await shop.run("schedules", "pause", schedule["name"], "--reason", "it fails")
    found = await shop.poll(path, lambda found: undone(found) == found["schedule"]["recent"])
    newest, *_, oldest = undone(found)
    assert newest["saga"] > oldest["saga"] and newest["failure"] == BUG
    assert "in price" in (await shop.get(path)).text
    assert " compensated</span>" in (await shop.get("/schedules")).text
    assert "(KeyError)" in await shop.run("schedules", "list")
