"""The dashboard's consumer pages and `syncpoint due`, while no consumer runs."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlencode

import psycopg
import pytest
from playwright.sync_api import expect

from syncpoint._operations.server.access.tokens import Role
from tests.integration.server.pages import confirm_twice, enter_submits, start_session
from tests.support.browser import browser, log_in, open_page
from tests.support.layout import LOW_CONTRAST, OVERFLOW, OVERLAPPING_LABELS, UNMARKED_LINKS
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

GROUP = "-<i>it's</i> $HOME & 100% {}"
CONFIG = """
cluster = "shop"
log = "sqlite:///{directory}/log.db"
settings = {{ overdue_after = 2 }}
[participants.shop]
kind = "postgresql"
url = "{orders.url}"
[participants.events]
kind = "kafka"
bootstrap_servers = "{orders.servers}"
mode = "outbox"
outbox = "shop"
"""
INSERT_POSITION = (
    "INSERT INTO syncpoint_position VALUES ('events', %s, %s, 0, 1, %s, '', NULL, %s, %s)"
)
INSERT_DEAD_LETTERS = """
INSERT INTO syncpoint_dead_letter
       (participant, group_id, topic, partition, record_offset, key, value, error_type, error)
SELECT 'events', %s, 'orders', 0, number, ('<i>order-' || number)::bytea, 'card number', 'KeyError',
       'KeyError: <i>card number' || repeat('x', 300 * (number %% 2))
  FROM generate_series(1, 53) AS number"""


@pytest.fixture
def running(orders, tmp_path):
    """A daemon that sees a failing group with dead letters, a retired and an up-to-date group."""
    with ThreadPoolExecutor(1) as thread:  # Playwright has this thread's event loop
        thread.submit(asyncio.run, orders.produce(range(5))).result()
    with psycopg.connect(orders.url) as connection:
        connection.execute(INSERT_POSITION, [GROUP, orders.topic, 1, 1, "ValueError"])
        connection.execute(INSERT_POSITION, ["audit", orders.topic, 3, None, None])
        connection.execute(INSERT_POSITION, ["billing", orders.topic, 5, None, None])
        connection.execute(INSERT_DEAD_LETTERS, [GROUP])
    (tmp_path / "syncpoint.toml").write_text(CONFIG.format(directory=tmp_path, orders=orders))
    with daemon(tmp_path) as started:
        started.wait_until_ready()
        overdue = 'due_work_overdue{kind="consumer",name="events/audit"}'
        started.wait_for(lambda: started.metrics().get(overdue))
        yield started


def run_in_shell(command, directory):
    shell = ["sh", "-c", f"{shlex.quote(sys.executable)} -m {command}"]
    return subprocess.run(shell, cwd=directory, capture_output=True, text=True, check=False)


def test_pages_lead_from_a_problem_to_its_command(browser, running, tmp_path):
    with open_page(browser, running.url) as page:
        log_in(page, running.reader)
        page.get_by_role("link", name="53 dead letters of").click()
        expect(page.get_by_role("heading", level=1)).to_have_text(f"events/{GROUP}")
        expect(page.locator("#partitions")).to_contain_text("ValueError at offset 1")
        shown = page.get_by_text("syncpoint consumers dead-letters").inner_text()
        letters = page.locator("#dead-letters tbody tr")
        expect(letters).to_have_count(50)
        page.get_by_role("link", name="Newer").click()
        expect(letters).to_have_count(3)
        expect(page.locator("main i, main button")).to_have_count(0)
        assert "card number" not in page.content()

        page.set_viewport_size({"width": 360, "height": 800})
        page.wait_for_load_state()
        assert page.evaluate(OVERFLOW) == 0
        page.get_by_role("navigation").get_by_role("link", name="Consumers 53").click()
        for group, state in [(GROUP, "failing"), ("audit", "overdue"), ("billing", "up to date")]:
            expect(page.locator("tr").filter(has_text=group)).to_contain_text(state)
        page.wait_for_load_state()
        assert page.evaluate(OVERFLOW) == 0
        page.get_by_role("link", name="audit", exact=True).click()
        expect(page.get_by_text("syncpoint consumers remove audit --reason TEXT")).to_be_visible()

    for query, code in [("name=events/other", 404), ("name=events/audit&after=-1", 400)]:
        assert running.get(f"/api/v1/consumers?{query}", running.reader).status_code == code
    letter = run_in_shell(shown.removesuffix("ID") + "1", tmp_path)
    assert "card number" in letter.stdout, letter.stderr
    due = run_in_shell("syncpoint due", tmp_path)
    assert due.returncode == 3, due.stderr
    assert "2 records of events/audit are due" in due.stdout
    assert f"53 dead letters of events/{GROUP} wait for a retry or discard, " in due.stdout


def check_layout(page):
    page.wait_for_load_state()  # the text is there before the style sheets
    for width, scheme in ((360, "dark"), (1280, "light")):
        page.set_viewport_size({"width": width, "height": 800})
        page.emulate_media(color_scheme=scheme)
        assert page.evaluate(OVERFLOW) == 0
        assert page.evaluate(OVERLAPPING_LABELS) == []
        assert page.evaluate(LOW_CONTRAST) == []
    assert page.evaluate(UNMARKED_LINKS) == []
    expect(page.locator("main i")).to_have_count(0)


def test_buttons_retry_a_dead_letter_and_discard_equal_ones(browser, running, orders):
    with open_page(browser, running.url) as page:
        log_in(page, running.token("ann", Role.RESOLVER))
        expect(page.locator(".verdict")).to_contain_text("offset 1 fails with ValueError")
        page.get_by_role("link", name="Needs attention 54").click()
        expect(page.locator(".groups")).to_contain_text("blocked partition")
        expect(page.get_by_role("columnheader", name="Function or group")).to_be_visible()
        row = page.locator(".groups tr", has_text="dead letters")
        expect(row).to_contain_text(f"group {GROUP}")
        expect(row).to_contain_text("oldest: KeyError")
        evidence = "53 records were not handled; the oldest failed with KeyError."
        expect(page.locator(".needs")).to_contain_text(evidence)
        check_layout(page)
        page.get_by_role("link", name="53", exact=True).click()
        expect(page.locator("#errors b")).to_have_text(["27", "26"])
        check_layout(page)

        page.get_by_role("link", name="<i>order-1", exact=True).click()
        expect(page.locator("#value")).to_contain_text("card number")
        check_layout(page)
        page.get_by_label("Reason").fill("half a rea")
        orders.query("UPDATE syncpoint_dead_letter SET error = error || ' again' WHERE id = 1")
        page.get_by_role("heading", name="Traceback").click()  # the field loses the focus
        page.evaluate("document.body.dispatchEvent(new Event('changed'))")
        expect(page.locator("#message")).to_contain_text("again")
        expect(page.get_by_label("Reason")).to_have_value("half a rea")
        expect(page.locator("#supersession")).to_contain_text("with this key")
        page.get_by_label("Retry even if it is superseded").check()
        page.get_by_role("button", name="Retry").click()
        expect(page.get_by_text("Nothing has been changed yet.")).to_be_visible()
        check_layout(page)
        page.get_by_role("button", name="Retry dead letter 1").click()
        expect(page.locator("#state")).to_contain_text("retry waiting")
        expect(page.locator("#obstacle")).to_contain_text("no running member")
        check_layout(page)

        page.locator(".up a").click()
        expect(page.locator("#retries")).to_contain_text("no running member")
        expect(page.locator("#errors b")).to_have_text(["26", "26", "1"])
        page.get_by_role("button", name="Discard").first.click()
        page.get_by_label("Reason").fill("test orders")
        page.get_by_role("button", name="Discard 26 dead letters").click()
        expect(page.get_by_text("Discarded 26 of 26")).to_be_visible()
        page.get_by_role("link", name="Back").click()
        expect(page.locator("#errors b")).to_have_text(["26", "1"])

        orders.query("DELETE FROM syncpoint_dead_letter WHERE id > 1")
        page.goto("/needs")
        evidence = "1 record was not handled; it failed with KeyError."
        expect(page.locator(".needs")).to_contain_text(evidence)


def test_enter_does_not_open_discard_and_a_double_click_discards(browser, running):
    with open_page(browser, running.url) as page:
        start_session(page, running.token("ann", Role.RESOLVER))
        page.goto("/consumers/dead-letter?" + urlencode({"name": f"events/{GROUP}", "id": 1}))
        reason = page.get_by_label("Reason")
        reason.fill("a test order")
        page.get_by_label("Retry even if it is superseded").check()
        page.get_by_role("button", name="Retry").click()
        confirm_twice(page)
        expect(page.locator("#state")).to_contain_text("retry waiting")

        reason.fill("a test order")
        assert not enter_submits(page, reason)
        page.reload()
        reason.fill("a test order")
        page.get_by_role("button", name="Discard").click()
        expect(page.locator("form.act button")).to_contain_text(f"1 of events/{GROUP}")
        confirm_twice(page)
        expect(page.locator(".lead .state")).to_have_text("Done")
        page.go_back()
        expect(page.get_by_role("heading", level=1)).to_have_text("Consumers")


@pytest.mark.long
def test_long_and_short_names_fit_on_each_page(browser, running, orders):
    group = "com.example." + "billing_invoices_" * 8
    with psycopg.connect(orders.url) as connection:
        connection.execute(INSERT_POSITION, [group, "orders_" * 30, 1, 1, "Long" * 25 + "Error"])
        for name in (group, "billing"):
            connection.execute(INSERT_DEAD_LETTERS, [name])
    with open_page(browser, running.url) as page:
        log_in(page, running.token("ann", Role.RESOLVER))
        page.goto("/needs")
        expect(page.locator(".groups")).to_contain_text(group)
        check_layout(page)
        for path in ("/", "/consumers", f"/consumers?name=events/{group}"):
            page.goto(path)
            check_layout(page)

        page.set_viewport_size({"width": 360, "height": 800})
        retry = page.get_by_role("button", name="Retry").first.bounding_box()
        discard = page.get_by_role("button", name="Discard").first.bounding_box()
        assert discard["y"] > retry["y"] + retry["height"] + 1
