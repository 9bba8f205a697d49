"""Remove the sagas that wait for long from memory.

Such a saga is *unloaded*: its owner gives it up with an entry, and then stores its due time in the
log. Scans skip the sagas that are not due yet, and any entry removes the due time. A process that
dies between the two writes leaves a saga without an owner, which the next scan loads.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, TransactionId, id_time_ms

from ..core.model import UNLOADED
from ..journal.store import append_events, choose_idle_due_time
from .child_sagas.child_waits import ChildWaits
from .clock import WorkerClock
from .concurrency.attempt_threads import has_jobs
from .concurrency.backlog import LimitBacklogs
from .discovery.watch_list import WatchList
from .driver import SagaDriver
from .outcomes import OutcomeWaiters
from .polling import MAX_BATCH, run_in_batches

UNLOAD_INTERVAL = 1.0
UNLOAD_AFTER = 5.0
"""Seconds for which a saga stays idle in memory, plus a time per entry that a load replays."""
UNLOAD_AFTER_PER_ENTRY = 0.1
MIN_UNLOADED_MS = 60_000
"""A saga that is due sooner stays in memory."""


def is_old_enough_to_unload(run: RunId, now_ms: int) -> bool:
    """Return whether any worker may have unloaded the run for being idle."""
    return now_ms - id_time_ms(TransactionId(run)) > 1000 * UNLOAD_AFTER


@dataclass(eq=False, repr=False)
class SagaUnloader:
    """Unloads the sagas of one engine."""

    _journal: Journal
    _clock: WorkerClock
    _drivers: Mapping[RunId, SagaDriver]
    _watched: WatchList
    _outcomes: OutcomeWaiters
    _child_waits: ChildWaits
    _backlogs: LimitBacklogs

    async def unload_idle(self) -> None:
        """Unload the sagas that have been idle for long, and the excess waiters of limits."""
        if self._clock.substitute is None:  # a test's clock skips only to timers in memory
            idle = [driver for driver in self._drivers.values() if self._should_unload(driver)]
            # As many at a time as the queue claims, or a burst would collect in memory.
            await run_in_batches(self._unload, idle, MAX_BATCH)
            waiters = (
                (run, driver.find_backlog_due_time()) for run, driver in self._drivers.items()
            )
            excess = self._backlogs.iter_excess((run, due) for run, due in waiters if due)
            await run_in_batches(self._move_to_backlog, list(excess), MAX_BATCH)

    def _should_unload(self, driver: SagaDriver) -> bool:
        seconds = driver.measure_idle_time(asyncio.get_running_loop().time())
        return (
            seconds >= UNLOAD_AFTER + UNLOAD_AFTER_PER_ENTRY * driver.machine.next_entry
            and driver.machine.idle_until_ms > self._clock.now_ms() + MIN_UNLOADED_MS
            and driver.run not in self._outcomes.waiters
            and not has_jobs(driver.run)  # another process would not wait for its threads
            and not (driver.is_stopped or driver.is_busy(()))
        )

    async def _unload(self, driver: SagaDriver) -> None:
        if not self._should_unload(driver):
            return  # it got work while earlier batches were written
        due_ms = choose_idle_due_time(driver.machine.journal_state, driver.machine.idle_until_ms)
        await self.give_up(driver, due_ms)

    async def _move_to_backlog(self, run: RunId) -> None:
        driver = self._drivers.get(run)
        if driver is not None and (due_ms := driver.find_backlog_due_time()):
            await self.give_up(driver, due_ms)

    async def give_up(self, driver: SagaDriver, due_ms: int) -> None:
        """Unload a saga. The driver stays until that is recorded, since another entry may win."""
        run = driver.run
        number = driver.machine.next_entry
        # Read before `drop` cancels the calls that wait for them.
        children = driver.calls.list_awaited_children()
        # Between the entry and the due time, the saga looks abandoned to this process's scans.
        self._watched.begin_owner_change(run)
        try:
            if await append_events(self._journal, run, number, (UNLOADED,), self._clock.now_ms):
                driver.drop()
                await self._child_waits.set_parent_due_time(run, number + 1, due_ms, children)
                self._watched.forget(run)  # a whole backlog may pass through between two scans
        finally:
            self._watched.end_owner_change(run)
