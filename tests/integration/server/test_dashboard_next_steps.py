"""The overview and an order's page lead with the problem and its action, in a real browser."""

from __future__ import annotations

import subprocess
import sys
import time

import pytest
from playwright.sync_api import expect

from syncpoint._operations.server.access.tokens import Role
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.saga import three_services as shop
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

MAX_HEIGHT = 1400


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    directory = tmp_path_factory.mktemp("shop")
    journals = JournalFile(directory)
    journals.config.write_text(journals.config.read_text() + "[settings]\noverdue_after = 2\n")
    command = [sys.executable, "-m", shop.__name__, f"sqlite:///{journals.log}"]
    with daemon(directory) as running:
        running.wait_until_ready()

        def has_incident():
            time.sleep(0.2)  # timing: stays below the rate limit
            overview = running.get("/api/v1/overview", running.reader).json()
            return (
                sorted(group["count"] for group in overview["groups"]) == [1, 2, 2]
                and len(overview["longest"]) == shop.SLOW_TRANSACTIONS
                and any(alert["name"] == "sagas overdue" for alert in overview["alerts"])
                and any(span["committed"] for span in overview["spans"])
            )

        with subprocess.Popen(command) as services:
            try:
                running.wait_for(lambda: services.poll() is not None or has_incident())
                assert services.poll() is None
                yield running
            finally:
                services.kill()


@pytest.fixture
def page(running, browser):
    with open_page(browser, running.url, width=1440, height=900) as page:
        start_session(page, running.token("ann", Role.RESOLVER))
        yield page


@pytest.mark.long
def test_overview_has_state_problems_and_transactions_on_first_screen(page):
    page.goto("/")
    expect(page.locator("#services tbody tr")).to_have_count(3)
    expect(page.locator("#chart-throughput")).to_be_visible()
    expect(page.locator("#state")).to_have_text("2 problems")
    problems = page.get_by_label("Problems").get_by_role("listitem")
    expect(problems).to_contain_text(
        ["payments: 2 sagas are parked", "stock has no worker; 3 sagas wait"]
    )
    transactions = page.locator("#transactions tbody tr")
    expect(transactions).to_have_count(shop.SLOW_TRANSACTIONS)
    for element in (
        page.locator("#state"),
        problems.first.get_by_role("button", name="Resume"),
        problems.last.get_by_text("Start a worker"),
        *transactions.all(),
    ):
        expect(element).to_be_in_viewport(ratio=1)
    assert page.evaluate("document.documentElement.scrollHeight") <= MAX_HEIGHT
    text = page.get_by_role("main").inner_text()
    assert [text.count(cause) for cause in ("LookupError", "has no worker")] == [1, 1]
    assert "overdue" not in text and "participant" not in text.lower()

    problems.first.get_by_role("button", name="Resume").click()
    expect(page.get_by_role("main")).to_contain_text("2 of 2 would be processed")


def test_sagas_page_has_the_tables_of_functions_and_due_work(page):
    page.goto("/sagas")
    page.get_by_text("Counts by function").click()
    page.locator("#functions tr", has_text="reserve").get_by_role("link", name="2").first.click()
    page.get_by_role("link", name="Clear").click()
    expect(page.locator("#due tbody tr")).to_contain_text(["release", "reserve"])


def test_order_page_has_one_primary_action_above_its_timeline(page):
    page.goto(f"/sagas/{shop.PARKED}")
    summary = page.locator("#summary")
    expect(summary).to_contain_text(shop.ERROR)
    expect(summary).not_to_contain_text("deadline")
    expect(page.get_by_role("main").get_by_role("button")).to_have_text(["Resume …"])
    expect(page.locator("#timeline")).to_be_in_viewport(ratio=1)
    terminate = page.locator(".control b", has_text="Terminate")
    expect(terminate).to_be_hidden()
    page.get_by_text("Other actions").click()
    expect(terminate).to_be_visible()

    summary.get_by_label("Reason").fill("migrated")
    summary.locator("button.main").click()
    expect(page.get_by_role("main")).to_contain_text(f"charge in payments, for {shop.PARKED}")

    page.goto(f"/sagas/{shop.WAITING}")  # no action replaces a worker
    expect(summary).to_contain_text("Start a worker of stock")
    expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)


def test_saga_list_shows_one_state_and_one_error(page):
    page.goto("/sagas?ended=true")
    rows = page.locator("tbody tr")
    parked = rows.filter(has_text=f"charge in payments, for {shop.PARKED}")
    expect(parked.locator("[data-label=State]")).to_have_text("parked")
    assert parked.inner_text().count(shop.ERROR) == 1
    orders = rows.filter(has_text="place_order")
    expect(orders.filter(has_text=shop.WAITING)).to_contain_text("charging")
    assert "charging" not in orders.filter(has_text=shop.COMPLETED).inner_text()


def test_remote_call_of_compensation_is_named_after_its_order(page):
    for path in ("/needs", "/services/stock", "/sagas"):
        page.goto(path)
        text = page.get_by_role("main").inner_text()
        assert shop.WITHDRAWN in text and "/compensation" not in text, path
