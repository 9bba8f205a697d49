"""Claim the sagas that are due, up to a bound, so that they spread over a service's processes.

A worker claims a batch from the `queue` by removing the due times, which only one can do. If it
dies before it writes an entry, a scan finds the sagas.

The processes that have the same code rank themselves for each run by a hash. The first claims it
immediately, and the others only if it stays in the queue.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from math import inf, log2

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId

from ...core.model import JournalEntry
from ...journal import codec
from ...journal.starts import get_started_ms
from ...journal.store import WOKEN_AHEAD, get_ahead_ms, iter_due_pages, read_entries
from ...registry import SagaRegistry
from ..clock import WorkerClock
from ..concurrency.backlog import MAX_KEY_WAITERS
from ..concurrency.capacity import SagaCapacity
from ..driver import SagaDriver
from .fitness import WorkerFitness
from .head_starts import HeadStartSearch
from .inputs import InputValidator
from .pacing import QueuePacer
from .passing import PassingSearch
from .queue import PASSED_DUE_TIMES, WorkQueue, may_wait, rank
from .takeover_rules import refresh_run
from .takeovers import SagaTakeovers

MAX_BACKLOG_BATCH = 64
"""The batch while a limit has a backlog, since a saga of another key waits for a batch to start."""
NEWEST_INTERVAL_MS = 500
MAX_NEWEST_AGE_MS = 5_000
MAX_NEWEST = 32
"""The newest sagas that are claimed out of order per interval, while a limit has a backlog."""
UNFIT_SWEEPS = 3
"""Sweep intervals by which a process that lacks a participant claims after the last rank."""
UNSHARED_SAGAS = 4
"""The sagas that the first elected process runs regardless of rank, while no other one polls."""


@dataclass(eq=False, repr=False)
class QueueClaimer:
    """Chooses, claims and starts due sagas for one engine."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _drivers: Mapping[RunId, SagaDriver]
    _capacity: SagaCapacity
    _fitness: WorkerFitness
    _pacer: QueuePacer
    _queue: WorkQueue
    _takeovers: SagaTakeovers
    _inputs: InputValidator
    head_starts: HeadStartSearch
    _passing_search: PassingSearch
    _drive: Callable[[SagaRun, list[JournalEntry]], None]

    def __post_init__(self) -> None:
        self._seen_at: dict[RunId, float] = {}
        """When each listed saga was first left to another process."""
        self._members_read_at = -inf
        self._newest_listed_ms = 0
        self._has_passed = False
        """Sagas that were claimed out of order took all the room of the last poll."""

    async def run(self) -> None:
        """Poll the queue until cancelled."""
        await self._pacer.run(self._poll)

    async def _poll(self) -> bool:
        """Claim and start a batch, and return whether it was as large as allowed."""
        drains = self._engine.cluster.is_drained
        if found := self._passing_search.take_found(
            has_backlog=self._queue.has_backlog and not drains
        ):
            await self._claim_passing(found)
        room = 0 if drains else self._queue.count_room()
        self._pacer.is_full = room <= 0
        if self._pacer.is_full:
            if self._drivers:  # keeps the other processes polling
                self._pacer.note_work()
            self._queue.has_backlog = not drains
            if not drains and (passing_room := self._capacity.take_passing_room()):
                await self._claim(await self._choose_ahead(passing_room))
            return False
        is_limited = self._queue.count_limit_waiters() >= MAX_KEY_WAITERS
        if is_limited:
            room = min(room, MAX_BACKLOG_BATCH)
        chosen = await self._choose(room)
        self._queue.has_backlog = len(self._seen_at) >= room
        passing: list[SagaRun] = []
        if chosen and not self._has_passed:  # they must not take every slot that becomes free
            if self._queue.has_backlog and chosen[-1].due_ms < WOKEN_AHEAD:
                passing = await self._choose_ahead(room)
            elif self._queue.has_backlog and chosen[-1].due_ms == WOKEN_AHEAD:
                passing = await self._choose_older(get_ahead_ms(chosen[-1]), room)
            if is_limited and not passing:
                passing = await self._choose_newest(chosen[-1].due_ms, room)
        self._has_passed = len(passing) == room
        chosen = passing + chosen
        chosen = chosen[: max(self._queue.count_room(), 0)]  # a scan may have taken room meanwhile
        return await self._claim(chosen) >= room

    async def _claim_passing(self, found: Sequence[SagaRun]) -> None:
        if self._fitness.has_fitter_peer():
            return
        self._queue.passing.update(saga_run.start.run for saga_run in found)
        try:
            await self._claim([*filter(self._queue.is_ready, found)])
        finally:
            self._queue.passing.clear()

    async def _claim(self, chosen: Sequence[SagaRun]) -> int:
        """Start the sagas that no other process claims first, and return their number."""
        if not chosen or not (chosen := await self._fitness.drop_released(chosen)):
            return 0
        # Before the claim removes their due times, after which they look abandoned to a scan.
        self._queue.starting.update(saga_run.start.run for saga_run in chosen)
        try:
            claimed = await self._journal.claim_runs(chosen)
            errors = await asyncio.gather(*map(self._start, claimed), return_exceptions=True)
        finally:
            self._queue.starting.clear()
        for error in filter(None, errors):
            raise error
        return len(claimed)

    async def _choose(self, room: int) -> list[SagaRun]:
        """Return the first due sagas for which it is this process's turn."""
        engine = self._engine
        chosen: list[SagaRun] = []
        interval = engine.settings.sweep_interval
        peers = self._fitness.list_peers()
        seen_at: dict[RunId, float] = {}
        size = min(max(room * (len(peers) + 1), 16), PAGE_SIZE)
        async for page in self._queue.iter_pages(size):
            ready = [*filter(self._queue.is_ready, page)]
            now = engine.loop.time()
            if ready and now - self._members_read_at > interval:
                await engine.cluster.read_members(promptly=True)
                self._members_read_at = now
                peers = self._fitness.list_peers()
            is_alone = self._pacer.polls_alone
            is_last = self._fitness.has_fitter_peer()
            unshared = UNSHARED_SAGAS - len(self._drivers) if is_alone and not is_last else 0
            for saga_run in ready:
                run = saga_run.start.run
                seen_at[run] = self._seen_at.get(run, now)
                turn = interval * log2(1 + rank(run, engine.member, peers))
                if turn and engine.duties.calls is not None:
                    turn += interval  # the call has yet to reach the others after an idle period
                if turn and self._queue.has_backlog and get_ahead_ms(saga_run):
                    turn = 0  # the processes that rank before this one may be full
                if is_last:
                    turn = interval * (UNFIT_SWEEPS + log2(1 + len(peers)))
                if now - seen_at[run] >= turn or len(chosen) < unshared:
                    chosen.append(saga_run)
            if chosen or len(seen_at) >= size:
                break
        self._seen_at = seen_at
        return chosen[:room]

    async def _choose_ahead(self, room: int) -> list[SagaRun]:
        return [*filter(self._queue.is_ready, await self.head_starts.list_first(room))]

    async def _choose_older(self, ahead_ms: int, room: int) -> list[SagaRun]:
        """Return the sagas that have waited beyond a head start, which woken ones would starve."""
        last_ms = self._clock.now_ms() - ahead_ms
        names = self._registry.functions.keys()
        async for page in iter_due_pages(self._journal, WOKEN_AHEAD + 1, last_ms, names):
            if older := [*islice(filter(self._queue.is_ready, page), room)]:
                return older
        return []

    async def _choose_newest(self, after_ms: int, room: int) -> list[SagaRun]:
        """Return the sagas that became due last, so that they pass a burst for one limit key.

        A saga that has the burst's key goes into its backlog, which restores the order.
        """
        now_ms = self._clock.now_ms()
        if now_ms - max(after_ms, self._newest_listed_ms) < NEWEST_INTERVAL_MS:
            return []
        unlisted_ms = self._newest_listed_ms - NEWEST_INTERVAL_MS  # a write may have been late
        first_ms = max(unlisted_ms, now_ms - MAX_NEWEST_AGE_MS, after_ms + 1)
        self._newest_listed_ms = now_ms
        newest = deque[SagaRun](maxlen=min(room, MAX_NEWEST))
        names = self._registry.functions.keys()
        async for page in iter_due_pages(self._journal, first_ms, now_ms, names):
            newest.extend(page)
        return [*filter(self._queue.is_ready, newest)]

    async def _start(self, claimed: SagaRun) -> None:
        start = claimed.start
        body = codec.decode_start(start.body, run=start.run)
        entries = await read_entries(self._journal, start.run) if claimed.entries else []
        if (saga_run := refresh_run(claimed, entries)) is None:
            return  # it may have a new owner; if not, a scan finds it
        if body.enqueued and may_wait(entries):
            self._pacer.note_first_claim()
            stats = self._engine.stats.sagas
            waited_ms = max(self._clock.now_ms() - get_started_ms(start.run, body), 0)
            stats.functions[stats.labels.function(start.definition)].queued.add(waited_ms / 1000)
        # After a first claim that came to nothing, a takeover note guards against a crash loop.
        if entries or saga_run.due_ms in PASSED_DUE_TIMES:
            await self._takeovers.continue_claimed(saga_run, entries)
        elif valid := self._inputs.validate(start, body, entries):
            await self._inputs.record_validation(saga_run, entries, valid)
        else:
            self._drive(saga_run, entries)
        if start.run in self._drivers:
            self._queue.backlogs.add(start.run, saga_run.due_ms)
        self._queue.starting.discard(start.run)
