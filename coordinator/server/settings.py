"""Cached configuration checks of the participants and the decision log."""

from __future__ import annotations

import asyncio
import time

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.operating.checking import check
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.server.answers import Checked, Settings
from syncpoint.coordinator.server.overview import participants
from syncpoint.coordinator.server.watcher import Watcher

FRESH_SECONDS = 30.0


class Checks:
    """Cache of check results; each run opens a connection to every participant and the log."""

    def __init__(self, coordinator: Coordinator, poller: Watcher) -> None:
        self._coordinator = coordinator
        self._watcher = poller
        self._found: Settings | None = None
        self._until = 0.0
        self._asking = asyncio.Lock()

    async def settings(self) -> Settings:
        """Return the cached findings, combined with each participant's latest status."""
        async with self._asking:
            if self._found is None or time.monotonic() > self._until:
                self._found = await self._ask()
                self._until = time.monotonic() + FRESH_SECONDS
            cached = self._found
        statuses = {
            item.participant: item for item in participants(self._coordinator, self._watcher.sight)
        }
        return Settings(
            checked_ms=cached.checked_ms,
            must_change=cached.must_change,
            notes=cached.notes,
            checked=[
                Checked(name=item.name, findings=item.findings, participant=statuses.get(item.name))
                for item in cached.checked
            ],
        )

    async def _ask(self) -> Settings:
        report = await check(self._coordinator)
        return Settings(
            checked_ms=now_ms(),
            must_change=report.count(Level.MUST_CHANGE),
            notes=report.count(Level.NOTE),
            checked=[
                Checked(name=item.name, findings=item.findings)
                for item in (report.log, *report.participants)
            ],
        )
