"""An on-call engineer resolves incidents from the overview's alert, only by clicking.

Each test has a real daemon, a real application process and real PostgreSQL servers.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from playwright.sync_api import Browser, Locator, Page, expect

from syncpoint._demo.apps.transfer import BEFORE_DECISION
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.server.access.tokens import Role
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.model import id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.integration.server.pages import trigger_live_update
from tests.support.browser import browser, log_in, open_page, switch_user
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment, service
from tests.support.saga import incident_shop
from tests.support.saga.incident_shop import LOCK, QUANTITY, STOCK_ROW, Provider, provider
from tests.support.servers.daemon import Daemon, daemon
from tests.support.servers.postgres import query

__all__ = ["browser"]

pytestmark = pytest.mark.timeout(400)  # browsers are slow on a busy machine

ORDER = "order-1042"
QUERY = f"UPDATE account SET balance = balance + 1 WHERE id = {ACCOUNT}"
MASKED_QUERY = "UPDATE account SET balance = balance + *** WHERE id = ***"


@pytest.fixture
def running(config: Path) -> Iterator[Daemon]:
    config.write_text(f"{config.read_text()}\n[settings]\nfailing_attempts = 3\n")
    with daemon(config.parent) as started:
        started.wait_until_ready()
        yield started


@contextmanager
def stuck_order(config: Path, statuses: dict[str, int]) -> Iterator[Provider]:
    """Run the shop with one order, against external services that respond with `statuses`."""
    with provider(statuses) as services:
        command = [sys.executable, "-m", incident_shop.__name__, str(config), services.url, ORDER]
        with subprocess.Popen(command) as process:
            try:
                yield services
            finally:
                process.kill()


def balance(stage: DatabaseEnvironment, row: int = STOCK_ROW) -> int:
    return query(stage.accounts.url, f"SELECT balance FROM account WHERE id = {row}")[0][0]


def acquire_customer_lock(config: Path) -> None:
    """Acquire and release the order's lock as another process would, without waiting for it."""

    async def acquire() -> None:
        async with Coordinator.from_config(config) as coordinator, coordinator.lock(LOCK, wait=0):
            pass

    with ThreadPoolExecutor() as threads:  # Playwright has an event loop on this thread
        threads.submit(asyncio.run, acquire()).result()


def update(url: str) -> None:
    """Update the account as another service would, waiting for the lock with a timeout."""
    with psycopg.connect(url, autocommit=True, options="-c lock_timeout=300s") as connection:
        connection.execute(QUERY.encode())


def raise_horizon_to_now(config: Path) -> None:
    """Simulate the end of the retention period: no older transaction can be decided any more."""

    async def raise_horizon() -> None:
        coordinator = Coordinator.from_config(config)
        await coordinator.open(sweep=False)
        await coordinator._require_engine().log.raise_horizon(id_floor(now_ms()))
        await coordinator.close()

    asyncio.run(raise_horizon())


def navigate(page: Page, name: str) -> None:
    page.get_by_role("navigation", name="Pages").get_by_role("link", name=name).click()


def follow_alert(page: Page, text: str) -> None:
    page.locator(".verdict").get_by_role("link", name=text).click()


def expect_needs_attention(page: Page, *texts: str) -> None:
    """Check the only item under Needs attention, and return to the overview."""
    navigate(page, "Needs attention")
    for text in texts:
        expect(page.locator(".needs > li")).to_contain_text(text)
    navigate(page, "Overview")


def open_action(page: Page, label: str) -> Locator:
    page.get_by_text("Other actions").click()
    control = page.locator("details.control", has=page.get_by_text(label, exact=True))
    control.locator("summary").click()
    return control


def expect_preview(page: Page, *consequences: str) -> None:
    expect(page.get_by_text("Nothing has been changed yet.")).to_be_visible()
    for consequence in consequences:
        expect(page.locator(".consequences")).to_contain_text(consequence)


def confirm(page: Page) -> None:
    page.locator("button.main").click()
    expect(page.get_by_text("Done", exact=True)).to_be_visible()
    page.get_by_role("link", name="Back").click()


def expect_audited_and_healthy(page: Page, *entries: tuple[str, ...]) -> None:
    """Check the audit page for entries, each given by its reason and other texts."""
    navigate(page, "Audit")
    for reason, *texts in entries:
        for text in texts:
            expect(page.locator("tr", has_text=reason).first).to_contain_text(text)
    navigate(page, "Overview")
    expect(page.locator(".verdict .state")).to_have_text("Healthy")


@pytest.mark.long
def test_incident_of_failing_pivot_ends_with_stock_and_lock_released(
    config: Path, stage: DatabaseEnvironment, running: Daemon, browser: Browser
) -> None:
    stock = balance(stage)
    with (
        stuck_order(config, {"/charge": 400}) as services,
        open_page(browser, running.url, expected="400") as page,
    ):
        log_in(page, running.token("ann", Role.RESOLVER))
        expect_needs_attention(page, "failing step", "place_order", "400 Bad Request", LOCK)
        assert balance(stage) == stock - QUANTITY
        follow_alert(page, f"Saga {ORDER} keeps failing: step charge_card failed")
        expect(page.locator("#last-failure")).to_contain_text("400 Bad Request")

        control = open_action(page, "Mark as succeeded")
        control.get_by_label("Result").fill("ch_7")
        control.get_by_label("Reason").fill("maybe it was charged")
        control.locator("summary").focus()
        trigger_live_update(page)
        control.get_by_role("button").click()
        expect(page.locator("#rejection")).to_contain_text("The result is not valid JSON")
        expect(page.get_by_label("Result")).to_have_value("ch_7")
        expect(page.get_by_label("Reason")).to_have_value("maybe it was charged")
        page.get_by_label("Result").fill('"ch_7"')
        page.get_by_role("button", name="Preview again").click()
        expect_preview(page, "charge_card is the pivot, so the saga can no longer be compensated")
        page.get_by_role("link", name="Back without changes").click()

        control = open_action(page, "Mark as failed")
        control.get_by_label("Reason").fill("the provider has no such charge")
        control.get_by_role("button").click()
        expect_preview(page, "latest first: book_courier, reserve_stock", f"the lock {LOCK}")
        attempts = len(services.requests)
        running.wait_for(lambda: len(services.requests) > attempts)  # the preview stays valid
        assert balance(stage) == stock - QUANTITY
        confirm(page)

        expect(page.locator(".lead .state").first).to_have_text("compensated")
        assert balance(stage) == stock and services.requests[-1] == "/cancel"
        acquire_customer_lock(config)
        expect_audited_and_healthy(
            page, ("the provider has no such charge", "ann", "fail-step", ORDER)
        )


@pytest.mark.long
def test_incident_of_failing_compensation_needs_resolver(
    config: Path, stage: DatabaseEnvironment, running: Daemon, browser: Browser
) -> None:
    stock = balance(stage)
    with (
        stuck_order(config, {"/charge": 402, "/cancel": 500}),
        open_page(browser, running.url, width=390) as page,
    ):
        log_in(page, running.token("bob", Role.OPERATOR))
        expect_needs_attention(page, "failing compensation", "500 Internal Server Error")
        follow_alert(page, f"Saga {ORDER} keeps failing")
        denied = page.locator(".control", has_text="Mark as succeeded")
        expect(denied).to_contain_text("Needs the role resolver")
        control = page.locator("#recommended")
        assert page.evaluate("document.documentElement.scrollWidth") <= 390
        control.get_by_label("Reason").fill("the courier says that it is back")
        control.get_by_role("button", name="Retry now").click()
        expect_preview(page, "The next attempt of the compensation of book_courier starts now")
        confirm(page)
        expect(page.locator(".lead .state").first).to_have_text("compensating")
        assert balance(stage) == stock - QUANTITY

        switch_user(page, running.token("ann", Role.RESOLVER))
        follow_alert(page, f"Saga {ORDER} keeps failing")
        control = open_action(page, "Mark as succeeded")
        control.get_by_label("Reason").fill("cancelled the courier by phone")
        control.get_by_role("button").click()
        expect_preview(page, "book_courier counts as done", "latest first: reserve_stock")
        confirm(page)

        expect(page.locator(".lead .state").first).to_have_text("compensated")
        assert balance(stage) == stock
        acquire_customer_lock(config)
        expect_audited_and_healthy(
            page,
            ("the courier says that it is back", "bob", "retry-saga", ORDER),
            ("cancelled the courier by phone", "ann", "succeed-step", "book_courier"),
        )


def test_incident_of_in_doubt_branch_ends_with_blocked_session_proceeding(
    config: Path, stage: DatabaseEnvironment, running: Daemon, browser: Browser
) -> None:
    before, reason = balance(stage, ACCOUNT), "the customer saw an error"
    with ThreadPoolExecutor() as threads, open_page(browser, running.url) as page:
        log_in(page, running.token("ann", Role.RESOLVER))
        expect(page.locator(".verdict .state")).to_have_text("Healthy")
        watching = page.context.new_page()  # it is never reloaded
        watching.goto("/transactions")
        expect(watching.get_by_text("Nothing is in flight or in doubt")).to_be_visible()
        with stopped_at(*service(config, BEFORE_DECISION)):
            expect(watching.locator("td .state")).to_have_text("in flight")
            threads.submit(raise_horizon_to_now, config).result()  # recovery cannot decide it
            blocked = threads.submit(update, stage.accounts.url)
        expect(watching.locator("td .state")).to_have_text("needs attention")
        watching.close()
        follow_alert(page, "1 transaction needs attention")
        item = page.locator(".needs > li", has_text="accounts").first
        expect(item).to_contain_text("quarantined")
        item.get_by_role("link", name="See the evidence").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("transfer")
        rows = page.locator("table.truth tbody tr")
        expect(rows).to_have_count(2)
        for row, name in zip(rows.all(), ("accounts", "ledger"), strict=True):
            expect(row).to_contain_text(name)
            expect(row.locator("td").nth(1)).to_contain_text("prepared")
            expect(row.locator("dt:text-is('Log record') + dd")).to_have_text("nothing")
        expect(page.locator("code", has_text=MASKED_QUERY)).to_be_visible()
        assert not blocked.done()

        for database in stage.databases:
            page.get_by_label("Reason").fill(reason)
            page.get_by_role("button", name=f"Roll back in {database.name}").click()
            expect_preview(page)
            expect(page.locator("button.main")).to_contain_text("Roll back branch ")
            assert database.prepared()
            confirm(page)
            assert not database.prepared()
        blocked.result()
        assert stage.prepared() == [] and balance(stage, ACCOUNT) == before + 1
        expect(page.get_by_text("It blocks no sessions.")).to_be_visible()
        expect_audited_and_healthy(page, (reason, "ann", "resolve"))
