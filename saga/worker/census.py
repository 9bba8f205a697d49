"""Take the *census*: count the unfinished sagas in the log, whichever process runs them."""

from __future__ import annotations

import logging
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.base import SagaWorker
from syncpoint.coordinator.members.jobs import ElectedJob, Pause
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit
from syncpoint.coordinator.runtime.scheduling import bind_clock

from ..core.failing import FailureThreshold
from ..core.status import SagaActivity
from ..journal.monitor import (
    SagaMonitor,
    UnloadedCount,
    count_unloaded,
    find_stuck,
    read_status,
    take_census,
)
from ..journal.store import (
    DUE_AT_DEPLOY,
    DUE_AT_EVENT,
    DUE_AT_INTERVENTION,
    PARKED_DUE_TIMES,
    PASSED_ON,
    iter_due_pages,
    read_summary,
)
from ..log_records import logger
from .clock import WorkerClock
from .concurrency.capacity import SagaCapacity
from .discovery.queue import LATE_WRITE_MS, QueueCursor
from .election import WorkerElection

CENSUS_DELAY_FACTOR = 10
"""The delay after a census, as a multiple of its duration."""
MAX_CENSUS_DELAY = 60.0
RECOUNT_DELAY_FACTOR = 100
"""The same factor, without a limit, for counting the waiting sagas that are unloaded."""


@dataclass(eq=False, repr=False)
class SagaCensusJob:
    """Counts the unfinished sagas of `functions`, if metrics are exported.

    A process that is not elected counts in its turns, but only while a holder reports a failure.
    Its older counts would otherwise hide the current ones when the gauges are aggregated.
    """

    _engine: TransactionEngine
    _functions: Collection[str]
    _journal: Journal
    _clock: WorkerClock
    _election: WorkerElection
    _capacity: SagaCapacity
    _describe: Callable[[], SagaWorker]

    def __post_init__(self) -> None:
        self._stats = self._engine.stats.sagas
        self._loop_time = bind_clock(self._engine.loop)
        self._job = ElectedJob(self._engine.duties, "saga-census", self._list_duties)
        self._monitor = SagaMonitor()
        self._cursor = QueueCursor()
        self._waiting: list[UnloadedCount] = []
        self._recount_at = 0.0
        self._started_at = 0.0

    async def run(self) -> None:
        """Keep the counts up to date until cancelled."""
        for name in self._functions:
            self._stats.functions[self._stats.labels.function(name)]  # `rate()` needs the zeros
        self._stats.used_slots[self] = self._capacity.count_used
        self._stats.workers[self] = self._describe
        try:
            await self._job.run(
                self._run_round,
                self._choose_pause,
                stand_by=self._stand_by,
                report=self._report_failure,
            )
        finally:
            del self._stats.used_slots[self]
            del self._stats.workers[self]
            self._stats.censuses.pop(self._monitor, None)

    @property
    def _is_wanted(self) -> bool:
        return self._stats.is_exported and self._stats.log_census is None

    @property
    def _is_helping(self) -> bool:
        return self._is_wanted and self._engine.duties.is_help_needed

    def _list_duties(self) -> list[str]:
        return [self._election.name_duty("census")] if self._is_wanted else []

    def _choose_pause(self) -> Pause:
        delay = min((self._loop_time() - self._started_at) * CENSUS_DELAY_FACTOR, MAX_CENSUS_DELAY)
        return Pause(max(self._engine.settings.sweep_interval, delay), delay)

    def _report_failure(self, error: Exception, _failures: int) -> None:
        if not isinstance(error, LogUnavailable):  # the scan for takeovers reports outages
            message = "cannot count sagas now: {error}"
            kind = describe_error_type(error)
            emit(logger, logging.WARNING, "not-looked", message, error=kind)

    async def _run_round(self) -> None:
        if self._job.is_holder or self._is_helping:
            self._started_at = self._loop_time()
            await self._count()
        else:
            await self._stand_by()

    async def _stand_by(self) -> None:
        self._started_at = self._loop_time()
        if not self._is_helping:
            self._stats.censuses.pop(self._monitor, None)

    async def _iter_due_ranges(self, *ranges: tuple[int, int]) -> AsyncIterator[Sequence[SagaRun]]:
        for bounds in ranges:
            async for page in iter_due_pages(self._journal, *bounds, self._functions):
                yield page

    async def _iter_runnable(self, at_ms: int) -> AsyncIterator[Sequence[SagaRun]]:
        """Yield the sagas that need not wait. While there are none, skip other services' queues."""
        began = self._loop_time()
        first_ms = self._cursor.get_first_ms(began)
        ranges = [(0, at_ms)] if first_ms == PASSED_ON else [(0, 0), (first_ms, at_ms)]
        next_ms = at_ms - LATE_WRITE_MS
        async for page in self._iter_due_ranges(*ranges):
            if page:
                next_ms = PASSED_ON
            yield page
        self._cursor.advance(first_ms, next_ms, self._loop_time() - began, self._loop_time())

    async def _count(self) -> None:
        monitor = self._monitor
        clock = self._loop_time
        read = partial(read_status, read_timeline=partial(read_summary, self._journal))
        at_ms = self._clock.now_ms()
        if self._started_at >= self._recount_at:
            later = self._iter_due_ranges(
                (at_ms + 1, PARKED_DUE_TIMES[0] - 1), (DUE_AT_EVENT, DUE_AT_EVENT)
            )
            self._waiting = await count_unloaded(later, SagaActivity.WAITING)
            self._recount_at = clock() + (clock() - self._started_at) * RECOUNT_DELAY_FACTOR
            self._started_at = clock()
        await monitor.track(self._iter_runnable(at_ms), read, at_ms)
        stopped = self._iter_due_ranges(
            (PARKED_DUE_TIMES[0], PARKED_DUE_TIMES[-1]), (DUE_AT_DEPLOY, DUE_AT_INTERVENTION)
        )
        unloaded = self._waiting + await count_unloaded(stopped, SagaActivity.PARKED)
        statuses = monitor.statuses
        at_ms = self._clock.now_ms()
        threshold = FailureThreshold.from_settings(self._engine.settings)
        monitor.workers.update(
            self._engine.cluster.known_members, at_ms, self._engine.settings.overdue_after
        )
        stuck = find_stuck(statuses, threshold, monitor.workers, at_ms)
        census = take_census(
            statuses,
            stuck,
            at_ms,
            self._functions,
            unloaded,
            alive=self._engine.cluster.known_members,
        )
        self._stats.censuses[monitor] = census
