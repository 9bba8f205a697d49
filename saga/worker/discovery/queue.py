"""List the sagas that are due, and put sagas into the queue for any process to claim.

The queue is the log's index of due times. It holds enqueued sagas, those that were *unloaded* from
memory to wait and whose timer is due, and those that a scan found without an owner and passed on.
`pacing` decides when a worker polls it, and `claims` takes the sagas.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import blake2b
from itertools import dropwhile
from math import inf

from msgspec.structs import replace

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.log.polls import polling
from syncpoint.coordinator.members.duties import HELP_SECONDS
from syncpoint.coordinator.model import MemberId, RunId, SagaStart
from syncpoint.coordinator.runtime.scheduling import bind_clock

from ...core.model import CancelRequested, JournalEntry, OwnerChanged, SagaCompensating
from ...journal import codec
from ...journal.store import (
    DUE_AT_EVENT,
    PASSED_ON,
    WOKEN_AHEAD,
    advance_due_time,
    get_service,
    iter_due_pages,
)
from ...registry import SagaRegistry
from ..clock import WorkerClock
from ..concurrency.backlog import MAX_UNCOUNTED_WAITERS, LimitBacklogs
from ..concurrency.capacity import SagaCapacity
from ..concurrency.priority import choose_search_delay
from ..driver import SagaDriver
from ..polling import MAX_BATCH
from .blocks import BlockedSagas
from .fitness import WorkerFitness
from .pacing import QueuePacer

LOAD_AHEAD_MS = 2_000
"""How long before its due time a saga is loaded, so that its timer fires on time."""

REWIND_DELAY_FACTOR = 100
IDLE_REWIND_DELAY_FACTOR = 2_000
"""The delay after a rewind, as a multiple of its extra time, while the service has no work."""
MAX_REWIND_DELAY = 5.0
LATE_WRITE_MS = 2_000
"""How far the cursor stays behind the clock, since a due time is chosen before it is written."""

PASSED_DUE_TIMES = PASSED_ON, WOKEN_AHEAD


@dataclass(eq=False, repr=False)
class WorkQueue:
    """One engine's view of the queue: which sagas it can run, and how many it has room for."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _drivers: Mapping[RunId, SagaDriver]
    _capacity: SagaCapacity
    _blocked: BlockedSagas
    _fitness: WorkerFitness
    _pacer: QueuePacer
    backlogs: LimitBacklogs
    _drive: Callable[[SagaRun, list[JournalEntry]], None]

    def __post_init__(self) -> None:
        self.starting: set[RunId] = set()
        """Claimed sagas that have no driver yet."""
        self.passing: set[RunId] = set()
        """The sagas that are being claimed past another function's backlog, even without room."""
        self.has_backlog = False
        """The last poll had no room to spare, so due sagas may be waiting."""
        self._has_seen_head_start = False
        self._timed: set[RunId] = set()
        self._cursor = QueueCursor()
        self._listed_all_at = -inf
        """When a rewind last skipped nothing. The others may; see `coordinator.log.polls`."""

    def count_room(self) -> int:
        """Return how many more sagas may run here, up to a batch. One that waits takes no room."""
        room = self._capacity.count_free() - len(self.starting)
        return min(room - max(self.count_limit_waiters() - MAX_UNCOUNTED_WAITERS, 0), MAX_BATCH)

    def count_limit_waiters(self) -> int:
        """Return how many calls wait for a limit in this process."""
        return sum(limit.waiting for limit in self._engine.stats.sagas.limits.values())

    @contextmanager
    def waiting(self, run: RunId) -> Iterator[None]:
        """Do not count a saga in this block, since the one that it waits for may be queued."""
        try:
            with self._capacity.lending(run):
                yield
        finally:
            if (driver := self._drivers.get(run)) is not None and driver.is_working():
                # Its step is running, and cannot be held back.
                self._capacity.take(run, is_direct=driver.is_started_directly)

    def on_wait_ended(self, run: RunId) -> None:
        """Load more of a limit's backlog if this saga was from one that is now running low."""
        if (due_ms := self.backlogs.remove(run)) is not None:
            self._cursor.include(due_ms)
            self._pacer.on_work()

    def on_enqueued(self, start: SagaStart) -> None:
        """Count a saga that this process has enqueued, and look at the queue."""
        stats = self._engine.stats.sagas
        stats.functions[stats.labels.function(start.definition)].enqueued += 1
        self._cursor.include(start.due_ms)
        self._pacer.on_enqueued(start.definition)
        if self._clock.substitute is not None:  # it may advance before the next poll
            self.is_ready(SagaRun(start))

    def on_committed(self, start: SagaStart) -> None:
        """Queue a saga that a transaction has enqueued. A delegated decision stores no due time."""

        async def set_due_time() -> None:
            stored = start
            with suppress(LogUnavailable):  # a scan passes it on
                found = await self._journal.find_saga(start.saga)
                if found is not None and found.start.run == start.run:
                    stored = replace(start, body=found.start.body)  # it may name the commit
                due_ms = self._advance_if_due(SagaRun(start), start.due_ms)
                if found is not None and not (found.entries or 0 < found.due_ms <= due_ms):
                    await self._journal.set_due_time(start.run, 0, due_ms)
            self.on_enqueued(stored)

        self._engine.run_until_closed(set_due_time())

    def can_run(self, saga_run: SagaRun) -> bool:
        """Return whether this process has the saga's code and key, and has not failed at it."""
        start = saga_run.start
        saga = self._registry.find_saga(start.definition)
        if saga is None or self._blocked.explain(start.run, saga_run.entries):
            return False
        try:
            service = codec.decode_start(start.body, run=start.run).service
        except ValueError:  # scans report it
            self._engine.duties.note_problem("queued sagas cannot be decoded")
            if self._clock.now_ms() - saga_run.due_ms < 1000 * HELP_SECONDS:
                self._blocked.ask_for_help()
            return False
        return not (service and self._registry.services.explain_foreign(service, saga))

    def find_due_ms(self, saga_run: SagaRun, entries: Sequence[JournalEntry]) -> int:
        """Return the start time of a saga that lost its due time early, as to an event, or 0."""
        at_ms = codec.decode_start(saga_run.start.body, run=saga_run.start.run).at_ms
        return at_ms if at_ms > self._clock.now_ms() and may_wait(entries) else 0

    def ranks_first(self, run: RunId) -> bool:
        """Return whether this process would be the first to claim a saga."""
        return rank(run, self._engine.member, self._fitness.list_peers()) == 0

    async def put(self, saga_run: SagaRun, due_ms: int) -> None:
        """Put a saga without an owner into the queue."""
        due_ms = self._advance_if_due(saga_run, due_ms)
        with suppress(LogUnavailable):  # the next scan retries
            await self._journal.set_due_time(saga_run.start.run, saga_run.entries, due_ms)
        self.on_due_time_set(due_ms)

    def _advance_if_due(self, saga_run: SagaRun, due_ms: int) -> int:
        return advance_due_time(saga_run, due_ms) if due_ms <= self._clock.now_ms() else due_ms

    def on_due_time_set(self, due_ms: int) -> None:
        """Look at the queue from a due time that this process has written."""
        self._cursor.include(due_ms)
        self._pacer.on_due_time_set()

    async def iter_pages(self, size: int) -> AsyncIterator[Sequence[SagaRun]]:
        """Yield the sagas that are due soon, from the cursor on. On a test's clock, yield all."""
        clock = bind_clock(self._engine.loop)
        began = clock()
        now_ms = self._clock.now_ms()
        first_ms = PASSED_ON
        epoch = None
        if self._clock.substitute is None:
            is_busy = self._pacer.is_busy or self._has_seen_head_start
            first_ms = self._cursor.get_first_ms(
                began, is_busy=is_busy, has_backlog=self.has_backlog
            )
            if began >= self._listed_all_at + MAX_REWIND_DELAY:
                first_ms = PASSED_ON
            elif self._cursor.is_recent(now_ms) and not self._has_seen_head_start:
                epoch = self._engine.duties.changes
        until_ms = now_ms + LOAD_AHEAD_MS if self._clock.substitute is None else DUE_AT_EVENT - 1
        names = self._registry.functions.keys()
        pages = (
            rest
            for span in self.backlogs.iter_ranges(first_ms, until_ms)
            async for page in iter_due_pages(self._journal, *span, names, size)
            if (rest := [*dropwhile(self._is_foreign, page)])
        )
        with polling(epoch):
            page = await anext(pages, None) or ()
        if first_ms == PASSED_ON and epoch is None:
            self._listed_all_at = began
        next_ms = min(page[0].due_ms if page else now_ms, now_ms - LATE_WRITE_MS)
        self._cursor.advance(first_ms, next_ms, clock() - began, clock())
        yield page
        async for page in pages:
            yield page

    def _is_foreign(self, saga_run: SagaRun) -> bool:
        """Return whether a saga is another service's, although a function here has its name."""
        saga = self._registry.find_saga(saga_run.start.definition)
        return bool(saga and self._registry.services.explain_foreign(get_service(saga_run), saga))

    def is_ready(self, saga_run: SagaRun) -> bool:
        """Return whether this process may claim a listed saga now."""
        run = saga_run.start.run
        if run in self._drivers or not self.can_run(saga_run):
            return False
        self._pacer.note_work()
        if self._fitness.is_left_to_peer(saga_run):
            return False
        body = codec.decode_start(saga_run.start.body, run=run)
        self._has_seen_head_start |= body.ahead_ms > 0
        is_passed_on = saga_run.due_ms in PASSED_DUE_TIMES  # or cancelled
        if body.at_ms <= self._clock.now_ms() or is_passed_on:
            return True
        if (
            self._clock.substitute is not None
            and self._registry.runs_sagas
            and run not in self._timed
        ):
            self._timed.add(run)  # a test's clock skips only to timers in memory
            self._clock.call_at(body.at_ms, partial(self._drive, saga_run, []))
        return False


def rank(run: RunId, member: MemberId, peers: Sequence[MemberId]) -> int:
    """Return how many of the peers precede the member for this run. All compute the same order."""

    def weigh(candidate: MemberId) -> bytes:
        return blake2b(f"{run}{candidate}".encode(), digest_size=8).digest()

    own = weigh(member)
    return sum(weigh(peer) < own for peer in peers)


def may_wait(entries: Sequence[JournalEntry]) -> bool:
    """Return whether a saga has neither begun nor been cancelled."""
    kinds = {type(event) for entry in entries for event in entry.events}
    return kinds.isdisjoint((OwnerChanged, CancelRequested, SagaCompensating))


class QueueCursor:
    """Chooses the due time at which a poll begins, to skip the part of the index without work.

    A read of that part visits the sagas of other services, and while PostgreSQL has an old snapshot
    open, every entry that was deleted since.

    A saga can still appear behind the cursor, so polls rewind it: less often, the more that costs.
    """

    def __init__(self) -> None:
        self._first_ms = PASSED_ON
        self._rewound_at = -inf
        self._whole_seconds = deque([0.0], maxlen=3)  # a single slow response proves nothing
        self._partial_seconds = 0.0

    def get_first_ms(self, now: float, *, is_busy: bool = False, has_backlog: bool = False) -> int:
        """Return the earliest due time that the next poll lists."""
        extra_seconds = min(self._whole_seconds) - self._partial_seconds
        if has_backlog:  # a head start puts a saga behind the cursor
            delay = choose_search_delay(extra_seconds)
        else:
            factor = REWIND_DELAY_FACTOR if is_busy else IDLE_REWIND_DELAY_FACTOR
            delay = min(extra_seconds * factor, MAX_REWIND_DELAY)
        return PASSED_ON if now >= self._rewound_at + delay else self._first_ms

    def advance(self, first_ms: int, next_ms: int, seconds: float, now: float) -> None:
        """Note that a read from `first_ms` took `seconds`, and found nothing before `next_ms`."""
        self._first_ms = max(next_ms, PASSED_ON)
        if first_ms == PASSED_ON:
            self._whole_seconds.append(seconds)
            self._rewound_at = now
            self._partial_seconds *= 0.9  # so that it is measured again
        else:
            self._partial_seconds = seconds

    def is_recent(self, now_ms: int) -> bool:
        """Return whether no saga is known to have been due for more than a few seconds."""
        return self._first_ms > now_ms - LATE_WRITE_MS - 1000 * MAX_REWIND_DELAY

    def include(self, due_ms: int) -> None:
        """Make the next poll list a saga that is known to have this due time."""
        self._first_ms = max(min(self._first_ms, due_ms), PASSED_ON)
