"""The configuration checks of the participants and the log, for the API and the dashboard."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.participant import Level
from syncpoint.coordinator.runtime.scheduling import now_ms, stop_tasks

from ...admin.check import run_checks
from ..monitor.sources import DECISION_LOG, Source, SourceKind, find_cause, wait_unless_failed
from .schemas import CheckReportResponse, CheckResponse, ParticipantSummary

CACHE_SECONDS = 30.0
FAILED_CACHE_SECONDS = 5.0
"""Shorter, because a check may have met a restart that no poll has noticed."""


class CheckCache:
    """Cache of check results; each run opens a connection to every participant and the log.

    A result is used only while the same sources fail as when its run began.
    """

    def __init__(self, coordinator: Coordinator, sources: Callable[[], Sequence[Source]]) -> None:
        self._coordinator = coordinator
        self._list_sources = sources
        self._cached: CheckReportResponse | None = None
        self._expires_at = 0.0
        self._failed: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    async def get_report(
        self, list_participants: Callable[[], Sequence[ParticipantSummary]]
    ) -> CheckReportResponse:
        """Return the findings with each participant's latest status, also while a check hangs."""
        while task := self._start_if_due():
            if await wait_unless_failed(task, self._find_failed):
                break
            if not task.cancelled():
                task.result()
        statuses = {item.participant: item for item in list_participants()}
        report = self._cached
        if report is None or self._failed != self._list_failed():
            unchecked = [CheckResponse(name=x, findings=()) for x in (DECISION_LOG, *statuses)]
            report = CheckReportResponse(
                checked_ms=now_ms(), must_change=0, notes=0, checked=unchecked, is_pending=True
            )
        checked = [replace(item, participant=statuses.get(item.name)) for item in report.checked]
        return replace(report, checked=checked)

    async def stop(self) -> None:
        """Cancel the running check."""
        await stop_tasks([self._task] if self._task else [])

    def _find_failed(self) -> Source | None:
        return find_cause(self._list_sources(), *SourceKind)

    def _list_failed(self) -> set[str]:
        sources = self._list_sources()
        return {each.name for each in sources if each.problem and not (each.cause or each.is_late)}

    def _start_if_due(self) -> asyncio.Task[None] | None:
        """Return the running check, or None if the cached result is current."""
        if (failed := self._list_failed()) != self._failed:
            self._failed = failed
            self._cached = None
            if self._task:
                self._task.cancel()
            self._task = None
        if self._cached and time.monotonic() < self._expires_at:
            return None
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._refresh())
        return self._task

    async def _refresh(self) -> None:
        report = self._cached = await self._run_checks()
        seconds = FAILED_CACHE_SECONDS if report.must_change else CACHE_SECONDS
        self._expires_at = time.monotonic() + seconds

    async def _run_checks(self) -> CheckReportResponse:
        report = await run_checks(self._coordinator, may_open=False)
        return CheckReportResponse(
            checked_ms=now_ms(),
            must_change=report.count(Level.MUST_CHANGE),
            notes=report.count(Level.NOTE),
            checked=[
                CheckResponse(name=item.name, findings=item.findings)
                for item in (report.log, *report.participants)
            ],
        )
