"""Steps that the browser tests share."""

from __future__ import annotations

from playwright.sync_api import Page, expect


def start_session(page: Page, token: str) -> None:
    """Log in without loading a page."""
    assert page.request.post("/login", form={"token": token}).ok


def trigger_live_update(page: Page) -> None:
    """Trigger a live update and wait until it is rendered."""
    page.evaluate("""() => {
        const drawn = () => { document.body.dataset.drawn = "yes"; };
        document.addEventListener("htmx:after:settle", drawn, { once: true, capture: true });
        document.body.dispatchEvent(new Event("changed"));
    }""")
    expect(page.locator("body[data-drawn]")).to_be_attached()
