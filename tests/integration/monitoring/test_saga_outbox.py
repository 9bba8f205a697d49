"""The commands, the API and the dashboard show the rows of the saga outbox while no worker runs."""

from __future__ import annotations

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import psycopg
import pytest
from playwright.sync_api import expect
from psycopg.conninfo import make_conninfo

from syncpoint import Coordinator, Sagas
from syncpoint._operations.admin import saga_outbox
from syncpoint._operations.admin.check import run_checks
from syncpoint._operations.cli import main
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.runtime.scheduling import now_ms, stop_tasks
from syncpoint.participants.postgres.diagnostics import saga_outbox as inspector
from syncpoint.participants.postgres.sql.saga_outbox_table import CREATE, TABLE, build_insert
from syncpoint.saga.journal import outbox_rows, starts, store
from tests.support.browser import browser, log_in, open_page
from tests.support.operations.server_app import ServerHarness
from tests.support.servers.daemon import daemon
from tests.support.servers.postgres import query
from tests.support.waiting import until

__all__ = ["browser"]

CARD = "4242-private"
PROBLEM = "the id belongs to a saga with <b>other</b> arguments"


class Shop:
    """A configuration with a saga outbox, whose services have run before."""

    def __init__(self, directory, url, capsys):
        self.directory = directory
        self.url = url
        self.config = directory / "syncpoint.toml"
        self._capsys = capsys
        self.configure(url)

    def configure(self, url):
        self.config.write_text(
            f'cluster = "shop"\nlog = "sqlite:///{self.directory}/log.db"\n'
            f'[participants.orders]\nkind = "postgresql"\nurl = "{url}"\n'
            "[settings]\noverdue_after = 2\n"
        )

    def enqueue(self, saga, *, at_ms=0, cluster="shop"):
        body = starts.build_input_record("pay", {"card": CARD}, "billing", at_ms)
        self._insert(outbox_rows.encode_start(Payloads(), cluster, "billing", "pay", saga, body))

    def send(self, saga):
        event = store.create_event("paid", CARD, None, "")
        self._insert(outbox_rows.encode_event(Payloads(), "shop", "billing", saga, event))

    def _insert(self, row):
        """Insert a row as if an hour ago."""
        with psycopg.connect(self.url) as connection:
            connection.execute(*build_insert(row, notifies=False))
            connection.execute(f"UPDATE {TABLE} SET created_at = now() - interval '1 hour'")

    def hold(self, kind):
        held = f"problem = '{PROBLEM}', retry_at = 'infinity'"
        query(self.url, f"UPDATE {TABLE} SET {held} WHERE kind LIKE '{kind}%'")

    def list_rows(self):
        return query(self.url, f"SELECT saga, name FROM {TABLE} ORDER BY id")

    def run(self, *arguments, code=0):
        self._capsys.readouterr()
        actual = main([*arguments, "--config", str(self.config)])
        self.out, errors = self._capsys.readouterr()
        assert actual == code, self.out + errors
        return " ".join((self.out + errors).split())

    def run_json(self, *arguments, code=0):
        self.run(*arguments, "--json", code=code)
        return json.loads(self.out)

    @asynccontextmanager
    async def serve(self):
        coordinator = Coordinator.from_config(self.config)
        await coordinator.open(sweep=False, tolerate_unreachable=True)
        server = ServerHarness(self.directory, coordinator, per_second=1e6)
        server.context.health.unready_reason = ""
        polling = asyncio.create_task(server.context.poller.run())
        try:
            yield server
        finally:
            await stop_tasks([polling])
            await coordinator.close()


@pytest.fixture
def shop(tmp_path, database, capsys):
    shop = Shop(tmp_path, database, capsys)
    query(database, CREATE)
    blocking = Coordinator.from_config(shop.config).blocking
    with ThreadPoolExecutor(1) as thread:  # a browser's event loop may run in this one
        thread.submit(blocking.open).result()
        thread.submit(blocking.close).result()
    return shop


def test_due_counts_the_rows_of_its_cluster_that_are_due(shop):
    shop.enqueue("pay-1")
    shop.send("pay-1")
    shop.enqueue("pay-2")
    shop.enqueue("later", at_ms=now_ms() + 3_600_000)
    shop.enqueue("foreign", cluster="other")
    (work,) = shop.run_json("due", code=3)["due"]
    assert [work[key] for key in ("kind", "name", "count", "in_saga_outbox")] == [
        "queued", "pay", 2, 2,
    ]  # fmt: skip
    assert work["oldest_seconds"] // 3600 == 1
    assert "2 in the saga outbox (overdue)" in shop.run("due", code=3)
    assert "saga outbox of orders for: pay-1, pay-2, later." in shop.run("sagas", "list")
    assert "and is due at" in shop.run("sagas", "show", "later")
    shop.run("sagas", "show", "foreign", code=5)


def test_due_counts_an_event_as_waking_its_saga(shop):
    shop.run("sagas", "start", "pay", "--id", "pay-1", "--service", "billing", "--at", "2h")
    shop.send("pay-1")
    assert "1 woken saga of pay has been due" in shop.run("due", code=3)
    assert "an event waits in the saga outbox of orders" in shop.run(
        "list", "--state", "needs-person"
    )


def test_due_stops_counting_a_backlog_and_still_finds_held_rows(shop):
    query(
        shop.url,
        f"INSERT INTO {TABLE} (cluster, service, target_service, saga, kind, name, payload, "
        "created_at) SELECT 'shop', '', '', n::text, 'start', 'pay', '', now() - interval '1 day' "
        f"FROM generate_series(0, {saga_outbox.MAX_ROWS + 5}) AS n",
    )
    shop.send("last")
    shop.hold("event")
    assert "At least 10,000 queued sagas of pay are due" in shop.run("due", code=3)
    assert PROBLEM in shop.run("list", "--state", "needs-person")


def test_show_says_where_a_saga_waits_without_its_arguments(shop):
    saga = "pay-'é\\[red]"
    shop.enqueue(saga)
    text = shop.run("sagas", "show", saga)
    assert "The start of pay waits in the saga outbox of orders since" in text
    assert "A worker of service billing moves it to the log: start one" in text
    document = shop.run_json("sagas", "show", saga)
    assert [row["saga"] for row in document["outbox_rows"]] == [saga]
    found = shop.run("find", saga)
    assert "saga outbox of orders" in found
    assert CARD not in text + json.dumps(document) + found
    rejection = shop.run("sagas", "cancel", saga, "--reason", "test", code=4)
    assert "still waits in the saga outbox of orders" in rejection


def test_discard_deletes_only_the_held_rows_and_is_audited(shop):
    for saga in ("pay-1", "pay-2"):
        shop.enqueue(saga)
    shop.send("pay-1")
    shop.hold("event")
    assert f"and is not retried: {PROBLEM}" in shop.run("sagas", "show", "pay-1")
    discard = "sagas", "discard", "pay-1", "--reason", "sent by mistake"
    assert "The event paid is lost" in shop.run(*discard, "--dry-run")
    assert len(shop.list_rows()) == 3
    assert "Discarded 1 row of saga pay-1" in shop.run(*discard)
    assert shop.list_rows() == [("pay-1", "pay"), ("pay-2", "pay")]
    assert "can still move it" in shop.run(*discard)
    assert shop.list_rows() == [("pay-2", "pay")]
    shop.run(*discard, code=5)
    audit = json.dumps(shop.run_json("audit", "list"))
    assert "discard-saga-rows" in audit and "sent by mistake" in audit


def test_unreadable_table_is_unknown_instead_of_empty(shop, monkeypatch):
    shop.enqueue("pay-1")
    monkeypatch.setattr(inspector, "STATEMENT_TIMEOUT_MS", 200)
    with psycopg.connect(shop.url) as connection:
        connection.execute(f"LOCK {TABLE}")
        (work,) = shop.run_json("due", code=1)["due"]
        assert (work["kind"], work["name"], work["count"]) == ("saga_outbox", "orders", None)
        assert "outbox that cannot be read" in shop.run("sagas", "show", "pay-1", code=5)
        assert "was not searched" in shop.run("sagas", "discard", "pay-1", "--reason", "x", code=1)


def test_database_without_the_table_causes_no_message(shop):
    query(shop.url, f"DROP TABLE {TABLE}")
    assert shop.run("due") == "No work is due."
    assert "outbox" not in shop.run("sagas", "list") + shop.run("sagas", "show", "x", code=5)


async def test_check_reports_rows_privileges_and_the_missing_table(shop):
    async def check(*, has_sagas=False):
        coordinator = Coordinator.from_config(shop.config)
        if has_sagas:
            Sagas(coordinator)
        (result,) = (await run_checks(coordinator)).participants
        return [(x.level, x.message) for x in result.findings if x.subject == "saga outbox"]

    assert await check() == [(Level.OK, "no row is held or overdue")]
    shop.enqueue("pay-1", cluster="store")
    ((level, message),) = await check()
    assert level is Level.NOTE and "rows of the cluster 'store' are overdue" in message
    query(shop.url, f"UPDATE {TABLE} SET cluster = 'shop'")
    shop.send("pay-2")
    shop.hold("event")
    overdue, held = await check()
    assert overdue[0] is Level.NOTE and overdue[1].startswith("no worker has moved 1 row")
    assert held == (Level.NOTE, f"workers could not move 1 row; saga pay-2: {PROBLEM}")
    query(shop.url, f"GRANT INSERT ON {TABLE} TO pg_monitor")
    shop.configure(make_conninfo(shop.url, options="-crole=pg_monitor"))
    ((level, message),) = await check()
    assert level is Level.NOTE and "lacks SELECT, UPDATE, DELETE on" in message
    query(shop.url, f"DROP TABLE {TABLE}")
    assert await check() == []
    ((level, message),) = await check(has_sagas=True)
    assert level is Level.OK and "there is no table" in message


def test_rows_and_an_unreadable_database_block_a_rollback(shop):
    def list_blockers(code):
        report = shop.run_json("check", "--rollback-to", "0.9.0", code=code)
        return [(each["kind"], each["count"]) for each in report["blockers"]]

    assert list_blockers(0) == []
    shop.enqueue("pay-1", at_ms=now_ms() + 3_600_000)
    shop.send("pay-2")
    shop.hold("event")
    assert list_blockers(3) == [("saga-outbox", 2)]
    assert "2, such as pay-1 in orders" in shop.run("check", "--rollback-to", "0.9.0", code=3)
    query(shop.url, f"DROP TABLE {TABLE}")
    assert list_blockers(0) == []
    shop.configure(make_conninfo(shop.url, dbname="missing"))
    assert list_blockers(3) == [("saga-outbox-unknown", 1)]


async def test_daemon_alerts_although_no_worker_has_ever_run(shop, caplog):
    shop.enqueue("pay-1")
    async with shop.serve() as server:
        reader = server.client(server.token(Role.READER))
        await reader.get("/api/v1/overview")
        await until(lambda: server.context.poller.latest.survey.stuck)
        overview = (await reader.get("/api/v1/overview")).json()
        (alert,) = [alert for alert in overview["alerts"] if alert["name"] == "no worker"]
        assert alert["details"][0]["text"] == "billing has no worker; 1 saga waits"
        assert {x["service"]: x["due"] for x in overview["services"]}["billing"] == 1
        metrics = (await reader.get("/metrics")).text
        assert 'syncpoint_due_work_queue_length{kind="queued",name="pay"} 1.0' in metrics
        assert 'syncpoint_sagas_unowned{function="pay"} 1.0' in metrics
        assert "sagas of pay are due (1), and no live process runs them" in caplog.text
        pages = await server.browser(Role.READER)
        for path in ("/", "/needs", "/services/billing", "/sagas/pay-1"):
            assert "pay-1" in (await pages.get(path)).text
        assert "1 in the saga outbox" in (await pages.get("/sagas?activity=queued")).text


async def test_api_finds_a_row_and_discards_what_its_preview_showed(shop):
    shop.enqueue("pay-1")
    async with shop.serve() as server:
        operator, resolver = (
            server.client(server.token(role, role)) for role in (Role.OPERATOR, Role.RESOLVER)
        )
        shown = await operator.get("/api/v1/sagas/pay-1")
        assert (shown.json()["run"], shown.json()["function"]) == ("", "pay")
        assert CARD not in shown.text
        (match,) = (await operator.get("/api/v1/search?q=pay-1")).json()["matches"]
        assert match["page"] == "/sagas/pay-1" and "saga outbox of orders" in match["summary"]
        request = {"reason": "test"}
        assert (await resolver.post("/api/v1/sagas/pay-1/cancel", json=request)).status_code == 409
        path = "/api/v1/sagas/pay-1/discard"
        assert (await operator.post(path, json=request)).status_code == 403
        version = (await resolver.post(path, json=request)).json()["version"]
        shop.send("pay-1")
        confirmed = request | {"version": version, "dry_run": False}
        assert (await resolver.post(path, json=confirmed)).status_code == 409
        assert len(shop.list_rows()) == 2


async def test_held_event_is_shown_with_its_saga_in_the_log(shop):
    await asyncio.to_thread(shop.run, "sagas", "start", "pay", "--id", "pay-1", "--at", "2h")
    shop.send("pay-1")
    shop.hold("event")
    async with shop.serve() as server:
        pages = await server.browser(Role.RESOLVER)
        await pages.get("/")
        await until(lambda: server.context.poller.latest.survey.stuck)
        page = (await pages.get("/sagas/pay-1")).text
        assert "The event paid is held" in page and 'action="/sagas/pay-1/discard"' in page
        assert PROBLEM not in page, "the reason is not escaped"
        metrics = (await server.client(server.token(Role.READER)).get("/metrics")).text
        assert re.search(r'^syncpoint_sagas\w*\{.*"parked".*\} 1.0', metrics, re.MULTILINE)


@pytest.mark.parametrize("has_table", [True, False])
async def test_daemon_reports_an_outage_as_unknown_unless_there_was_no_table(
    shop, postgres_server, has_table
):
    if not has_table:
        query(shop.url, f"DROP TABLE {TABLE}")
    ((name,),) = query(shop.url, "SELECT current_database()")
    async with shop.serve() as server:
        poller = server.context.poller
        await poller.read_saga_outboxes()
        query(postgres_server.url(), f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS false')
        try:
            sessions = f"pg_stat_activity WHERE datname = '{name}'"
            query(postgres_server.url(), f"SELECT pg_terminate_backend(pid, 30000) FROM {sessions}")
            await poller.read_saga_outboxes()
            await server.poll()
            unknown = [(work.kind, work.name) for work in poller.due if work.problem]
        finally:
            query(postgres_server.url(), f'ALTER DATABASE "{name}" ALLOW_CONNECTIONS true')
    assert unknown == ([("saga_outbox", "orders")] if has_table else [])


def test_dashboard_leads_from_a_held_row_to_its_removal(shop, browser):
    shop.enqueue("pay-1")
    shop.hold("start")
    with daemon(shop.directory) as served, open_page(browser, served.url) as page:
        served.wait_until_ready()
        log_in(page, served.token("ann", Role.RESOLVER))
        page.goto("/needs")
        expect(page.locator("main")).to_contain_text(PROBLEM)
        page.get_by_role("searchbox").first.fill("pay-1")
        page.keyboard.press("Enter")
        expect(page.locator("#summary")).to_contain_text("is held in the saga outbox of orders")
        expect(page.locator("#summary")).to_contain_text(PROBLEM)
        assert CARD not in page.content()
        page.get_by_text("Actions", exact=True).click()
        page.locator("#discard- summary").click()
        page.locator("#discard-").get_by_label("Reason").fill("a duplicate")
        page.get_by_role("button", name="Discard from the saga outbox").click()
        expect(page.locator(".consequences")).to_contain_text("The start of pay is lost")
        page.get_by_role("button", name="Discard the rows of saga").click()
        expect(page.locator("main")).to_contain_text("Discarded 1 row")
        assert shop.list_rows() == []
        page.goto("/needs")
        expect(page.locator("main")).to_contain_text("Nothing needs attention")
        page.goto("/audit")
        expect(page.locator("main")).to_contain_text("a duplicate")
