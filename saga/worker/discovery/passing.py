"""Find the due sagas that wait in the queue behind the backlog of another saga function.

The queue is ordered by due time alone, so such a search may read all of it. It therefore runs
beside the polls and only during a backlog, and the workers together spend a twentieth of the time
on it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from math import inf
from typing import TYPE_CHECKING

from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.runtime.workloads import count_reserve

from ...journal.store import WOKEN_AHEAD, get_ahead_ms, iter_due_pages
from .head_starts import MIN_SEARCH_DELAY_FACTOR, SEARCH_DELAY

if TYPE_CHECKING:
    from ..engine import SagaEngine

MIN_OVERDUE_MS = 2_000
"""How long a due saga is left to the workers that have room for it."""
STALLED_OVERDUE_MS = 60_000
"""How long a worker whose slots are not being returned leaves it to the other workers."""
MAX_FOUND = 100


class PassingSearch:
    """Lists due sagas of the functions that have few sagas in one worker's memory."""

    def __init__(self, host: SagaEngine) -> None:
        self._host = host
        self._share = min(count_reserve(host.transactions.settings.saga_concurrency), MAX_FOUND)
        self._found: list[SagaRun] = []
        self._search_at = 0.0
        self._releases = 0

    def take_found(self, *, has_backlog: bool) -> list[SagaRun]:
        """Return the sagas of the last search, and begin another if it is time for one."""
        found = self._found
        self._found = []
        now = self._host.transactions.loop.time()
        if not has_backlog:
            return []
        if self._share and not found and now >= self._search_at:
            self._search_at = inf
            self._host.tasks.spawn(self._search(now))
        return found

    async def _search(self, began: float) -> None:
        host = self._host
        try:
            with suppress(TransactionError):  # scans report a failing log
                self._found = await self._list_overdue()
        finally:
            now = host.transactions.loop.time()
            factor = MIN_SEARCH_DELAY_FACTOR * (len(host.queue.list_workers()) + 1)
            self._search_at = now + max(SEARCH_DELAY, (now - began) * factor)

    async def _list_overdue(self) -> list[SagaRun]:
        host = self._host
        # Sagas without a slot count too, or parents that wait for children would fill the memory.
        loaded = Counter(driver.function_name for driver in host.drivers.values())
        names = {name for name in host.registry.functions if loaded[name] < self._share}
        if not names:
            return []
        last_ms = host.clock.now_ms() - await self._choose_overdue_ms()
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
        host = self._host
        is_stalled = host.capacity.releases == self._releases
        self._releases = host.capacity.releases
        min_ms = STALLED_OVERDUE_MS if is_stalled and host.queue.list_workers() else MIN_OVERDUE_MS
        names = host.registry.functions.keys()
        first = await self._list_first(names, WOKEN_AHEAD, host.clock.now_ms(), 1)
        return max([min_ms, *map(get_ahead_ms, first)])

    async def _list_first(
        self, names: Collection[str], first_ms: int, last_ms: int, count: int
    ) -> list[SagaRun]:
        host = self._host
        found: list[SagaRun] = []
        async for page in iter_due_pages(host.journal, first_ms, last_ms, names, MAX_FOUND):
            found += islice(filter(host.queue.can_run, page), count - len(found))
            if len(found) == count:
                break
        return found
