"""The daemon's readiness check."""

from __future__ import annotations

import asyncio

import msgspec

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable, one_line

LOG_SECONDS_MAX = 2.0
ROUND_SECONDS_MAX = 30.0
"""How far a sweep round may be overdue, beyond the sweep interval, before readiness fails."""


class Readiness(msgspec.Struct):
    """Response of `/readyz`. The daemon is ready if there are no `problems`.

    `away` maps unreachable participants to the reason. They do not affect readiness, because
    recovery continues for the others.
    """

    ready: bool
    problems: list[str]
    away: dict[str, str]


class Health:
    """Checks a daemon's readiness. `obstacle` is why its coordinator is not running, or empty."""

    def __init__(self, coordinator: Coordinator) -> None:
        self.obstacle = "it is starting"
        self._coordinator = coordinator
        self._looking: asyncio.Task[Readiness] | None = None

    async def look(self) -> Readiness:
        """Probe the log and check the age of the last sweep. Concurrent callers share one check."""
        if self._looking is None or self._looking.done():
            self._looking = asyncio.create_task(self._look())
        return await asyncio.shield(self._looking)

    async def _look(self) -> Readiness:
        if self.obstacle:
            return Readiness(False, [self.obstacle], {})
        latest_round = self._coordinator.latest_round
        unreachable = dict(
            self._coordinator.unreachable if latest_round is None else latest_round.unreachable
        )
        problems = [problem for problem in (await self._log(), self._sweep()) if problem]
        return Readiness(not problems, problems, unreachable)

    async def _log(self) -> str:
        try:
            async with asyncio.timeout(LOG_SECONDS_MAX):
                await self._coordinator.engine().log.resources()
        except TimeoutError:
            return f"the decision log did not respond within {LOG_SECONDS_MAX:g} s"
        except LogUnavailable as error:
            return one_line(error)
        return ""

    def _sweep(self) -> str:
        latest_round = self._coordinator.latest_round
        if latest_round is None:
            return "no sweep round has completed yet"
        elapsed = self._coordinator.measures.clock() - latest_round.ended
        if elapsed < ROUND_SECONDS_MAX + self._coordinator.settings.sweep_interval:
            return ""
        return f"the last sweep round completed {elapsed:.0f} s ago"
