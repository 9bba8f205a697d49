"""Run a real daemon during a soak, record its overview, and take screenshots of it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import msgspec
from playwright.sync_api import sync_playwright

from syncpoint._operations.server.access.tokens import Role
from tests.faults.timing import holds_within, pace
from tests.faults.torture.soak.environment import SoakEnvironment
from tests.faults.torture.soak.model import SETTINGS
from tests.faults.torture.soak.overview import Expectation, Observations, Overview
from tests.support.browser import chromium, log_in, open_page
from tests.support.servers.daemon import Daemon, daemon

APPS = "tests.faults.torture.soak.daemon_app"
DAEMON_SETTINGS = {**SETTINGS, "overdue_after": 5}
READ_INTERVAL = 0.5
OVERVIEW_BOUND = 40.0
"""The time in which the overview must show a change."""


class Observer:
    """The daemon, which reaches the servers past the faulty networks.

    Attributes:
        seen: The overviews of the current scenario.
    """

    def __init__(self, stage: SoakEnvironment, screenshots: Path | None) -> None:
        self.seen = Observations()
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
            await asyncio.to_thread(self._save_screenshot, "during")

    async def wait_for_recovery(self) -> None:
        await self._wait_for(self._expected.is_over)
        await asyncio.to_thread(self._save_screenshot, "recovered")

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

    def _save_screenshot(self, state: str) -> None:
        if self._screenshots is None:
            return
        assert self._daemon is not None
        path = self._screenshots / f"{self._scenario}-{state}.png"
        with (
            sync_playwright() as playwright,
            playwright.chromium.launch(executable_path=chromium()) as browser,
            open_page(browser, self._daemon.url) as page,
        ):
            log_in(page, self._token)
            page.screenshot(path=path, full_page=True)

    def _write_config(self) -> None:
        stage = self._stage
        lines = ['cluster = "shop"', f'log = "{stage.log_url}"', "[settings]"]
        lines += [f"{name} = {value}" for name, value in DAEMON_SETTINGS.items()]
        lines += stage.daemon_participants()
        self._directory.mkdir()
        (self._directory / "syncpoint.toml").write_text("\n".join(lines))
