"""Let the sagas in memory see the entries that other processes write, such as events."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping

from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import run_background_job

from .driver import SagaDriver
from .polling import EVENT_POLL_INTERVAL, next_poll_delay


class JournalPoller:
    """Polls the journals of one engine's drivers, with one request for all.

    Attributes:
        has_new_driver: To be set with each new driver, since polls rest while there is none.
    """

    def __init__(self, journal: Journal, drivers: Mapping[RunId, SagaDriver]) -> None:
        self._journal = journal
        self._drivers = drivers
        self._delay = EVENT_POLL_INTERVAL
        self.has_new_driver = asyncio.Event()

    async def run(self) -> None:
        """Poll for events until cancelled. Scans report an outage."""
        await run_background_job(
            "saga-events", self._poll_events, self._wait_for_event_poll, expected=(LogUnavailable,)
        )

    async def poll(self, drivers: Iterable[SagaDriver]) -> float:
        """Let the drivers read their new entries. Return the seconds that it took to find them."""
        expected = {driver.run: driver.machine.next_entry for driver in drivers}
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        changed = await self._journal.runs_with_entry(expected) if expected else ()
        seconds = loop.time() - started_at
        drivers = [self._drivers[run] for run in changed if run in self._drivers]
        await asyncio.gather(*(driver.poll_journal() for driver in drivers))
        return seconds

    async def _wait_for_event_poll(self) -> None:
        if not self._drivers:
            self.has_new_driver.clear()
            await self.has_new_driver.wait()
        await asyncio.sleep(self._delay)

    async def _poll_events(self) -> None:
        """Poll the journals of sagas that wait for events or retry, so that they react promptly."""
        waiting = [driver for driver in self._drivers.values() if driver.expects_entries]
        seconds = await self.poll(waiting)
        self._delay = next_poll_delay(seconds, EVENT_POLL_INTERVAL)
