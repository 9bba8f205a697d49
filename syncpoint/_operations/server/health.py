"""The daemon's readiness check."""

from __future__ import annotations

import asyncio

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable, one_line

LOG_TIMEOUT = 2.0
MAX_SWEEP_DELAY = 30.0
"""How far a sweep round may be overdue, beyond the sweep interval, before readiness fails."""


class Readiness(msgspec.Struct):
    """Response of `/readyz`. The daemon is ready if there are no `problems`.

    `away` maps unreachable participants to the reason. They do not affect readiness, because
    recovery continues for the others.
    """

    ready: bool
    problems: list[str]
    away: dict[str, str]


class HealthMonitor:
    """Checks a daemon's readiness. `obstacle` is why its coordinator is not running, or empty."""

    def __init__(self, coordinator: Coordinator) -> None:
        self.unready_reason = "it is starting"
        self._coordinator = coordinator
        self._check_task: asyncio.Task[Readiness] | None = None

    async def check(self) -> Readiness:
        """Probe the log and check the age of the last sweep. Concurrent callers share one check."""
        if self._check_task is None or self._check_task.done():
            self._check_task = asyncio.create_task(self._check())
        return await asyncio.shield(self._check_task)

    async def _check(self) -> Readiness:
        if self.unready_reason:
            return Readiness(False, [self.unready_reason], {})
        latest_round = self._coordinator.latest_round
        unreachable = dict(
            self._coordinator.unreachable if latest_round is None else latest_round.unreachable
        )
        problems = [
            problem for problem in (await self._check_log(), self._check_sweep()) if problem
        ]
        return Readiness(not problems, problems, unreachable)

    async def _check_log(self) -> str:
        try:
            async with asyncio.timeout(LOG_TIMEOUT):
                await self._coordinator.engine().log.resources()
        except TimeoutError:
            return f"the decision log did not respond within {LOG_TIMEOUT:g} s"
        except LogUnavailable as error:
            return one_line(error)
        return ""

    def _check_sweep(self) -> str:
        latest_round = self._coordinator.latest_round
        if latest_round is None:
            return "no sweep round has completed yet"
        elapsed = self._coordinator.measures.clock() - latest_round.ended
        if elapsed < MAX_SWEEP_DELAY + self._coordinator.settings.sweep_interval:
            return ""
        return f"the last sweep round completed {elapsed:.0f} s ago"
