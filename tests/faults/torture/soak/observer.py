"""Run a real daemon during a soak, record its overview, and follow its alerts in a browser."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from pathlib import Path

import msgspec
from playwright.sync_api import Locator, Page, sync_playwright
from playwright.sync_api import TimeoutError as BrowserTimeout

from syncpoint._operations.server.access.tokens import Role
from tests.faults.timing import holds_within, pace
from tests.faults.torture.soak.environment import SoakEnvironment
from tests.faults.torture.soak.model import SETTINGS
from tests.faults.torture.soak.overview import Expectation, Observations, Overview, Visit
from tests.support.browser import chromium, log_in, open_page
from tests.support.servers.daemon import Daemon, daemon

APPS = "tests.faults.torture.soak.daemon_app"
DAEMON_SETTINGS = {**SETTINGS, "overdue_after": 5}
READ_INTERVAL = 0.5
OVERVIEW_BOUND = 40.0
"""The time in which the overview must show a change."""
ORDER_ID = re.compile(r"^saga-[a-z-]+\/\d+$")  # Playwright needs the slash escaped


class Observer:
    """The daemon, which reaches the servers past the faulty networks.

    Attributes:
        seen: The overviews of the current scenario.
        affected: The work that the fault still held up when the browser had followed the alert.
    """

    def __init__(self, stage: SoakEnvironment, screenshots: Path | None) -> None:
        self.seen = Observations()
        self.affected: set[str] = set()
        self._stage = stage
        self._screenshots = screenshots
        self._directory = stage.folder / "daemon"
        self._daemon: Daemon | None = None
        self._cleanup = ExitStack()
        self._token = ""
        self._scenario = ""
        self._expected = Expectation()
        self._phase = self.seen.before
        self._lock = asyncio.Lock()

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Record the overview whenever the daemon runs. Kill the daemon at the end."""
        self._write_config()
        with self._cleanup:
            async with asyncio.TaskGroup() as group:
                reading = group.create_task(self._read_periodically())
                yield
                reading.cancel()

    async def begin(self, scenario: str, expected: Expectation) -> None:
        """Wait for a healthy overview. Later overviews belong to the fault."""
        if self._phase and not self._phase[-1].healthy:
            await self.stop()  # the next daemon does not count earlier failures
        self.seen = Observations()
        self._scenario = scenario
        self._expected = expected
        self._phase = self.seen.before
        await self._wait_for(lambda overview: overview.healthy)
        self._phase = self.seen.during

    async def wait_for_cause(self) -> None:
        """Wait until the overview names the fault. Later overviews belong to the recovery."""
        if self._phase is self.seen.during:
            await self._wait_for(self._expected.is_named)
            self._phase = self.seen.after
            if not self._expected.explanation:
                await asyncio.to_thread(self._save_overview, "during")

    async def investigate(self) -> None:
        """Look for the cause and an affected order in a browser, while the fault lasts."""
        if self._expected.explanation:
            await asyncio.to_thread(self._follow_alert)
            work = self._stage.round.work.items()
            self.affected = {name for name, each in work if each.is_affected and not each.finished}

    async def wait_for_recovery(self) -> None:
        await self._wait_for(self._expected.is_over)
        await asyncio.to_thread(self._save_overview, "recovered")

    async def stop(self) -> None:
        """Stop the daemon until the next wait."""
        async with self._lock:
            if self._daemon is not None:
                assert await asyncio.to_thread(self._daemon.stop) == 0
                self._cleanup.close()
                self._daemon = None

    async def _wait_for(self, condition: Callable[[Overview], bool]) -> None:
        """Wait for a new overview that meets the condition. The checker reports its absence."""
        if self._daemon is None:
            self._daemon = await asyncio.to_thread(self._start_daemon)
        await self._read()
        await holds_within(lambda: condition(self._phase[-1]), OVERVIEW_BOUND)

    def _start_daemon(self) -> Daemon:
        app = f"{APPS}:{self._stage.daemon_app}"
        started = self._cleanup.enter_context(daemon(self._directory, "--app", app))
        self._token = self._token or started.token("soak", Role.READER, days=365)

        def has_polled() -> bool:
            overview = started.get("/api/v1/overview", self._token).json()
            return overview.get("stale") == "" and not overview["unreachable"]

        started.wait_for(has_polled)
        return started

    async def _read_periodically(self) -> None:
        while True:
            await self._read()
            await pace(READ_INTERVAL)

    async def _read(self) -> None:
        async with self._lock:
            if self._daemon is not None:
                page = await asyncio.to_thread(self._daemon.get, "/api/v1/overview", self._token)
                self._phase.append(msgspec.json.decode(page.raise_for_status().text, type=Overview))

    def _follow_alert(self) -> None:
        """Click the alert, and then the first order. The checker reports a missing link."""
        with self._open_overview() as page, suppress(BrowserTimeout):
            self._save_screenshot(page, "during")
            explanation = re.compile(self._expected.explanation)
            self._click(page, page.get_by_label("Problems").get_by_role("link", name=explanation))
            if not ORDER_ID.match(self.seen.visits[-1].heading):
                self._click(page, page.get_by_role("main").get_by_role("link", name=ORDER_ID))

    def _click(self, page: Page, links: Locator) -> None:
        text = links.first.inner_text()
        previous = page.url
        links.first.click()
        page.wait_for_url(lambda url: url != previous)
        self.seen.visits.append(Visit(text, page.get_by_role("heading", level=1).inner_text()))
        self._save_screenshot(page, f"click-{len(self.seen.visits)}")

    def _save_overview(self, state: str) -> None:
        if self._screenshots is not None:
            with self._open_overview() as page:
                self._save_screenshot(page, state)

    def _save_screenshot(self, page: Page, state: str) -> None:
        if self._screenshots is not None:
            path = self._screenshots / f"{self._scenario}-{state}.png"
            page.screenshot(path=path, full_page=True)

    @contextmanager
    def _open_overview(self) -> Iterator[Page]:
        assert self._daemon is not None
        with (
            sync_playwright() as playwright,
            playwright.chromium.launch(executable_path=chromium()) as browser,
            open_page(browser, self._daemon.url) as page,
        ):
            log_in(page, self._token)
            yield page

    def _write_config(self) -> None:
        stage = self._stage
        lines = ['cluster = "shop"', f'log = "{stage.log_url}"', "[settings]"]
        lines += [f"{name} = {value}" for name, value in DAEMON_SETTINGS.items()]
        lines += stage.daemon_participants()
        self._directory.mkdir()
        (self._directory / "syncpoint.toml").write_text("\n".join(lines))
