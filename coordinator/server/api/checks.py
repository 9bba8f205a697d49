"""Cached configuration checks of the participants and the decision log."""

from __future__ import annotations

import asyncio
import time

from ...admin.check import run_checks
from ...coordinator import Coordinator
from ...engine.engine import now_ms
from ...participant import Level
from ..monitor.poller import ClusterPoller
from .overview import list_participants
from .schemas import CheckReportResponse, CheckResponse

CACHE_SECONDS = 30.0


class CheckCache:
    """Cache of check results; each run opens a connection to every participant and the log."""

    def __init__(self, coordinator: Coordinator, poller: ClusterPoller) -> None:
        self._coordinator = coordinator
        self._poller = poller
        self._cached: CheckReportResponse | None = None
        self._expires_at = 0.0
        self._lock = asyncio.Lock()

    async def get_report(self) -> CheckReportResponse:
        """Return the cached findings, combined with each participant's latest status."""
        async with self._lock:
            if self._cached is None or time.monotonic() > self._expires_at:
                self._cached = await self._run_checks()
                self._expires_at = time.monotonic() + CACHE_SECONDS
            cached = self._cached
        statuses = {
            item.participant: item
            for item in list_participants(self._coordinator, self._poller.latest)
        }
        return CheckReportResponse(
            checked_ms=cached.checked_ms,
            must_change=cached.must_change,
            notes=cached.notes,
            checked=[
                CheckResponse(
                    name=item.name, findings=item.findings, participant=statuses.get(item.name)
                )
                for item in cached.checked
            ],
        )

    async def _run_checks(self) -> CheckReportResponse:
        report = await run_checks(self._coordinator)
        return CheckReportResponse(
            checked_ms=now_ms(),
            must_change=report.count(Level.MUST_CHANGE),
            notes=report.count(Level.NOTE),
            checked=[
                CheckResponse(name=item.name, findings=item.findings)
                for item in (report.log, *report.participants)
            ],
        )
