"""Headless Chromium for dashboard tests.

A page from `open_page` fails the test on any script exception or console error, which includes
violations of the Content-Security-Policy.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from syncpoint.coordinator.errors import ConfigurationError
from tests.support.chromium import find_chromium

PAGE_TIMEOUT_MS = 60_000
"""The timeout of every wait on a page."""

expect.set_options(timeout=PAGE_TIMEOUT_MS)


def chromium() -> str:
    """Return the path of Chromium, or fail the test with installation instructions."""
    try:
        return find_chromium()
    except ConfigurationError as error:
        raise pytest.fail.Exception(str(error), pytrace=False) from None


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    """One browser per test module. Each test opens a page with separate cookies."""
    path = chromium()
    with sync_playwright() as playwright:
        running = playwright.chromium.launch(executable_path=path)
        yield running
        running.close()


@contextmanager
def open_page(
    browser: Browser, url: str, *, width: int = 1280, height: int = 900, expected: str = ""
) -> Iterator[Page]:
    """Yield a page with separate cookies, and fail if it reports an error.

    Console errors that contain `expected`, such as those of a 401 response, are ignored.
    """
    errors: list[str] = []
    context = browser.new_context(
        base_url=url, viewport={"width": width, "height": height}, reduced_motion="reduce"
    )
    context.set_default_timeout(PAGE_TIMEOUT_MS)
    page = context.new_page()
    page.on("pageerror", lambda error: errors.append(str(error)))
    page.on(
        "console", lambda message: errors.append(message.text) if message.type == "error" else None
    )
    try:
        yield page
        if unexpected := [text for text in errors if not expected or expected not in text]:
            raise AssertionError("\n".join(unexpected))
    finally:
        context.close()


def log_in(page: Page, token: str) -> None:
    """Submit a token on the login page, and wait for the redirect."""
    page.goto("/login")
    page.get_by_label("Token").fill(token)
    page.get_by_role("button", name="Log in").click()
    page.wait_for_url(lambda url: "/login" not in url)


def switch_user(page: Page, token: str) -> None:
    """Clear the cookies and log in with another token."""
    page.goto("about:blank")  # a logged-out page would redirect to /login by itself
    page.context.clear_cookies()
    log_in(page, token)
