"""The pages of sagas and schedules state the right times, advice and counts, in a real browser."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from playwright.sync_api import expect

from syncpoint._operations import cli
from syncpoint._operations.server.access.tokens import Role
from syncpoint.saga.core.model import (
    CancelRequested,
    CompensationCause,
    SagaCompensating,
    SagaIdle,
    SagaParked,
)
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

HOUR = 3600
BOOKS = """
from pathlib import Path
from syncpoint import Coordinator, Sagas

coordinator = Coordinator.from_config("syncpoint.toml")
sagas = Sagas(coordinator, service="books")

class Unbalanced(Exception):
    pass

@sagas.step(harmless=True, errors=(Unbalanced,))
async def balance() -> None:
    if not Path("balanced").exists():
        raise Unbalanced

@sagas.saga(cron="0 3 29 2 *", errors=(Unbalanced,))
async def close_books() -> None:
    await balance()

@sagas.saga(cron="* * * * * *", overlap="skip")
async def poll_bank() -> None:
    raise KeyError("iban")
"""
MAIL = """
import asyncio
from syncpoint import Coordinator, Sagas

coordinator = Coordinator.from_config("syncpoint.toml")
sagas = Sagas(coordinator, service="mail")

@sagas.saga
async def remind() -> None:
    await asyncio.sleep(86400)
"""
TRANSFERS = """
import asyncio
from contextlib import suppress
from syncpoint import Coordinator

coordinator = Coordinator.from_config("syncpoint.toml")

async def run(name, work):
    with suppress(KeyError):
        async with coordinator.transaction(name=name, timeout=250):
            await work()

async def fail():
    raise KeyError

async def main():
    async with coordinator:
        await run("earlier", fail)
        hanging = asyncio.create_task(run("hanging", asyncio.Event().wait))
        await asyncio.sleep(0)
        await run("later", fail)
        await hanging

asyncio.run(main())
"""


@contextmanager
def run_module(directory, command):
    with subprocess.Popen([sys.executable, "-m", *shlex.split(command)], cwd=directory) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("views")
    (directory / "books.py").write_text(BOOKS)
    (directory / "mail.py").write_text(MAIL)
    (directory / "transfers.py").write_text(TRANSFERS)
    journals = JournalFile(directory)
    with journals.config.open("a") as config:  # a new daemon gives workers this long to appear
        config.write("[settings]\noverdue_after = 2\n")
    waits = (9 * HOUR, SagaIdle(("paid",)))
    journals.write_past("requested", waits, (3 * HOUR, CancelRequested("ann", "sold out")))
    cause = CompensationCause("Cancelled", "ann: sold out")
    journals.write_past("undoing", waits, (4 * HOUR, SagaCompensating(cause)))
    journals.write("changed", SagaParked("the saga function has changed"))
    return directory


@pytest.fixture(scope="module")
def running(directory):
    with (
        run_module(directory, "syncpoint worker --app books:coordinator"),
        daemon(directory, "--config", "syncpoint.toml") as running,
    ):
        running.wait_until_ready()
        yield running


@pytest.fixture
def page(running, browser):
    with open_page(browser, running.url) as page:
        start_session(page, running.token("ann", Role.RESOLVER))
        yield page


@pytest.fixture
def run_command(directory, capsys):
    def run(*arguments):
        """Return the output of a command, with each run of white space as one space."""
        command = [*arguments, "--config", str(directory / "syncpoint.toml")]
        with ThreadPoolExecutor() as pool:  # Playwright has an event loop in this thread
            pool.submit(cli.main, command).result()
        return " ".join("".join(capsys.readouterr()).split())

    return run


def open_when_shown(page, path, text):
    """Reload a page until it has `text`."""
    for _ in range(200):
        page.goto(path)
        if text in page.get_by_role("main").inner_text():
            return
        page.wait_for_timeout(300)  # timing: stays below the rate limit
    assert text in page.get_by_role("main").inner_text()


def act(page, form, verb):
    form.get_by_label("Reason").fill("the customer called")
    form.get_by_role("button", name=verb).click()
    expect(page.locator(".lead")).to_contain_text("Preview")
    page.locator("button.main").click()
    expect(page.locator(".lead")).to_contain_text("Done")


@pytest.mark.parametrize(("saga", "age"), [("requested", "3 h"), ("undoing", "4 h")])
def test_cancelled_saga_has_waited_for_a_worker_since_its_cancellation(page, saga, age):
    open_when_shown(page, "/needs", "no worker")
    page.locator(".groups tr", has_text="no worker").locator("[data-label=Count] a").click()
    card = page.locator(".needs li", has_text=saga)
    expect(card.locator(".lead")).to_contain_text(re.compile(rf"\b{age[0]}(\.\d)? h"))
    expect(card.locator(".advice")).to_contain_text("Start a process")
    expect(card).not_to_contain_text("terminate")

    page.goto(f"/sagas/{saga}")
    summary = page.locator("#summary")
    expect(summary).to_contain_text(re.compile(rf"waiting for a worker since [^.]*\({age}"))
    expect(summary).not_to_contain_text("9 h")


def test_printed_worker_command_compensates_a_saga_cancelled_without_worker(
    page, directory, run_command
):
    run_command("sagas", "start", "remind", "--id", "reminder", "--service", "mail")
    with run_module(directory, "syncpoint worker --app mail:coordinator") as worker:
        open_when_shown(page, "/sagas/reminder", "It has been sleeping")
        worker.terminate()
        worker.wait()
    page.goto("/sagas/reminder")
    page.locator("#act > summary").click()
    cancel = page.locator("#cancel-")
    cancel.locator("summary").click()
    act(page, cancel, "Cancel")

    open_when_shown(page, "/sagas/reminder", "It has been waiting for a worker")
    advice = page.locator("#summary").inner_text()
    assert "Its cancellation was requested" in advice
    (command,) = re.findall("`(syncpoint worker.*?)`", advice)
    assert f"`{command}`" in run_command("sagas", "show", "reminder")
    with run_module(directory, command.replace("MODULE:COORDINATOR", "mail:coordinator")):
        open_when_shown(page, "/sagas/reminder", "was compensated")


def test_schedule_keeps_a_failed_triggered_run(page, directory, run_command):
    open_when_shown(page, "/schedules", "close_books")
    for outcome in ("compensated", "completed"):
        page.goto("/schedules/close_books")
        act(page, page, "Trigger")
        latest = page.get_by_role("link", name="Show the saga").get_attribute("href")
        open_when_shown(page, "/schedules/close_books", outcome)
        (directory / "balanced").touch()

    expect(page.locator("[data-label=Outcome]")).to_have_text(["completed", "compensated"])
    expect(page.locator("[data-label=Error]").last).to_contain_text("Unbalanced")
    expect(page.locator("dt:text-is('Last') + dd a")).to_have_attribute("href", latest)
    listed = run_command("schedules", "list")
    assert "Outcomes of close_books, newest first: completed, compensated" in listed


def test_schedule_behind_a_parked_run_is_blocked(page, run_command):
    open_when_shown(page, "/schedules", "blocked")
    page.get_by_role("link", name="poll_bank", exact=True).click()
    lead = page.locator(".lead")
    expect(lead).to_contain_text("blocked")
    expect(lead).to_contain_text("It skips every occurrence until an operator acts")
    saga = lead.get_by_role("link").inner_text()
    listed = run_command("schedules", "list")
    assert "blocked" in listed and f"syncpoint sagas show {saga}" in listed
    lead.get_by_role("link").click()
    expect(page.locator("#summary")).to_contain_text("its function raised")


@pytest.mark.parametrize("error", ["changed function", "KeyError"])
def test_saga_parked_in_its_function_is_offered_resume(page, error):
    open_when_shown(page, "/needs", error)
    button = page.locator(".groups tr", has_text=error).get_by_role("button")
    expect(button).to_have_text(["Resume …"])
    button.click()
    expect(page.get_by_role("main")).to_contain_text("1 of 1 would be processed.")


def test_bulk_preview_counts_sagas_without_a_service(page, run_command):
    for saga, service in (("bulk-1", ["--service", "east"]), ("bulk-2", []), ("bulk-3", [])):
        run_command("sagas", "start", "ship", "--id", saga, "--at", "2h", *service)
    counts = "By service: 1 in east, 2 without a service."
    page.goto("/sagas?function=ship")
    page.get_by_text("Act on all").click()
    page.get_by_label("Reason").fill("the carrier has closed")
    page.locator("details.act").get_by_role("button", name="Cancel").click()
    expect(page.get_by_role("main")).to_contain_text("3 of 3 would be processed")
    expect(page.get_by_role("main")).to_contain_text(counts)
    preview = "sagas", "cancel", "--function", "ship", "--reason", "why", "--dry-run"
    assert counts in run_command(*preview)


def test_tab_all_lists_unfinished_and_ended_transactions(page, directory):
    def list_rows():
        return page.locator("tbody [data-label=Transaction] a.id").all_inner_texts()

    with run_module(directory, "transfers"):
        open_when_shown(page, "/transactions", "hanging")
        (hanging,) = list_rows()
        open_when_shown(page, "/transactions?state=aborted", "later")
        later, earlier = list_rows()
        tabs = page.get_by_label("States")
        expect(tabs.get_by_role("link", name="Unfinished")).to_have_text("Unfinished 1")
        tabs.get_by_role("link", name="All", exact=True).click()
        expect(tabs.locator("[aria-current]")).to_have_text("All")
        assert list_rows()[:3] == [later, hanging, earlier]

        page.goto("/transactions?ended=true&limit=1")
        for transaction in (later, hanging):
            assert list_rows() == [transaction]
            page.goto(page.get_by_role("link", name="Next page").get_attribute("href"))
        assert list_rows() == [earlier]
