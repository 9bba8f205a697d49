"""Operator workflows in the dashboard, in a real browser and on real databases."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect

from syncpoint._demo.apps.transfer import BEFORE_DECISION
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.server.access.tokens import Role
from tests.integration.server.pages import start_session, trigger_live_update
from tests.support.browser import browser, open_page, switch_user
from tests.support.coordinator.demo_databases import ACCOUNT, DatabaseEnvironment, service
from tests.support.coordinator.orphans import leave_prepared
from tests.support.marks import long
from tests.support.saga import dashboard_service
from tests.support.saga.explained_sagas import FailingShop
from tests.support.servers.daemon import Daemon, daemon

__all__ = ["browser"]

pytestmark = pytest.mark.timeout(400)  # browsers are slow on a busy machine

PAGES = (
    "/",
    "/transactions",
    "/needs",
    "/sagas",
    "/schedules",
    "/participants",
    "/members",
    "/locks",
    "/audit",
)


@pytest.fixture
def running(config: Path) -> Iterator[Daemon]:
    with daemon(config.parent) as started:
        started.wait_until_ready()
        yield started


@pytest.fixture
def executor() -> Iterator[ThreadPoolExecutor]:
    """Threads for calls that block or must not run on the browser's event loop."""
    with ThreadPoolExecutor() as threads:
        yield threads


def tab_to(page: Page, name: str) -> None:
    """Press Tab until the element with this text or label has the focus."""
    for _ in range(80):
        page.keyboard.press("Tab")
        focused = "(x => x.labels?.[0]?.innerText || x.innerText || '')(document.activeElement)"
        if str(page.evaluate(focused)).strip().startswith(name):
            return
    raise AssertionError(f"{name!r} cannot be reached with the keyboard")


@pytest.mark.long
def test_dashboard_aborts_hung_transaction_by_keyboard(
    config: Path, stage: DatabaseEnvironment, running: Daemon, browser: Browser
) -> None:
    token = running.token("ann", Role.RESOLVER)
    with stopped_at(*service(config, BEFORE_DECISION)), open_page(browser, running.url) as page:
        page.goto("/login?next=/transactions")
        expect(page.get_by_label("Token")).to_be_focused()
        page.keyboard.type(token)
        page.keyboard.press("Enter")
        expect(page.locator("td .state")).to_have_text("in flight")
        transaction = page.locator("td a.id").inner_text()
        tab_to(page, transaction)
        page.keyboard.press("Enter")
        page.wait_for_url(f"**/{transaction}")
        tab_to(page, "Reason")
        page.keyboard.type("it hangs")
        trigger_live_update(page)
        expect(page.get_by_label("Reason")).to_have_value("it hangs")  # after a live update
        tab_to(page, "Abort")
        page.keyboard.press("Enter")
        expect(page.get_by_text("abort would be proposed")).to_be_visible()
        page.wait_for_url(f"**/{transaction}?back")  # a script replaces the history entry
        assert len(stage.prepared()) == 2
        expect(page.locator(".next")).to_be_focused()  # only after it is rendered
        page.keyboard.press("Enter")  # a second Enter must not confirm the preview
        page.keyboard.press("Tab")
        expect(page.get_by_role("button", name=f"Abort transaction {transaction}")).to_be_focused()
        assert len(stage.prepared()) == 2
        page.keyboard.press("Enter")
        expect(
            page.get_by_text("abort is recorded; rolled back in accounts, ledger")
        ).to_be_visible()
        page.wait_for_url(f"**/{transaction}?back")
        assert stage.prepared() == []
        for _ in range(2):  # past the expired preview to the page before it
            page.go_back()
            expect(page.get_by_role("heading", name=transaction)).to_be_visible()


@contextmanager
def saga_service(config: Path) -> Iterator[None]:
    command = [sys.executable, "-m", dashboard_service.__name__, str(config), str(config.parent)]
    with subprocess.Popen(command) as process:
        try:
            yield
        finally:
            process.kill()


def test_dashboard_follows_saga_compensation_and_escapes_text(
    config: Path, running: Daemon, browser: Browser
) -> None:
    with saga_service(config), open_page(browser, running.url) as page:
        page.on("dialog", lambda dialog: pytest.fail(f"a script ran: {dialog.message}"))
        start_session(page, running.token("ann", Role.OPERATOR))
        page.goto("/sagas")
        page.get_by_role("link", name=dashboard_service.SAGA).click()
        expect(page.locator(".lead .state")).to_have_text("running")
        expect(page.get_by_text(dashboard_service.ARGUMENT).first).to_be_visible()
        (config.parent / dashboard_service.REFUSE).touch()
        expect(page.locator(".lead .state")).to_have_text("compensating")
        expect(page.get_by_text(dashboard_service.TEXT).first).to_be_visible()
        (config.parent / dashboard_service.UNDO).touch()
        expect(page.locator(".lead .state")).to_have_text("compensated")
        expect(page.locator(".undo .state")).to_have_text("compensated")

        switch_user(page, running.token("bob", Role.READER))
        page.goto("/sagas?ended=true")
        page.get_by_role("link", name=dashboard_service.SAGA).click()
        expect(page.locator("#saga-details")).to_contain_text("shown to operators")
        assert dashboard_service.ARGUMENT not in page.inner_text("main")


@pytest.mark.long
@pytest.mark.parametrize("paths", [("/", "/needs"), long(PAGES)], ids=["sample", "all"])
def test_dashboard_fits_mobile_viewport_and_hides_actions_from_reader(
    paths: tuple[str, ...],
    config: Path,
    stage: DatabaseEnvironment,
    running: Daemon,
    browser: Browser,
    executor: ThreadPoolExecutor,
) -> None:
    leaving = executor.submit(
        leave_prepared, config, *stage.databases, account=ACCOUNT, forgotten=True
    )
    (xid, _) = leaving.result()
    pages = (*paths, f"/transactions/{xid.transaction}")
    with open_page(browser, running.url, width=390, height=800) as page:
        start_session(page, running.token("bob", Role.READER))
        page.goto("/needs")
        expect(page.locator(".needs li")).to_have_count(2)
        for path in pages:
            page.goto(path)
            assert page.evaluate("document.documentElement.scrollWidth") <= 390, path
            assert page.locator("main button:not(.filter button)").count() == 0, path
        switch_user(page, running.token("ann", Role.RESOLVER))
        page.goto(pages[-1])
        assert page.locator("main button").count() == 4
        page.get_by_label("Reason").fill("it hangs")
        page.evaluate("document.addEventListener('submit', () => { document.body.id = 'sent' })")
        page.keyboard.press("Enter")
        assert not page.evaluate("document.body.id"), "it has chosen one of the four"
        page.get_by_label("Reason").fill("  ")
        assert not page.get_by_label("Reason").evaluate("field => field.checkValidity()")
        for database in stage.databases:
            for gid in database.prepared():
                database.commit_prepared(gid)


async def fail_in_new_process(directory):
    """Start the saga or take it over, let its pivot fail three times, and stop."""
    shop = FailingShop(directory, backoff=0.001)
    async with shop.coordinator:
        await shop.start(failures=3)


def test_saga_page_keeps_traceback_open_while_it_refreshes(tmp_path, browser):
    (tmp_path / "syncpoint.toml").write_text('cluster = "shop"\nlog = "sqlite:///log.db"\n')
    with ThreadPoolExecutor() as threads:
        threads.submit(asyncio.run, fail_in_new_process(tmp_path)).result()
        with daemon(tmp_path) as running, open_page(browser, running.url, width=390) as page:
            running.wait_until_ready()
            start_session(page, running.token("ann", Role.OPERATOR))
            page.goto("/sagas/order-1")
            page.locator("#last-traceback summary").click()
            page.locator(".lane.step > details > summary").first.click()
            page.locator(".lane.step .value summary").first.click()
            threads.submit(asyncio.run, fail_in_new_process(tmp_path)).result()
            expect(page.locator(".lane.takeover")).to_be_visible()
            expect(page.locator("#last-traceback pre")).to_be_visible()
            expect(page.locator(".lane.step .value pre").first).to_be_visible()
            assert page.evaluate("document.documentElement.scrollWidth") <= 390


def test_folded_details_stay_open_across_live_updates(
    config: Path, stage: DatabaseEnvironment, browser: Browser, executor: ThreadPoolExecutor
) -> None:
    left = executor.submit(leave_prepared, config, *stage.databases, account=ACCOUNT, commit=True)
    # A running daemon could abort the transaction before its commit is recorded.
    transaction = left.result()[0].transaction
    with daemon(config.parent) as running, open_page(browser, running.url) as page:
        running.wait_until_ready()
        start_session(page, running.token("ann", Role.READER))
        page.goto(f"/transactions/{transaction}")
        expect(page.locator(".truth [data-label=State]")).to_have_text(["committed"] * 2)
        for path, selector in ((page.url, ".truth dd"), ("/participants", ".findings .finished")):
            page.goto(path)
            folded = page.locator(selector)
            expect(folded.first).to_be_hidden()
            page.locator(".fold > summary").first.click()
            trigger_live_update(page)
            expect(folded.first).to_be_visible()
            expect(folded.last).to_be_hidden()
        expect(page.locator(".fold .state:not(.finished)")).to_have_count(0)
