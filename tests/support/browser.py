"""A headless Chromium for tests, which watches for what a page must never say.

`page_of` opens a page, and at the end of its block nothing may have failed in it: no exception of a
script, no error on the console, and so nothing that the Content-Security-Policy forbids.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Browser, Page, sync_playwright

VARIABLE = "SYNCPOINT_CHROMIUM"
PROGRAMS = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable", "chrome")
MILLISECONDS_MAX = 60_000
"""For every wait for something on a page."""


def chromium() -> str:
    """Where Chromium is; a test that finds none fails and says how to get it."""
    named = os.environ.get(VARIABLE)
    for program in (named,) if named else PROGRAMS:
        if found := shutil.which(program):
            return found
    pytest.fail(
        f"Chromium is not there: `apt-get install chromium`, or name a program in {VARIABLE}",
        pytrace=False,
    )


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """One for all tests of a file; each opens a page of its own, with cookies of its own."""
    path = chromium()
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=path)
        yield running
        running.close()


@contextmanager
def page_of(
    browser: Browser, url: str, *, width: int = 1280, height: int = 900, expected: str = ""
) -> Iterator[Page]:
    """A page with cookies of its own, in which nothing may go wrong until the block ends.

    An error on the console that has `expected` in it is none, such as that of an answer 401.
    """
    errors: list[str] = []
    context = browser.new_context(
        base_url=url, viewport={"width": width, "height": height}, reduced_motion="reduce"
    )
    context.set_default_timeout(MILLISECONDS_MAX)
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on("console", lambda said: errors.append(said.text) if said.type == "error" else None)
    try:
        yield page
        if wrong := [each for each in errors if not expected or expected not in each]:
            raise AssertionError("\n".join(wrong))
    finally:
        context.close()


def log_in(page: Page, token: str) -> None:
    """Give the page to log in a token, as a person does, and wait until that is over."""
    page.goto("/login")
    page.get_by_label("Token").import_keys(token)
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(lambda url: "/login" not in url)


def log_in_anew(page: Page, token: str) -> None:
    """As somebody else, whose browser knows nothing of the one before."""
    page.goto("about:blank")  # a page that hears that it is logged out goes to /login by itself
    page.context.clear_cookies()
    log_in(page, token)
