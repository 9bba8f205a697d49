"""Steps that the browser tests share."""

from __future__ import annotations

from playwright.sync_api import Locator, Page, expect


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


def double_click_confirmation(page: Page) -> int:
    """Double-click a preview's button with 300 ms of latency, and return how often it was sent."""
    page.wait_for_load_state()
    button = page.locator("form.act button.main")
    button.scroll_into_view_if_needed()
    box = button.bounding_box()
    assert box is not None
    methods: list[str] = []
    page.on("request", lambda request: methods.append(request.method))
    network = page.context.new_cdp_session(page)
    network.send("Network.enable")
    link = {"offline": False, "latency": 300, "downloadThroughput": -1, "uploadThroughput": -1}
    network.send("Network.emulateNetworkConditions", link)
    page.mouse.dblclick(box["x"] + 5, box["y"] + 5, delay=50)
    expect(page.get_by_role("link", name="Back without changes")).to_have_count(0)
    network.detach()
    return methods.count("POST")


def confirm_twice(page: Page) -> None:
    """Send a confirmation twice, as a double click does in a browser without scripts."""
    page.wait_for_load_state()
    page.evaluate("""addEventListener("submit", (event) => event.stopPropagation(), true)""")
    assert double_click_confirmation(page) == 2


def enter_submits(page: Page, field: Locator) -> bool:
    """Press Enter in a field, and return whether that would submit its form."""
    page.evaluate("""() => document.addEventListener("submit", (event) => {
        if (event.submitter?.formMethod === "dialog") return;  // which sends nothing
        event.preventDefault();
        window.submitted = true;
    }, { once: true })""")
    field.press("Enter")
    return bool(page.evaluate("window.submitted"))
