"""Many failing sagas of five kinds, with a real service, daemon and browser."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time

import pytest
from playwright.sync_api import expect

from syncpoint._operations.server.access.tokens import Role
from tests.integration.server.pages import start_session
from tests.support.browser import browser, open_page
from tests.support.marks import long
from tests.support.saga import failing_service
from tests.support.saga.failing_service import MESSAGE, REPAIRED, count_kinds
from tests.support.saga.journals import JournalFile
from tests.support.servers.daemon import daemon
from tests.support.waiting import until_blocking

__all__ = ["browser"]

pytestmark = pytest.mark.timeout(900)


def wait_for_groups(running, expected):
    def read():
        time.sleep(0.2)  # timing: stays below the rate limit
        groups = running.get("/api/v1/needs?limit=0", running.reader).json()["groups"]
        return {group["failure"]["error"]: group["count"] for group in groups} == expected

    until_blocking(read, timeout=600)


@pytest.fixture(scope="module", params=[30, long(10_000)])
def outage(request, tmp_path_factory):
    directory, counts = tmp_path_factory.mktemp("outage"), count_kinds(request.param)
    config = JournalFile(directory).config
    config.write_text(config.read_text() + "[settings]\nfailing_attempts = 1\n")
    command = [sys.executable, "-m", failing_service.__name__, config, directory]
    with daemon(directory) as running:
        running.wait_until_ready()
        with subprocess.Popen([*command, str(request.param)]) as service:
            try:
                wait_for_groups(running, counts)
                yield running, directory, counts
            finally:
                service.kill()


def check_api(running, counts):
    def get(path):
        return running.get(f"/api/v1{path}", running.reader).json()

    for group in get("/overview")["groups"][1:]:
        query = "&".join(f"{name}={value}" for name, value in group["filter"].items())
        listed = get(f"/sagas?limit=200&{query}")["sagas"]
        assert len(listed) == min(group["count"], 200)
        assert listed[0]["saga"] == group["example"]["subject"]
        assert group["first_ms"] <= group["last_ms"]
    for text, page in (
        ("send_invoice", "/sagas?function=send_invoice&ended=true&order=newest"),
        ("reserve", "/sagas?step=reserve"),
        ("typeerror", "/sagas?error=TypeError"),
    ):
        assert [match["page"] for match in get(f"/search?q={text}")["matches"]] == [page]
    (parked,) = get("/sagas?error=TypeError")["sagas"]
    assert [m["id"] for m in get(f"/search?q={parked['run'][:-2]}")["matches"]] == [parked["saga"]]
    assert len(get("/needs")["needs"]) == sum(counts.values())
    for path in ("/", "/needs", "/sagas", "/api/v1/overview", "/api/v1/needs", "/api/v1/sagas"):
        text = running.get(path, running.reader).text
        assert "ValueError" in text and "card 4242" not in text and "Retry …" not in text, path


@pytest.mark.long
def test_list_command_prints_each_group_with_its_filter(outage):
    _, directory, _ = outage
    command = [sys.executable, "-m", "syncpoint", "list", "--state", "needs-person"]
    text = subprocess.check_output(command, cwd=directory, text=True)
    assert text.count("run: syncpoint sagas show") <= 5 and "TypeError" in text
    options = (
        text.partition("\n2 sagas, such as")[2].partition("list: syncpoint ")[2].splitlines()[0]
    )
    listed = subprocess.check_output([*command[:3], *options.split(), "--json"], cwd=directory)
    assert [saga["failures"] for saga in json.loads(listed)["sagas"]] == 2 * [
        [{"step": "reserve", "error": "PermissionError", "operation": "compensation"}]
    ]


def test_operator_sees_every_kind_and_retries_one_in_three_clicks(outage, browser):
    running, directory, counts = outage
    check_api(running, counts)
    with open_page(browser, running.url, width=1280, height=800) as page:
        start_session(page, running.token("ann", Role.OPERATOR))
        page.goto("/sagas?step=render")
        expect(page.locator("td .error")).to_contain_text(3 * [f"OSError: {MESSAGE} order-"])
        for path, selector in (("/needs", ".groups tbody tr"), ("/", ".verdict li:not(:has(li))")):
            page.goto(path)
            rows = page.locator(selector)
            expect(rows).to_have_count(5)
            for error, count in counts.items():
                row = rows.filter(has_text=error)
                expect(row).to_be_in_viewport(ratio=1)
                expect(row.get_by_role("link").first).to_have_text(re.compile(rf"\b{count:,}\b"))

        (directory / REPAIRED).touch()
        rows.filter(has_text="ValueError").get_by_role("button", name="Retry").click()
        page.get_by_label("Reason").click()
        page.keyboard.type("the fix is deployed")
        page.locator("button.main").click()
        # The sagas that fail in the same step with another error are left alone.
        wait_for_groups(running, {name: n for name, n in counts.items() if name != "ValueError"})
