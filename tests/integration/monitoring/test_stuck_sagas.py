"""Stuck sagas and LRAs show in the metrics, the API, the pages and the command line."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from contextvars import Context

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from syncpoint import Settings
from syncpoint._operations.lra import driver
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.metrics import Metrics
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.coordinator.encryption import NEW_KEY, aes_codec
from tests.support.operations.lra.harness import MockParticipants, lra_coordinator
from tests.support.operations.monitored_service import MonitoredService
from tests.support.operations.server_app import ServerHarness
from tests.support.participants.http.services import serving
from tests.support.servers.promtool import check_alerts
from tests.support.waiting import until

SETTINGS = Settings(
    sweep_interval=0.02, heartbeat_interval=0.02, failing_attempts=3, drain_timeout=2
)
CHARGE = '{function="order",operation="step",step="charge"}'
REFUND = '{function="order",operation="compensation",step="reserve"}'
MESSAGE = "<b>400</b> for card 4242"


def parse(text):
    lines = (line.rpartition(" ") for line in text.splitlines() if not line.startswith("#"))
    return {name.removeprefix("syncpoint_"): float(value) for name, _, value in lines}


class Declined(Exception):
    """A declared step error."""


class StuckService(MonitoredService):
    """A service whose operations fail `failures` times and then hang, and a separate daemon."""

    def __init__(self, directory, codec=None):
        config = "[settings]\nfailing_attempts = 3\n"
        super().__init__(directory, SETTINGS, config=config, codec=codec)
        self.registry = CollectorRegistry(auto_describe=True)
        self.registry.register(Metrics(self.coordinator))
        self.failures = 4
        self.repaired = asyncio.Event()
        sagas = self.sagas

        async def fail():
            self.failures -= 1
            if self.failures >= 0:
                raise RuntimeError(MESSAGE)
            await self.repaired.wait()

        @sagas.step(backoff=0.001)
        async def reserve() -> None: ...

        @reserve.compensation
        async def release(result: object) -> None:
            await fail()

        @sagas.step(pivot=True, backoff=0.001, errors=(Declined,))
        async def charge(kind: str) -> None:
            if kind == "declined":
                raise Declined
            if kind == "fails":
                await fail()

        @sagas.step(harmless=True)
        async def delegate() -> None:
            await order.with_id("grandchild")("event")

        @sagas.saga
        async def order(kind: str) -> None:
            if kind == "sleeps":
                await asyncio.sleep(7200)
            elif kind == "event":
                await sagas.event("go")
            elif kind == "child":
                await delegate()
            await sagas.lock(f"customer/{kind}")
            await reserve()
            await charge(kind)
            if kind == "bug":
                raise KeyError(MESSAGE)

        self.order = order

    def scrape(self):
        return parse(generate_latest(self.registry).decode())

    async def until_sample(self, series, value):
        await until(lambda: self.scrape().get(series) == value)

    async def poll(self):
        """Refresh the daemon, and return its overview and its items that need attention."""
        await self.refresh_daemon()
        overview = (await self.get("/api/v1/overview", Role.READER)).json()
        return overview, (await self.get("/api/v1/needs")).json()["needs"]


@pytest.fixture
async def shop(request, tmp_path):
    shop = StuckService(tmp_path, getattr(request, "param", None))
    async with shop.daemon.coordinator, shop.coordinator:
        yield shop
        shop.repaired.set()


async def test_failing_pivot_is_reported_everywhere_until_it_ends(shop, tmp_path):
    await shop.poll()
    handle = await shop.order.with_id("order/1").start("fails")
    await shop.until_sample(f"saga_step_failed_attempts{CHARGE}", 4)
    overview, (item,) = await shop.poll()
    assert (
        not overview["healthy"] and overview["needs"] == overview["sagas"]["total"]["failing"] == 1
    )
    assert [(a["name"], a["page"]) for a in overview["alerts"]] == [
        ("keeps failing", "/sagas/order%2F1")
    ]
    assert (item["kind"], item["locks"]) == ("failing step", ["customer/fails"])
    assert item["evidence"] == f"step charge failed 4 times, last: RuntimeError: {MESSAGE}"
    assert item["since_ms"] == item["failing"][0]["since_ms"] <= item["failing"][0]["last_ms"]
    page = (await shop.get("/needs")).text
    assert "&lt;b&gt;400" in page and "<b>400" not in page and "/locks/customer%2Ffails" in page
    for path in ("/", "/needs", "/api/v1/needs", "/api/v1/sagas", "/api/v1/sagas/order%2F1"):
        text = (await shop.get(path, Role.READER)).text
        assert "charge" in text and "card 4242" not in text, path

    for samples in (shop.scrape(), parse((await shop.get("/metrics")).text)):
        assert samples['sagas_failing{function="order"}'] == 1
        assert samples['saga_oldest_age_seconds{function="order",state="running"}'] > 0
        series = {
            f"syncpoint_{name}": f"{value}x10"
            for name, value in samples.items()
            if "saga" in name and "timestamp" not in name
        }
        series["syncpoint_sweep_seconds_count"] = "0+60x10"
        assert (
            await asyncio.to_thread(check_alerts, tmp_path, (series, ["SyncpointSagaFailing"]))
            == ""
        )

    shop.repaired.set()
    await handle.result()
    await shop.until_sample('sagas_failing{function="order"}', 0)
    overview, needs = await shop.poll()
    assert overview["healthy"] and not needs
    samples = shop.scrape()
    assert samples[f"saga_step_failures_total{CHARGE}"] == 4
    assert samples[f"saga_step_retries_total{CHARGE}"] == 4
    assert samples[f"saga_step_duration_seconds_count{CHARGE}"] == 1
    assert samples['sagas_started_total{function="order"}'] == 1
    assert samples['sagas_finished_total{function="order",outcome="completed"}'] == 1
    assert samples['saga_duration_seconds_bucket{function="order",le="604800"}'] == 1
    async with asyncio.timeout(60):
        while not sum(span["sagas_completed"] for span in overview["spans"]):
            overview, _ = await shop.poll()
    totals = parse((await shop.get("/metrics")).text)
    assert totals['cluster_saga_step_failures_total{operation="step"}'] == 4
    assert totals["cluster_saga_duration_seconds_count"] == 1


async def test_bug_in_saga_function_reaches_metrics_and_overview(shop):
    await shop.until_sample('saga_undeclared_errors_total{function="order"}', 0)
    async with asyncio.timeout(60):  # the daemon counts from the first heartbeat that it reads
        while len((overview := (await shop.poll())[0])["members"]) < 2:
            pass
    await shop.order.with_id("order-1").start("bug")
    await shop.until_sample('saga_undeclared_errors_total{function="order"}', 1)
    async with asyncio.timeout(60):
        while not (alerts := [a for a in overview["alerts"] if a["name"] == "saga bug"]):
            overview, _ = await shop.poll()
    assert alerts[0]["text"].startswith("order raised an undeclared exception in 1 saga ")
    assert "order-1" in (await shop.get(alerts[0]["page"])).text
    assert parse((await shop.get("/metrics")).text)["cluster_saga_undeclared_errors_total"] == 1


async def test_failing_compensation_and_parked_saga_are_listed_by_the_command(shop, tmp_path):
    await shop.order.with_id("order-\x1b[2J").start("declined")
    await shop.order.with_id("order-2").start("bug")
    await shop.until_sample(f"saga_step_failed_attempts{REFUND}", 4)
    await shop.until_sample('sagas_unfinished{function="order",state="parked"}', 1)
    assert shop.scrape()['sagas_unfinished{function="order",state="compensating"}'] == 1
    assert shop.scrape()[f"saga_step_failures_total{CHARGE}"] == 0

    def run(*words):
        command = [sys.executable, "-m", "syncpoint", "list", *words]
        return subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, check=True
        ).stdout

    text, document = await asyncio.gather(
        asyncio.to_thread(run, "--state", "needs-person"), asyncio.to_thread(run, "--json")
    )
    assert "the compensation of reserve failed 4 times" in text and "\x1b" not in text
    assert sorted(
        (group["failure"]["error"], group["count"], group["filter"]["state"])
        for group in json.loads(document)["stuck_groups"]
    ) == [("KeyError", 1, "parked"), ("RuntimeError", 1, "failing")]
    assert [(row["kind"], row["locks"]) for row in json.loads(document)["stuck_sagas"]] == [
        ("failing compensation", ["customer/declined"]),
        ("parked saga", ["customer/bug"]),
    ]


async def test_needs_page_limits_the_sagas_of_one_group(shop):
    await shop.order.with_id("order-1").start("bug")
    await shop.until_sample('sagas_unfinished{function="order",state="parked"}', 1)
    await shop.poll()
    shop.daemon.context.poller.latest.survey.stuck[:] *= 150
    shop.daemon.context.poller.latest.survey.__dict__.pop("groups")
    found = (await shop.get("/api/v1/needs")).json()
    assert len(found["needs"]) == found["groups"][0]["count"] == 150
    assert (await shop.get("/needs")).text.count("Holds locks") == 1
    page = (await shop.get(f"/needs?group={found['groups'][0]['id']}")).text
    assert page.count("Holds locks") == 100 and "The oldest 100" in page


@pytest.mark.parametrize(
    ("kind", "waiting", "action"),
    [("sleeps", 1, "sleeps/cancel"), ("child", 2, "grandchild/terminate")],
)
async def test_saga_is_due_after_a_cancellation_or_the_end_of_a_child(shop, kind, waiting, action):
    await shop.order.with_id(kind).start(kind)
    await shop.until_sample('sagas_unfinished{function="order",state="waiting"}', waiting)
    await shop.coordinator.close()
    assert (await shop.poll())[0]["due"] == []
    admin = shop.daemon.client(shop.daemon.token(Role.ADMIN))
    path = f"/api/v1/sagas/{action}"
    request = {"reason": "not needed"}
    request["version"] = (await admin.post(path, json=request)).json()["version"]
    assert (await admin.post(path, json=request | {"dry_run": False})).is_success
    due = (await shop.poll())[0]["due"]
    assert [(work["kind"], work["count"]) for work in due] == [("woken", 1)]


async def test_dropped_event_needs_attention_for_a_while(shop, monkeypatch):
    await shop.poll()
    handle = await shop.order.with_id("late").start("event")

    async def finish():
        await shop.sagas.send("late", "go")
        await handle.result()

    async with shop.coordinator.transaction():
        await shop.sagas.send("late", "go")
        await asyncio.create_task(finish(), context=Context())

    async def list_needs():
        return (await shop.poll())[1]

    (item,) = await until(list_needs)
    assert item["kind"] == "event dropped"
    overview, _ = await shop.poll()
    assert overview["needs"] == 1
    assert [alert["name"] for alert in overview["alerts"]] == ["event dropped"]
    for page in ("/needs", "/"):
        assert "its saga could no longer take" in (await shop.get(page)).text
    monkeypatch.setattr("syncpoint._operations.server.monitor.poller.DROPPED_EVENT_MINUTES", -1)
    assert await list_needs() == []


async def test_waiting_sagas_are_stuck_only_when_due_without_a_worker(shop, monkeypatch):
    for kind in ("sleeps", "event", "child"):
        await shop.order.with_id(kind).start(kind)
    await shop.until_sample('sagas_unfinished{function="order",state="waiting"}', 4)
    await shop.coordinator.close()
    assert not [name for name in shop.scrape() if name.startswith("sagas_unfinished")]
    monkeypatch.setattr("syncpoint._operations.admin.sagas.now_ms", lambda: now_ms() + 3_600_000)
    overview, needs = await shop.poll()
    assert overview["healthy"] and not needs and overview["sagas"]["total"]["waiting"] == 4

    sender = shop.daemon.client(shop.daemon.token(Role.ADMIN))
    assert (await sender.post("/api/v1/sagas/event/send", json={"event": "go"})).is_success
    assert [item["subject"] for item in (await shop.poll())[1]] == ["event"]
    monkeypatch.setattr("syncpoint._operations.admin.sagas.now_ms", lambda: now_ms() + 7_300_000)
    overview, needs = await shop.poll()
    assert [(item["subject"], item["kind"]) for item in needs] == [
        ("event", "no worker"),
        ("sleeps", "no worker"),
    ]
    assert [alert["name"] for alert in overview["alerts"]] == ["no worker", "sagas overdue"]
    assert parse((await shop.get("/metrics")).text)['sagas_unowned{function="order"}'] == 2


@pytest.mark.parametrize("shop", [aes_codec(NEW_KEY)], indirect=True)
async def test_daemon_without_the_codec_sees_that_a_saga_keeps_failing(shop):
    await shop.order.with_id("failing").start("fails")
    await shop.order.with_id("sleeping").start("sleeps")
    await shop.until_sample(f"saga_step_failed_attempts{CHARGE}", 4)
    await shop.until_sample('sagas_unfinished{function="order",state="waiting"}', 1)
    overview, (item,) = await shop.poll()
    assert (item["subject"], item["evidence"]) == ("failing", "a step failed 4 times")
    assert overview["sagas"]["total"]["waiting"] == 1


async def test_polling_reads_only_changed_journals_and_a_scrape_reads_none(shop, monkeypatch):
    await shop.order("ends")
    await shop.order.with_id("a").start("event")
    await shop.order.with_id("b").start("event")
    await shop.until_sample('sagas_unfinished{function="order",state="waiting"}', 2)
    await shop.coordinator.close()
    log, reads = shop.daemon.coordinator._require_engine().log, []
    entries, list_runs = log.entries, log.sagas

    async def read(run, *limits):
        reads.append(run)
        return await entries(run, *limits)

    async def listing(*arguments, **options):
        page = await list_runs(*arguments, **options)
        reads.append(len(page.runs))
        return page

    monkeypatch.setattr(log, "entries", read)
    monkeypatch.setattr(log, "sagas", listing)
    a, b = [(await log.find_saga(name)).start.run for name in "ab"]
    await shop.daemon.context.poller._sample_counters()
    samples = parse((await shop.get("/metrics")).text)
    assert samples['sagas_unfinished{function="order",state="waiting"}'] == 2
    await shop.poll()
    assert reads == [2, a, b, 2]
    sender = shop.daemon.client(shop.daemon.token(Role.ADMIN))
    await sender.post("/api/v1/sagas/b/send", json={"event": "other"})
    reads.clear()
    await shop.poll()
    assert reads == [2, b]


@pytest.mark.parametrize("callback", ["compensate", "after"])
async def test_failing_lra_callback_needs_attention_without_client_labels(
    tmp_path, monkeypatch, callback
):
    monkeypatch.setattr(driver, "INITIAL_BACKOFF", 0.001)
    monkeypatch.setattr(driver, "MAX_BACKOFF", 0.001)
    participants = MockParticipants()
    participants.answers[f"hotel {callback}"] = [(500, "")]
    async with (
        serving(participants) as participants.url,
        lra_coordinator(tmp_path, f"sqlite:///{tmp_path}/log.db") as client,
    ):
        daemon = ServerHarness(tmp_path, client.coordinator)
        operator, poller = daemon.client(daemon.token(Role.OPERATOR)), daemon.context.poller
        lra = await client.begin(ClientID="customer 4711")
        await client.join(lra, participants.link("hotel", "compensate after"))
        await client.cancel(lra)
        await until(lambda: client.coordinator.measures.sagas.lra_failures[callback] > 20)
        await daemon.poll()
        (item,) = (await operator.get("/api/v1/needs")).json()["needs"]
        (failing,) = item["failing"]
        assert (item["kind"], failing["operation"]) == ("failing callback", callback)
        assert failing["attempts"] >= 16 and "500" in failing["error"] and not failing["is_exact"]
        run = await client.coordinator._require_engine().log.find_saga(item["subject"])
        assert run.entries < 8 + failing["attempts"].bit_length()
        text = (await operator.get("/metrics")).text
        assert "customer" not in text and "hotel" not in text
        assert (
            parse(text)["lras_failing"] == parse(text)['lras_unfinished{state="cancelling"}'] == 1
        )

        participants.answers[f"hotel {callback}"] = [(200, "")]
        await until(lambda: not client.keeper.drivers)
        await daemon.poll()
        samples = parse((await operator.get("/metrics")).text)
        assert not poller.latest.survey.stuck and samples["lras_failing"] == 0
        assert samples['lra_duration_seconds_count{status="Cancelled"}'] == 1
