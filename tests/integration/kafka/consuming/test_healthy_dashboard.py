"""The dashboard of a healthy installation shows no problem, and agrees with `syncpoint check`."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

import pytest

from syncpoint.participants.kafka.outbox.table import TABLE, TRIGGER
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.marks import long
from tests.support.participants.kafka.consuming import ConsumedTopic
from tests.support.servers.daemon import daemon
from tests.support.servers.kafka_versions import VersionedBrokers
from tests.support.servers.postgres import clean_database
from tests.support.waiting import until_blocking

__all__ = ["browser"]

CONFIG = """
cluster = "shop"
log = "{orders.log}"
[participants.shop]
kind = "postgresql"
url = "{orders.url}"
[participants.events]
kind = "kafka"
bootstrap_servers = "{orders.servers}"
mode = "outbox"
outbox = "shop"
"""
APP = """
import asyncio

from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator, Sagas
from syncpoint.kafka import Kafka, run_consumers
from syncpoint.postgres import PostgreSQL

engine = create_async_engine("{orders.url}".replace("postgresql:", "postgresql+psycopg:"))
shop = PostgreSQL("shop", engine)
events = Kafka("events", "{orders.servers}", mode="outbox", outbox=shop)
coordinator = Coordinator("{orders.log}", cluster="shop", participants=[shop, events])
sagas = Sagas(coordinator)


@events.consumer("{orders.topic}", group="{orders.group}")
async def bill(record) -> None:
    connection = await shop.connection()
    await connection.execute("INSERT INTO handled (number) VALUES (%s)", [int(record.value)])


@sagas.step(transactional=True, pivot=True)
async def announce(number: int) -> None:
    await events.send("{orders.topic}", b"%d" % number)


@sagas.saga
async def order(number: int) -> None:
    await announce(number)


async def main() -> None:
    async with coordinator, run_consumers(coordinator, relay=True):
        await order.with_id("order-7")(7)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main())
"""
SOURCES = {"toml": (), "app": ("--app", "shop:coordinator")}
# Red or amber, except for the names of filters, and notes such as that one broker has no replicas.
PROBLEMS = (
    ":is(.needs-person, .in-doubt:not(.findings *), .alert, .grave, .error, .warning, "
    ".verdict:not(.good)):not(.tabs *)"
)


def run_command(directory, *arguments):
    command = [sys.executable, "-m", "syncpoint", *arguments]
    return subprocess.run(command, cwd=directory, capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def private_broker():
    """The check reports open transactions, which other tests leave on the shared broker."""
    with VersionedBrokers() as brokers:
        yield brokers


@pytest.fixture(scope="module")
def installation(private_broker, stock_server, tmp_path_factory):
    """A running service, whose saga has sent a record through the relay to its consumer."""
    directory = tmp_path_factory.mktemp("shop")
    database = clean_database(stock_server.start())
    orders = ConsumedTopic(private_broker, database, create_tables=False)
    (directory / "syncpoint.toml").write_text(CONFIG.format(orders=orders))
    (directory / "shop.py").write_text(APP.format(orders=orders))
    applied = run_command(directory, "schema", "--apply")
    assert applied.returncode == 0, applied.stderr
    with subprocess.Popen([sys.executable, "shop.py"], cwd=directory) as service:
        try:
            until_blocking(lambda: service.poll() is not None or orders.read_handled())
            assert orders.read_handled() == [7]
            yield directory, orders
        finally:
            service.kill()


@contextmanager
def open_dashboard(browser, directory, source):
    with daemon(directory, *SOURCES[source]) as running:
        running.wait_until_ready()
        lag = 'due_work_queue_length{kind="consumer"'
        running.wait_for(lambda: any(name.startswith(lag) for name in running.metrics()))
        with open_page(browser, running.url) as page:
            start_session(page, running.reader)
            yield running, page
        running.stop()  # or the next test would see its member expire


def crawl(page):
    """Follow the links from the overview. Return the problems that each page shows."""
    problems = {}
    links = ["/"]
    for link in links:
        assert page.goto(link).ok, link
        problems[link] = page.locator(PROBLEMS).evaluate_all(
            "all => all.map(each => each.textContent.trim()).filter(Boolean)"
        )
        for found in page.locator("a[href^='/']:not([download], [href^='/api/'])").evaluate_all(
            "all => all.map(each => each.pathname + each.search)"
        ):
            # A filtered page leads only to new paths, or every combination of filters would follow.
            is_new_path = urlsplit(found).path not in {urlsplit(each).path for each in links}
            if is_new_path or (found not in links and "?" not in link):
                links.append(found)
    return problems


def expect_problems(page, expected):
    """Crawl until the pages show exactly these problems, and return the links.

    On a busy machine, a request that times out is a true problem for a while.
    """
    problems = {}

    def select_shown():
        return {link: shown for link, shown in problems.items() if shown}

    def is_expected():
        problems.clear()
        problems.update(crawl(page))
        return select_shown() == expected

    with suppress(AssertionError):  # the assertion below shows the difference
        until_blocking(is_expected)
    assert problems and select_shown() == expected
    return list(problems)


def list_findings(results):
    return {
        (result["name"], finding["subject"], finding["level"])
        for result in results
        for finding in result["findings"]
    }


@pytest.mark.parametrize("source", ["toml", long("app")])
def test_healthy_installation_shows_no_problem(browser, installation, source):
    directory, orders = installation
    with open_dashboard(browser, directory, source) as (running, page):
        links = expect_problems(page, {})
        served = running.get("/api/v1/participants", running.reader).json()
    for part in "/participants", "/members/", "order-7", orders.group:
        assert any(part in link for link in links), links

    checked = run_command(directory, "check", "--json", *SOURCES[source])
    assert checked.returncode == 0, checked.stdout
    report = json.loads(checked.stdout)
    assert list_findings(served["checked"]) == list_findings(
        [report["log"], *report["participants"]]
    )


@pytest.mark.long
def test_disabled_trigger_is_the_only_problem_shown(browser, installation):
    directory, orders = installation
    orders.query(f"ALTER TABLE {TABLE} DISABLE TRIGGER {TRIGGER}")
    try:
        with open_dashboard(browser, directory, "app") as (_, page):
            expect_problems(page, {"/participants": ["1 problem to fix", "outbox trigger"]})
    finally:
        orders.query(f"ALTER TABLE {TABLE} ENABLE TRIGGER {TRIGGER}")
