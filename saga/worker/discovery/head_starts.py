"""Find the sagas with a head start in the log's queue; see `concurrency.priority`."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from itertools import takewhile

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.jobs import Pause
from syncpoint.coordinator.runtime.scheduling import bind_clock

from ...journal.store import WOKEN_AHEAD, advance_due_time, get_ahead_ms, iter_due_pages
from ..clock import WorkerClock
from ..concurrency.priority import MAX_PASSING, choose_search_delay
from ..election import WorkerElection
from ..polling import run_in_batches
from .queue import WorkQueue

ADVANCE_INTERVAL = 0.5
ADVANCE_LAG_MS = 100
"""How far the search stays behind the clock, since a due time is chosen before it is written."""


@dataclass(eq=False, repr=False)
class HeadStartSearch:
    """Finds the due sagas with a head start that a poll of the queue would reach too late."""

    _engine: TransactionEngine
    _functions: Collection[str]
    _journal: Journal
    _clock: WorkerClock
    _election: WorkerElection
    _queue: WorkQueue

    def __post_init__(self) -> None:
        self._advanced_to_ms = WOKEN_AHEAD
        self._list_at = 0.0
        self._job = self._election.create_job("saga-head-starts")

    async def run(self) -> None:
        """Until cancelled, move sagas forward whose start time or timer came during a backlog."""
        await self._job.run(self._advance_due, lambda: Pause(ADVANCE_INTERVAL))

    async def _advance_due(self) -> None:
        # A member's first search reads the whole backlog, which is too much for a routine turn.
        is_needed = self._job.is_holder or self._engine.duties.is_help_needed
        if not (self._queue.has_backlog and is_needed):
            return
        first_ms = self._advanced_to_ms + 1
        last_ms = self._clock.now_ms() - ADVANCE_LAG_MS
        async for page in iter_due_pages(self._journal, first_ms, last_ms, self._functions):
            await run_in_batches(self._advance, [*filter(get_ahead_ms, page)])
        self._advanced_to_ms = last_ms

    async def _advance(self, run: SagaRun) -> None:
        advanced_ms = advance_due_time(run, run.due_ms)
        if advanced_ms < run.due_ms and self._queue.can_run(run):
            await self._journal.set_due_time(run.start.run, run.entries, advanced_ms)
            self._queue.on_due_time_set(advanced_ms)

    async def list_first(self, room: int) -> list[SagaRun]:
        """Return those that only passed-on sagas and the backlogs of limits precede."""
        clock = bind_clock(self._engine.loop)
        began = clock()
        if began < self._list_at:
            return []
        now_ms = self._clock.now_ms()
        pages = iter_due_pages(self._journal, WOKEN_AHEAD, now_ms, self._functions, MAX_PASSING)
        runnable = [*filter(self._queue.can_run, await anext(pages))]
        found = [*takewhile(get_ahead_ms, runnable[:room])]
        if not found:
            self._list_at = clock() + choose_search_delay(clock() - began)
        return found
