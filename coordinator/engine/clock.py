"""Check this machine's clock against those of the log's and the participants' servers.

Data in the shared log expires by age, so one process whose clock is ahead could purge data that
others still need. It could also raise the *horizon*, the transaction id below which the log rejects
new decisions, past their new transactions. The engine then uses the servers' time instead.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections.abc import Callable, Iterable

from ..log.base import Log
from ..log.check import CLOCK_TIMEOUT, TOLERANCE_MS, read_server_clocks
from ..participant import (
    ClockSource,
)
from ..runtime.log_setup import emit

logger = logging.getLogger("syncpoint.engine")

CLOCK_REFRESH_SECONDS = 300.0


class CheckedClock:
    """The local time, replaced by the servers' time while the local clock is ahead of theirs.

    A clock that is far ahead would expire the records, keys and sagas of all processes, and raise
    the horizon above every correct clock.

    Readings advance with the event loop's monotonic clock, so a jump of the local clock is noticed
    without another request. A server whose clock is ahead has no effect.

    The two local clocks differ only while an application's test freezes or moves the time.
    """

    def __init__(
        self, local_ms: Callable[[], int], system_ms: Callable[[], int] | None = None
    ) -> None:
        self._local_ms = local_ms
        self._system_ms = system_ms or local_ms
        self._loop = asyncio.get_running_loop()
        self._offsets: dict[str, float] = {}
        """By server: its time minus the monotonic time, in milliseconds."""
        self._latest_offset: float | None = None
        self._refreshed_at = float("-inf")

    def now_ms(self) -> int:
        """Return the time for timers: the local one, unless it is ahead of every server's."""
        return self._limit(self._local_ms(), self._latest_offset)

    def system_ms(self) -> int:
        """Return the time for the age of a transaction id, with the same limit as `now_ms`."""
        return self._limit(self._system_ms(), self._latest_offset)

    def expiry_ms(self) -> int:
        """Return the time by which data is deleted: at most that of half of the servers."""
        return self._limit(min(self._local_ms(), self._system_ms()), self._median_offset())

    def _median_offset(self) -> float | None:
        return statistics.median_low(self._offsets.values()) if self._offsets else None

    def _limit(self, local_ms: int, offset: float | None) -> int:
        if offset is None:
            return local_ms
        server_ms = int(self._loop.time() * 1000 + offset)
        return server_ms if local_ms - server_ms > TOLERANCE_MS else local_ms

    async def refresh(self, log: Log, participants: Iterable[object], horizon_ms: int) -> None:
        """Read the servers' clocks unless that was done recently. Failures are ignored."""
        if self._offsets and self._loop.time() - self._refreshed_at < CLOCK_REFRESH_SECONDS:
            return
        sources = [source for source in participants if isinstance(source, ClockSource)]
        url = log.location
        if url is None and not sources:
            return
        started = self._refreshed_at = self._loop.time()

        async def read_log() -> None:
            for number, server_ms in enumerate(await read_server_clocks(url)):
                self._offsets[f"log\0{number}"] = server_ms - started * 1000

        async def read_participant(source: ClockSource) -> None:
            async with asyncio.timeout(CLOCK_TIMEOUT):
                self._offsets[source.name] = await source.read_clock() - started * 1000

        await asyncio.gather(read_log(), *map(read_participant, sources), return_exceptions=True)
        # A server that is behind the log's horizon is wrong itself, and must not delay timers.
        plausible = [o for o in self._offsets.values() if o + started * 1000 >= horizon_ms - 1000]
        self._latest_offset = max(plausible, default=None)
        system_ms = self._system_ms()
        ahead_ms = system_ms - self._limit(system_ms, self._median_offset())
        if ahead_ms > TOLERANCE_MS:
            message = (
                "this machine's clock is {seconds:d} s ahead of its servers', so data expires by "
                "their time: synchronize all clocks with NTP"
            )
            emit(logger, logging.WARNING, "clock-ahead", message, seconds=ahead_ms // 1000)
