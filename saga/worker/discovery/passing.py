"""Find the due sagas that wait in the queue behind the backlog of another saga function.

The queue is ordered by due time alone, so such a search may read all of it. It therefore runs
beside the polls and only during a backlog, and the workers together spend a twentieth of the time
on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from math import inf

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.workloads import count_reserve

from ...journal.store import WOKEN_AHEAD, get_ahead_ms, iter_due_pages
from ...registry import SagaRegistry
from ..clock import WorkerClock
from ..concurrency.capacity import SagaCapacity
from ..concurrency.priority import MIN_SEARCH_DELAY_FACTOR, SEARCH_DELAY
from ..driver import SagaDriver
from ..election import WorkerElection
from ..tasks import WorkerTasks
from .queue import WorkQueue

MIN_OVERDUE_MS = 2_000
"""How long a due saga is left to the workers that have room for it."""
STALLED_OVERDUE_MS = 60_000
"""How long a worker whose slots are not being returned leaves it to the other workers."""
MAX_FOUND = 100


@dataclass(eq=False, repr=False)
class PassingSearch:
    """Lists due sagas of the functions that have few sagas in one worker's memory."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _tasks: WorkerTasks
    _election: WorkerElection
    _drivers: Mapping[RunId, SagaDriver]
    _capacity: SagaCapacity
    _queue: WorkQueue

    def __post_init__(self) -> None:
        self._share = min(count_reserve(self._engine.settings.saga_concurrency), MAX_FOUND)
        self._found: list[SagaRun] = []
        self._search_at = 0.0
        self._releases = 0

    def take_found(self, *, has_backlog: bool) -> list[SagaRun]:
        """Return the sagas of the last search, and begin another if it is time for one."""
        found = self._found
        self._found = []
        now = self._engine.loop.time()
        if not has_backlog:
            return []
        if self._share and not found and now >= self._search_at:
            self._search_at = inf
            self._tasks.spawn(self._search(now))
        return found

    async def _search(self, began: float) -> None:
        try:
            with suppress(TransactionError):  # scans report a failing log
                self._found = await self._list_overdue()
        finally:
            now = self._engine.loop.time()
            factor = MIN_SEARCH_DELAY_FACTOR * (len(self._election.list_workers()) + 1)
            self._search_at = now + max(SEARCH_DELAY, (now - began) * factor)

    async def _list_overdue(self) -> list[SagaRun]:
        # Sagas without a slot count too, or parents that wait for children would fill the memory.
        loaded = Counter(driver.function_name for driver in self._drivers.values())
        names = {name for name in self._registry.functions if loaded[name] < self._share}
        if not names:
            return []
        last_ms = self._clock.now_ms() - await self._choose_overdue_ms()
        found: list[SagaRun] = []
        first_ms = WOKEN_AHEAD
        while names and (page := await self._list_first(names, first_ms, last_ms, self._share)):
            found += page
            # These functions may have a backlog too, which must not hide the remaining ones.
            names -= {saga_run.start.definition for saga_run in page}
            first_ms = page[-1].due_ms
            if len(page) < self._share:
                break
        return found

    async def _choose_overdue_ms(self) -> int:
        """Return how long a saga must have been due to pass the first one in the queue."""
        is_stalled = self._capacity.releases == self._releases
        self._releases = self._capacity.releases
        min_ms = (
            STALLED_OVERDUE_MS if is_stalled and self._election.list_workers() else MIN_OVERDUE_MS
        )
        names = self._registry.functions.keys()
        first = await self._list_first(names, WOKEN_AHEAD, self._clock.now_ms(), 1)
        return max([min_ms, *map(get_ahead_ms, first)])

    async def _list_first(
        self, names: Collection[str], first_ms: int, last_ms: int, count: int
    ) -> list[SagaRun]:
        found: list[SagaRun] = []
        async for page in iter_due_pages(self._journal, first_ms, last_ms, names, MAX_FOUND):
            found += islice(filter(self._queue.can_run, page), count - len(found))
            if len(found) == count:
                break
        return found
