"""The dashboard's consumer pages and `syncpoint due`, while no consumer runs."""

from __future__ import annotations

import asyncio
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest
from playwright.sync_api import expect

from tests.support.browser import browser, log_in, open_page
from tests.support.servers.daemon import daemon

__all__ = ["browser"]

GROUP = "-<i>it's</i> $HOME & 100% {}"
OVERFLOW = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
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
       (participant, group_id, topic, partition, record_offset, value, error_type, error)
SELECT 'events', %s, 'orders', 0, number, 'card number', 'KeyError', 'card number'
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
        assert page.evaluate(OVERFLOW) == 0
        page.get_by_role("navigation").get_by_role("link", name="Consumers 53").click()
        for group, state in [(GROUP, "failing"), ("audit", "overdue"), ("billing", "up to date")]:
            expect(page.locator("tr").filter(has_text=group)).to_contain_text(state)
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
