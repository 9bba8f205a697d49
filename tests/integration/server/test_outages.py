"""Every page of the dashboard against each source being down, hanging and back, in a browser.

One outage visits all pages. The log, the database and the broker are separate servers, so that the
blame can be checked.
"""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import quote

import psycopg
import pytest
from playwright.sync_api import Page, expect
from starlette.routing import compile_path

from syncpoint._operations.server.access.tokens import Role
from syncpoint._operations.server.api.endpoints import QUERY_ENDPOINTS
from syncpoint.participants.kafka.outbox.table import TABLE as OUTBOX_TABLE
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.operations import outage_service
from tests.support.participants.kafka.consuming import ConsumedTopic
from tests.support.servers.daemon import Daemon, daemon
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.postgres import clean_database, new_log
from tests.support.servers.signals import stopped, suspend_process

__all__ = ["browser"]

CONFIG = """
cluster = "shop"
service = "orders"
log = "{log}"
[participants.shop]
kind = "postgresql"
url = "{orders.url}"
[participants.events]
kind = "kafka"
bootstrap_servers = "{orders.servers}"
mode = "outbox"
outbox = "shop"
"""
INSERT_CONSUMERS = """
INSERT INTO syncpoint_position VALUES ('events', 'audit', '{topic}', 0, 1, 0, '', NULL, NULL, NULL);
INSERT INTO syncpoint_dead_letter
       (participant, group_id, topic, partition, record_offset, key, value, error_type, error)
SELECT 'events', 'billing', '{topic}', 0, number, 'key', 'value', 'KeyError', 'KeyError: 1'
  FROM generate_series(1, 56) AS number"""
LOG = "decision log"
LETTERS = "dead letters of events"
MAX_ANSWER_MS = 15_000  # timing: the outage lasts until all pages have answered
NETWORK_ERRORS = "Failed to "  # "load resource" from Chromium, "fetch" from htmx

READ_PAGE = """() => {
  const texts = (css) => [...document.querySelectorAll(css)].map(x => x.textContent.trim());
  return {
    has_layout: texts("nav[aria-label=Pages] a").length > 0,
    blamed: texts(".alert.source b"),
    banner: texts("#problem").join(),
    green: texts("main .state.finished").filter(x => !/(committed|completed|succeeded)$/.test(x)),
    reachable: texts("main :is(.tally > span, section.checked):has(.state.finished)")
      .filter(x => /\\sreachable/.test(x)).map(x => x.split(/\\s/)[0]),
    zeros: texts("main :is(.tally, .tabs) :is(b, small)").filter(x => x === "0"),
    in_doubt: texts("main a[href$='state=in-doubt'] b").join(),
    empty: texts(".empty h2").filter(x => x !== "Unknown"),
    needs: texts("nav a[href='/needs'] .count").join(),
    text: texts("main").join().replace(/\\s+/g, " "),
  };
}"""


@dataclass
class Site:
    directory: Path
    log: EmbeddedServer
    database: EmbeddedServer
    brokers: VersionedBrokers
    orders: ConsumedTopic
    daemon: Daemon

    def get(self, path: str):
        return self.daemon.get(f"/api/v1{path}", self.daemon.reader).json()

    def wait_for_blame(self, page: Page, *sources: str) -> None:
        """Wait until an open overview has updated itself."""
        expect(page.locator(".alert.source b")).to_have_text(list(sources))

    def find_member(self, process: subprocess.Popen) -> dict | None:
        members = self.get("/members")["members"]
        return next((each for each in members if each["process"] == process.pid), None)

    def list_paths(self, service: subprocess.Popen) -> list[str]:
        """Return a path for each route. One with a parameter needs an entry here."""
        member = self.daemon.wait_for(lambda: self.find_member(service))
        (transaction, *_) = self.get("/transactions?state=committed")["transactions"]
        special = {
            "overview": "/",
            "service": "/services/orders",
            "transaction": f"/transactions/{transaction['transaction']}",
            "saga": f"/sagas/{outage_service.SAGA}",
            "schedule": "/schedules/nightly",
            "dead_letter": "/consumers/dead-letter?name=events/billing&id=1",
            "member": f"/members/{member['member']}",
            "lock": f"/locks/{quote(outage_service.LOCK, safe='')}",
            "search": "/search?q=nothing",
        }
        paths = [special.get(endpoint.name, endpoint.path) for endpoint in QUERY_ENDPOINTS]
        assert not any(compile_path(path)[2] for path in paths), paths
        return [*paths, "/consumers?name=events/billing", "/consumers?name=events/audit"]


@pytest.fixture(scope="module")
def site(postgres_servers, tmp_path_factory):
    directory = tmp_path_factory.mktemp("outages")
    database, log = (server.start() for server in postgres_servers)
    with VersionedBrokers() as brokers:
        orders = ConsumedTopic(brokers, clean_database(database), create_tables=False)
        (directory / "syncpoint.toml").write_text(CONFIG.format(log=new_log(log), orders=orders))
        command = [sys.executable, "-m", "syncpoint", "schema", "--apply"]
        subprocess.run(command, cwd=directory, capture_output=True, check=True)
        orders.query(INSERT_CONSUMERS.format(topic=orders.topic))
        with daemon(directory) as running:
            running.wait_until_ready()
            yield Site(directory, log, database, brokers, orders, running)


@pytest.fixture
def service(site):
    """A new process for each test, because an outage of the log expires its lock."""
    command = [sys.executable, "-m", outage_service.__name__, site.directory / "syncpoint.toml"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "ready\n"
            yield process
            process.terminate()
            process.wait()
        finally:
            process.kill()


@pytest.fixture
def overview(site, service, browser):
    """An overview that stays open, at first with all sources current."""
    with open_page(browser, site.daemon.url, expected=NETWORK_ERRORS) as page:
        start_session(page, site.daemon.token("ann", Role.OPERATOR))
        page.goto("/members")
        expect(page.locator("tr", has_text=f"process {service.pid}")).to_contain_text("serving")
        page.goto("/")
        site.wait_for_blame(page)
        yield page


@contextmanager
def down(server):
    server.kill()
    try:
        yield
    finally:
        server.start()


@contextmanager
def paused(brokers):
    brokers.pause()
    try:
        yield
    finally:
        brokers.resume()


@contextmanager
def locked(site, table):
    with psycopg.connect(site.orders.url) as holder:
        holder.execute(f"LOCK {table}")
        yield


OUTAGES = {
    "log down": (LOG, lambda site: down(site.log)),
    "log hangs": (LOG, lambda site: stopped(site.log)),
    "database down": ("shop", lambda site: down(site.database)),
    "database hangs": ("shop", lambda site: stopped(site.database)),
    "Kafka down": ("events", lambda site: down(site.brokers)),
    "Kafka hangs": ("events", lambda site: paused(site.brokers)),
    "dead letters locked": (LETTERS, lambda site: locked(site, "syncpoint_dead_letter")),
    "outbox locked": ("outbox of events", lambda site: locked(site, OUTBOX_TABLE)),
}


def find_faults(page: Page, source: str) -> list[str]:
    """Return what the open page gets wrong while `source` fails, which is empty for none."""
    shown = page.evaluate(READ_PAGE)
    text = shown["text"]
    is_total = source in (LOG, "daemon")
    blamed = [source] if source not in ("", "daemon") else []
    faults = {
        "no layout": not shown["has_layout"],
        f"blames {shown['blamed']}": shown["blamed"] != blamed,
        "no banner": source == "daemon" and "daemon does not respond" not in shown["banner"],
        "blames a participant": source not in ("shop", "events") and "unreachable" in text,
        "not recovered": not source and (shown["banner"] or "?" in shown["needs"]),
        "healthy": source and "Healthy" in text,
        f"green {shown['green']}": is_total and shown["green"],
        "heartbeat": source == LOG and re.search("heartbeat just now|It accepts", text),
        "zero": is_total and shown["zeros"],
        f"empty {shown['empty']}": is_total and shown["empty"],
        "reachable": source in shown["reachable"],
        "none in doubt": source in ("shop", "events") and shown["in_doubt"] == "0",
        "up to date": source in ("shop", "events", LETTERS) and "up to date" in shown["green"],
        "no required changes": source in ("shop", "events") and "No required changes" in text,
        "whole count": source in ("shop", LETTERS) and shown["needs"].isdigit(),
    }
    return [fault for fault, is_found in faults.items() if is_found]


def visit(page: Page, paths: list[str], source: str) -> dict[str, list[str]]:
    """Open each page, and return the faults by path."""
    faults = {}
    for path in paths:
        page.goto(path, timeout=MAX_ANSWER_MS)
        faults[path] = find_faults(page, source)
    return {path: found for path, found in faults.items() if found}


@pytest.mark.parametrize("outage", list(OUTAGES))
@pytest.mark.long
def test_every_page_names_the_failed_source_and_recovers(site, overview, service, outage):
    source, cause_outage = OUTAGES[outage]
    paths = site.list_paths(service)
    page = overview.context.new_page()
    with cause_outage(site):
        site.wait_for_blame(overview, source)
        assert find_faults(overview, source) == []
        assert visit(page, paths, source) == {}
        for path in ("/overview", "/members", "/locks"):
            failed = site.get(path)["failed_sources"]
            assert [each["name"] for each in failed if not each["cause"]] == [source], path
            assert all(each["read_ms"] for each in failed)
    site.wait_for_blame(overview)
    site.wait_for_blame(page)
    expect(page.locator(".lead").first).to_contain_text("up to date")
    assert "failed_sources" not in site.get("/members")
    lasting = [path for path in paths if not path.startswith(("/members/", "/locks/"))]
    assert visit(page, lasting, "") == {}
    page.goto("/participants")
    expect(page.locator(".lead").first).to_contain_text("No required changes")


def test_pages_that_were_opened_without_the_log_recover(site, overview, service):
    transaction = next(
        path for path in site.list_paths(service) if path.startswith("/transactions/")
    )
    locks, details, members = (overview.context.new_page() for _ in range(3))
    with down(site.log):
        site.wait_for_blame(overview, LOG)
        service.kill()
        members.goto("/members")
        row = members.locator("tr", has_text=f"process {service.pid}")
        expect(row.locator(".state")).to_have_text("unknown")
        for page, path in ((locks, "/locks"), (details, transaction)):
            assert page.goto(path).status == 503
            assert find_faults(page, LOG) == []
    expect(locks.get_by_role("heading", level=1)).to_have_text("Locks")
    expect(details.locator(".lead").first).to_contain_text("committed")
    expect(row).to_have_count(0)


def test_daemon_that_starts_without_the_log_blames_only_the_log(site, service, browser):
    paths = site.list_paths(service)
    with down(site.log), daemon(site.directory) as late:
        late.wait_for(lambda: late.said("waiting"))
        with open_page(browser, late.url, expected=NETWORK_ERRORS) as page:
            start_session(page, late.reader)
            assert visit(page, paths, LOG) == {}
            served = late.get("/api/v1/overview", late.reader).json()
            assert [alert["name"] for alert in served["alerts"]] == ["not looking"]
            assert [each["reachable"] for each in served["participants"]] == [None, None]
            page.goto("/")
            site.log.start()
            site.wait_for_blame(page)


@pytest.mark.parametrize("fault", ["down", "hangs"])
@pytest.mark.long
def test_open_pages_withdraw_their_claims_without_the_daemon(site, service, browser, fault):
    paths = [
        path for path in site.list_paths(service) if not path.startswith("/search")
    ]  # not live
    with (
        daemon(site.directory) as own,
        open_page(browser, own.url, expected=NETWORK_ERRORS) as first,
    ):
        own.wait_until_ready()
        start_session(first, own.reader)
        first.goto("/")
        site.wait_for_blame(first)
        pages = {path: first.context.new_page() for path in paths}
        for path, page in pages.items():
            assert page.goto(path).ok, path
        if fault == "down":
            own.stop()
        else:
            suspend_process(own.process.pid)
        for path, page in pages.items():
            expect(page.get_by_role("alert")).to_contain_text("The daemon does not respond")
            assert find_faults(page, "daemon") == [], path
        if fault == "hangs":
            own.process.send_signal(signal.SIGCONT)
            for page in pages.values():
                expect(page.get_by_role("alert")).to_be_hidden()
            expect(pages["/members"].locator(".state.finished").first).to_have_text("serving")


def test_healthy_overview_becomes_unknown_and_returns_with_the_daemon(browser, tmp_path):
    config = f'cluster = "shop"\nlog = "sqlite:///{tmp_path}/log.db"\n'
    (tmp_path / "syncpoint.toml").write_text(config)
    with daemon(tmp_path) as first, open_page(browser, first.url, expected=NETWORK_ERRORS) as page:
        start_session(page, first.reader)
        page.goto("/")
        expect(page.locator(".verdict")).to_contain_text("Healthy")
        first.stop()
        expect(page.locator(".verdict .state")).to_have_text("unknown")
        assert find_faults(page, "daemon") == []
        with daemon(tmp_path, "--port", first.url.rpartition(":")[2]):
            expect(page.locator(".verdict")).to_contain_text("Healthy")
            assert find_faults(page, "") == []


def test_checker_detects_pages_that_ignore_an_outage(overview):
    """The pages of a working cluster are what a dashboard that ignored the outage would show."""
    for path, source, expected in [
        ("/members", LOG, ["blames []", "green ['serving'"]),
        ("/transactions?state=in-doubt", "daemon", ["no banner", "zero", "empty"]),
        ("/", "shop", ["reachable", "none in doubt", "whole count"]),
        ("/sagas/missing", LOG, ["no layout"]),
    ]:
        overview.goto(path)
        faults = " ".join(find_faults(overview, source))
        assert all(fault in faults for fault in expected), faults
