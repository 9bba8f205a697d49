"""What the dashboard reports about an action, in a real browser."""

from __future__ import annotations

import asyncio
import fcntl
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import parse_qsl

import pytest
from playwright.sync_api import expect

from syncpoint._demo.apps.transfer import BEFORE_DECISION
from syncpoint._demo.kill import stopped_at
from syncpoint._operations.server.access.state_dir import StateDirectory
from syncpoint._operations.server.access.tokens import Principal, Role
from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.service import ServiceIdentity
from syncpoint.saga.journal.schedules import Schedule, ScheduleRecord, write_record
from tests.integration.server.pages import (
    confirm_twice,
    double_click_confirmation,
    enter_submits,
    start_session,
)
from tests.support.browser import browser, open_page
from tests.support.coordinator.demo_databases import service
from tests.support.layout import OVERFLOW
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

pytestmark = pytest.mark.timeout(400)  # browsers are slow on a busy machine

HOLDER = """
import sys
from syncpoint import Coordinator

coordinator = Coordinator.from_config("syncpoint.toml")
with coordinator.blocking, coordinator.blocking.lock(sys.argv[1], ttl=600) as lock:
    print(flush=True)
    for _ in sys.stdin:
        lock.renew()
        print(flush=True)
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    return JournalFile(tmp_path_factory.mktemp("confirmations")).config.parent


@pytest.fixture(scope="module")
def running(directory):
    with daemon(directory) as started:
        started.wait_until_ready()
        yield started


@pytest.fixture
def audit(running, directory):
    return StateDirectory(next(directory.glob("*.access"))).audit


@pytest.fixture
def page(browser, running):
    with open_page(browser, running.url, expected="status of 409") as opened:
        start_session(opened, running.token("ann", Role.RESOLVER))
        yield opened


def preview(page, button, reason="it hangs"):
    page.get_by_label("Reason").fill(reason)
    page.get_by_role("button", name=button).click()
    expect(page.locator(".lead .state")).to_have_text("Preview")
    page.wait_for_load_state()  # its script makes the history entry reloadable


def confirm(page, button):
    page.get_by_role("button", name=button, exact=True).click()
    expect(page.locator(".lead .state")).to_have_text("Done")


def list_outcomes(audit, action, target):
    entries = audit.read(limit=500).entries
    return [x.outcome for x in entries if x.of and x.action == action and target in x.target]


def enqueue(page, running, function, count):
    headers = {"Authorization": f"Bearer {running.token('shop', Role.OPERATOR)}"}
    for number in range(count):
        saga = {"function": function, "id": f"{function}-{number}"}
        assert page.request.post("/api/v1/sagas", data=saga, headers=headers).ok
    page.goto(f"/sagas?function={function}")
    expect(page.locator("input.select")).to_have_count(count)


def declare_schedule(directory, name):
    async def declare():
        async with Coordinator.from_config(directory / "syncpoint.toml") as coordinator:
            schedule = Schedule("0 3 29 2 *")
            record = ScheduleRecord(name, ServiceIdentity("shop"), schedule, "", 0, now_ms())
            assert await write_record(coordinator._require_engine().log, name, record, None)

    with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
        thread.submit(asyncio.run, declare()).result()


@contextmanager
def hold_lock(directory, name):
    """Hold a lock in another process, and yield a function that renews it."""
    command = [sys.executable, "-c", HOLDER, name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen(command, cwd=directory, bufsize=0, **pipes) as holder:

        def renew():
            holder.stdin.write(b"\n")
            assert holder.stdout.readline()

        assert holder.stdout.readline()
        yield renew


def test_double_click_on_abort_reports_the_abort(config, stage, browser):
    with daemon(config.parent) as running, open_page(browser, running.url) as page:
        running.wait_until_ready()
        start_session(page, running.token("ann", Role.RESOLVER))
        with stopped_at(*service(config, BEFORE_DECISION)):
            page.goto("/transactions")
            page.locator("td a.id").click()
            preview(page, "Abort")
            confirm_twice(page)
            expect(page.locator("main")).to_contain_text("rolled back in accounts, ledger")
            assert stage.prepared() == []


@pytest.mark.long
def test_double_click_acts_once_and_a_new_preview_acts_again(page, directory, audit):
    declare_schedule(directory, "nightly")
    for count in (1, 2):
        for verb, state in (("Pause", "paused"), ("Resume", "active")):
            page.goto("/schedules/nightly")
            preview(page, verb)
            confirm_twice(page)
            expect(page.locator(".lead .state")).to_have_text("Done")
            assert len(list_outcomes(audit, f"{verb.lower()}-schedule", "nightly")) == count
            page.get_by_role("link", name="Back").click()
            expect(page.locator(".lead .state")).to_have_text(state)


def test_double_click_is_sent_once_so_that_no_other_replica_gets_it(page, directory):
    declare_schedule(directory, "hourly")
    page.goto("/schedules/hourly")
    preview(page, "Pause")
    assert double_click_confirmation(page) == 1
    expect(page.locator(".lead .state")).to_have_text("Done")


def test_another_user_does_not_get_the_result(page, browser, running, directory):
    declare_schedule(directory, "weekly")
    page.goto("/schedules/weekly")
    preview(page, "Trigger")
    with page.expect_request("**/trigger") as sent:
        confirm(page, "Trigger schedule weekly")
    form = dict(parse_qsl(sent.value.post_data)) | {"csrf": ""}
    with open_page(browser, running.url) as other:
        for name in ("bob", "eve"):
            headers = {"Authorization": f"Bearer {running.token(name, Role.RESOLVER)}"}
            assert other.request.post(sent.value.url, form=form, headers=headers).status == 409


def test_reload_joins_a_running_bulk_action(page, running, audit):
    enqueue(page, running, "refund", 3)
    page.get_by_text("Act on all").click()
    page.get_by_label("Reason").fill("duplicates")
    page.locator("details.act").get_by_role("button", name="Cancel").click()
    with audit.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # the action waits for its announcement
        with page.expect_navigation(wait_until="commit"), page.expect_request("**/sagas/cancel"):
            page.locator("form.act button.main").click(no_wait_after=True)
        expect(page.locator(".bulk-progress").first).to_be_attached()
        assert page.reload(wait_until="commit").request.method == "POST"
    expect(page.locator(".next")).to_contain_text("3 of 3 were processed")
    assert list_outcomes(audit, "cancel-sagas", "refund") == ["3 of 3"]


def test_enter_chooses_no_action_for_selected_sagas(page, running):
    enqueue(page, running, "ship", 2)
    box = page.locator("input.select").first
    box.check()
    assert not enter_submits(page, box)


def test_renewed_lock_is_released_and_back_leads_to_the_list(page, directory):
    with hold_lock(directory, "stock/17") as renew:
        page.goto("/locks/stock%2F17")
        renew()
        preview(page, "Release")
        renew()
        page.locator("form.act button.main").click()
        expect(page.locator("main")).to_contain_text("Lock stock/17 was taken from process")
    page.wait_for_load_state()
    page.get_by_role("link", name="Back").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Locks")
    page.go_back()  # the history entry of the preview
    expect(page.get_by_role("heading", level=1)).to_have_text("Locks")


def test_lock_of_a_new_holder_is_kept_and_so_is_the_reason(page, directory):
    with hold_lock(directory, "report"):
        page.goto("/locks/report")
        preview(page, "Release", "the job is stuck")
    with hold_lock(directory, "report") as renew:
        page.locator("form.act button.main").click()
        expect(page.locator("body")).to_contain_text("has changed since you read it")
        expect(page.get_by_label("Reason")).to_have_value("the job is stuck")
        renew()
        page.get_by_role("button", name="Preview again").click()
        confirm(page, "Release lock report")


def test_back_after_removing_a_schedule_leads_to_the_list(page, directory):
    name = "monthly_" * 12
    declare_schedule(directory, name)
    page.goto(f"/schedules/{name}")
    preview(page, "Pause")
    page.set_viewport_size({"width": 360, "height": 800})
    page.wait_for_load_state()
    assert page.evaluate(OVERFLOW) == 0
    confirm(page, f"Pause schedule {name}")
    page.get_by_role("link", name="Back").click()
    preview(page, "Remove")
    confirm(page, f"Remove schedule {name}")
    page.get_by_role("link", name="Back").click()
    expect(page.get_by_role("heading", level=1)).to_have_text("Schedules")


def test_audit_has_one_row_for_each_action_across_pages(page, running, audit):
    assert running.reader  # its creation is audited
    bob = Principal("bob", Role.RESOLVER, "terminal")
    started = [audit.write(bob, "retry", "order-1", f"try {number}.") for number in range(70)]
    for number, entry in enumerate(started[1:], 1):
        audit.write(bob, "retry", "order-1", outcome=f"result {number}.", of=entry.number)
    newest = "/api/v1/audit?limit=1"  # is the last to be copied into the decision log
    running.wait_for(lambda: running.get(newest, running.reader).json()["entries"][0]["origin"])
    rows = []
    older = page.get_by_role("link", name="Older")
    page.goto("/audit")
    while True:
        rows += page.locator("tbody tr", has_text="order-1").all_inner_texts()
        if not older.count():
            break
        page.goto(older.get_attribute("href"))
    assert len(rows) == 70
    for number, row in enumerate(reversed(rows)):
        assert f"try {number}." in row and (f"result {number}." if number else "unknown") in row
