"""Claim the sagas that are due, up to a bound, so that they spread over a service's processes.

The queue is the log's index of due times. It holds enqueued sagas, those that were *unloaded* from
memory to wait and whose timer is due, and those that a scan found without an owner and passed on. A
worker claims a batch by removing the due times, which only one can do. If it dies before it writes
an entry, a scan finds the sagas.

The processes that have the same code rank themselves for each run by a hash. The first claims it
immediately, and the others only if it stays in the queue. While the queue is empty, only a few
elected processes poll it regularly. The others do so in occasional short periods, their *turns*;
see `coordinator.members.duties`. The elected ones call on the others through the roster, which
those read anyway. The first of them also listens for wake-ups, once another process has enqueued.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from hashlib import blake2b
from itertools import dropwhile, filterfalse, islice
from math import inf, log2
from typing import TYPE_CHECKING

from msgspec.structs import replace

from syncpoint.coordinator.errors import LogUnavailable, TransactionError
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.log.polls import polling
from syncpoint.coordinator.members.duties import CALL, HELP_SECONDS
from syncpoint.coordinator.members.jobs import ElectedJob, Pause, RoundResult
from syncpoint.coordinator.model import MemberId, RunId, SagaStart
from syncpoint.coordinator.runtime.log_setup import describe_error_type, emit, retry_level
from syncpoint.coordinator.runtime.scheduling import bind_clock
from syncpoint.coordinator.values import stored

from ...core.model import (
    CancelRequested,
    EventValidated,
    JournalEntry,
    OwnerChanged,
    SagaCompensating,
    WriterToken,
)
from ...journal import codec
from ...journal.starts import ARGUMENTS, get_arguments, get_started_ms
from ...journal.store import (
    DUE_AT_EVENT,
    PASSED_ON,
    WOKEN_AHEAD,
    advance_due_time,
    append_events,
    get_ahead_ms,
    get_service,
    iter_due_pages,
    read_entries,
)
from ...log_records import log_saga
from ...registry import SagaRegistry
from ...serialization.values import InputArguments
from ..concurrency.backlog import MAX_KEY_WAITERS, MAX_UNCOUNTED_WAITERS, LimitBacklogs
from ..steps.executor import logger
from .head_starts import HeadStartSearch, choose_search_delay
from .passing import PassingSearch
from .takeover_rules import refresh_run

if TYPE_CHECKING:
    from ..engine import SagaEngine

LOAD_AHEAD_MS = 2_000
"""How long before its due time a saga is loaded, so that its timer fires on time."""

MAX_BATCH = 200
MAX_BACKLOG_BATCH = 64
"""The batch while a limit has a backlog, since a saga of another key waits for a batch to start."""
MIN_POLL_INTERVAL = 0.01
FULL_POLL_INTERVAL = 0.05
"""Seconds between checks, without I/O, whether a full or draining worker may claim again."""
CALL_SWEEPS = 10
"""Sweep intervals after the last work for which all processes keep polling."""
FREQUENT_POLL_SWEEPS = 50
"""Sweep intervals after the last work for which the first elected process polls frequently."""
FREQUENT_POLLS_PER_SWEEP = 10
"""The first elected process polls twice as often while it has had work within `CALL_SWEEPS`."""
REWIND_DELAY_FACTOR = 100
IDLE_REWIND_DELAY_FACTOR = 2_000
"""The delay after a rewind, as a multiple of its extra time, while the service has no work."""
MAX_REWIND_DELAY = 5.0
LATE_WRITE_MS = 2_000
"""How far the cursor stays behind the clock, since a due time is chosen before it is written."""
NEWEST_INTERVAL_MS = 500
MAX_NEWEST_AGE_MS = 5_000
MAX_NEWEST = 32
"""The newest sagas that are claimed out of order per interval, while a limit has a backlog."""
UNFIT_SWEEPS = 3
"""Sweep intervals by which a process that lacks a participant claims after the last rank."""
OWN_ENQUEUE_SECONDS = 5.0
"""For this time after an enqueue, a claimed saga is assumed to come from this process."""
UNSHARED_SAGAS = 4
"""The sagas that the first elected process runs regardless of rank, while no other one polls."""

_PASSED_DUE_TIMES = PASSED_ON, WOKEN_AHEAD


class WorkQueue:
    """Claims due sagas for one engine, and decides whether it has room for more."""

    def __init__(self, host: SagaEngine, registry: SagaRegistry) -> None:
        self._host = host
        self._registry = registry
        self._engine = host.transactions
        self._job = ElectedJob(host.transactions.duties, "saga-queue", self._list_duties)
        self._starting: set[RunId] = set()
        """Claimed sagas that have no driver yet."""
        self.backlogs = LimitBacklogs()
        self.head_starts = HeadStartSearch(host, registry.functions.keys())
        self._passing_search = PassingSearch(host)
        self.passing: set[RunId] = set()
        """The sagas that are being claimed past another function's backlog, even without room."""
        self.has_backlog = False
        """The last poll had no room to spare, so due sagas may be waiting."""
        self._has_seen_head_start = False
        self._seen_at: dict[RunId, float] = {}
        """When each listed saga was first left to another process."""
        self._timed: set[RunId] = set()
        self._ignored: set[tuple[str, str]] = set()
        """The functions and names of the ignored arguments that have been reported."""
        self._call = ""
        """The duty that an elected process offers in order to make the others poll."""
        self._worked_at = -inf
        self._enqueued_at = -inf
        self._has_other_senders = False
        self._is_listening = False
        self._members_read_at = -inf
        self._is_full = False
        self._has_more = False
        self._poll_seconds = 0.0
        self._newest_listed_ms = 0
        self._has_passed = False
        """Sagas that were claimed out of order took all the room of the last poll."""
        self._cursor = QueueCursor()
        self._listed_all_at = -inf
        """When a rewind last skipped nothing. The others may; see `coordinator.log.polls`."""

    def count_room(self) -> int:
        """Return how many more sagas may run here, up to a batch. One that waits takes no room."""
        room = self._host.capacity.count_free() - len(self._starting)
        return min(room - max(self._count_limit_waiters() - MAX_UNCOUNTED_WAITERS, 0), MAX_BATCH)

    def _count_limit_waiters(self) -> int:
        return sum(limit.waiting for limit in self._engine.stats.sagas.limits.values())

    @contextmanager
    def waiting(self, run: RunId) -> Iterator[None]:
        """Do not count a saga in this block, since the one that it waits for may be queued."""
        try:
            with self._host.capacity.lending(run):
                yield
        finally:
            if (driver := self._host.drivers.get(run)) is not None and driver.is_working():
                # Its step is running, and cannot be held back.
                self._host.capacity.take(run, is_direct=driver.is_started_directly)

    def is_starting(self, run: RunId) -> bool:
        """Return whether this process has claimed the saga and is about to drive it."""
        return run in self._starting

    def on_room(self) -> None:
        """Claim more immediately if the bound has held sagas back."""
        if self._is_full:
            self._job.wake()

    def on_wait_ended(self, run: RunId) -> None:
        """Load more of a limit's backlog if this saga was from one that is now running low."""
        if (due_ms := self.backlogs.remove(run)) is not None:
            self._cursor.include(due_ms)
            self.on_work()

    def on_work(self) -> None:
        """Look at the queue without waiting for the next poll, even if others are elected."""
        self._worked_at = self._engine.loop.time()
        self._job.wake()

    def on_enqueued(self, start: SagaStart) -> None:
        """Count a saga that this process has enqueued, and look at the queue."""
        stats = self._engine.stats.sagas
        stats.functions[stats.labels.function(start.definition)].enqueued += 1
        self._cursor.include(start.due_ms)
        self.on_work()
        if self._registry.runs_sagas and start.definition in self._registry.functions:
            self._enqueued_at = self._worked_at
        else:
            self._engine.wakeups.announce(_name_channel(start.definition))
        if (
            self._host.clock.substitute is not None
        ):  # a test may advance its clock before the next poll
            self._is_ready(SagaRun(start))

    def on_committed(self, start: SagaStart) -> None:
        """Queue a saga that a transaction has enqueued. A delegated decision stores no due time."""

        async def set_due_time() -> None:
            stored = start
            with suppress(LogUnavailable):  # a scan passes it on
                found = await self._host.journal.find_saga(start.saga)
                if found is not None and found.start.run == start.run:
                    stored = replace(start, body=found.start.body)  # it may name the commit
                due_ms = self._advance_if_due(SagaRun(start), start.due_ms)
                if found is not None and not (found.entries or 0 < found.due_ms <= due_ms):
                    await self._host.journal.set_due_time(start.run, 0, due_ms)
            self.on_enqueued(stored)

        self._engine.run_until_closed(set_due_time())

    def can_run(self, saga_run: SagaRun) -> bool:
        """Return whether this process has the saga's code and key, and has not failed at it."""
        start = saga_run.start
        saga = self._registry.find_saga(start.definition)
        if saga is None or self._host.explain_blocked(start.run, saga_run.entries):
            return False
        try:
            service = codec.decode_start(start.body, run=start.run).service
        except ValueError:  # scans report it
            self._engine.duties.note_problem("queued sagas cannot be decoded")
            if self._host.clock.now_ms() - saga_run.due_ms < 1000 * HELP_SECONDS:
                self._host.ask_for_help()
            return False
        return not (service and self._registry.services.explain_foreign(service, saga))

    def find_due_ms(self, saga_run: SagaRun, entries: Sequence[JournalEntry]) -> int:
        """Return the start time of a saga that lost its due time early, as to an event, or 0."""
        at_ms = codec.decode_start(saga_run.start.body, run=saga_run.start.run).at_ms
        return at_ms if at_ms > self._host.clock.now_ms() and may_wait(entries) else 0

    def ranks_first(self, run: RunId) -> bool:
        """Return whether this process would be the first to claim a saga."""
        return rank(run, self._engine.member, self._list_peers()) == 0

    async def put(self, saga_run: SagaRun, due_ms: int) -> None:
        """Put a saga without an owner into the queue."""
        due_ms = self._advance_if_due(saga_run, due_ms)
        with suppress(LogUnavailable):  # the next scan retries
            await self._host.journal.set_due_time(saga_run.start.run, saga_run.entries, due_ms)
        self.on_due_time_set(due_ms)

    def _advance_if_due(self, saga_run: SagaRun, due_ms: int) -> int:
        return advance_due_time(saga_run, due_ms) if due_ms <= self._host.clock.now_ms() else due_ms

    def on_due_time_set(self, due_ms: int) -> None:
        """Look at the queue from a due time that this process has written."""
        self._cursor.include(due_ms)
        self._job.note(RoundResult.PROGRESS)
        self._job.wake()

    async def run(self) -> None:
        """Poll the queue until cancelled, less often the longer it has been empty."""
        try:
            await self._job.run(
                self._run_round,
                self._choose_pause,
                has_own_work=lambda: self._is_active or self._engine.duties.is_called(self._call),
                stand_by=self._stand_by,
                report=_report_failed_poll,
                is_urgent=True,
            )
        finally:
            self._set_listening(False)

    def _set_listening(self, is_listening: bool) -> None:
        self._is_listening = is_listening
        wakeups = self._engine.wakeups
        change = wakeups.subscribe if is_listening else wakeups.unsubscribe
        for name in self._registry.functions:
            change(_name_channel(name), self._on_wakeup)

    def _on_wakeup(self, _: str) -> None:
        self._job.wake()

    @property
    def _is_active(self) -> bool:
        idle_seconds = self._engine.loop.time() - self._worked_at
        return idle_seconds < CALL_SWEEPS * self._engine.settings.sweep_interval

    def _list_duties(self) -> list[str]:
        duty = self._host.name_duty("sagas")
        self._call = CALL + duty
        return [duty, self._call] if self._is_active and self._engine.duties.holds(duty) else [duty]

    async def _run_round(self) -> None:
        started_at = self._engine.loop.time()
        self._has_more = False
        try:
            self._has_more = await self._poll()
        finally:
            self._poll_seconds = self._engine.loop.time() - started_at

    async def _stand_by(self) -> None:
        self._has_more = False
        self._poll_seconds = 0.0

    def _choose_pause(self) -> Pause:
        if self._has_more:
            return Pause(0.0)
        is_first = self._engine.duties.leads(self._call.removeprefix(CALL))
        if self._is_listening != (is_first and self._has_other_senders):
            self._set_listening(not self._is_listening)
        idle_seconds = self._engine.loop.time() - self._worked_at
        interval = self._engine.settings.sweep_interval
        is_standby = self._job.is_holder and not (is_first or self._is_active)
        longest = interval if is_standby else interval / 2
        if self._is_active or (is_first and idle_seconds < FREQUENT_POLL_SWEEPS * interval):
            longest = interval / FREQUENT_POLLS_PER_SWEEP
        if self._is_active and is_first:
            longest /= 2
        delay = min(max(idle_seconds / 8, MIN_POLL_INTERVAL), longest)
        delay = FULL_POLL_INTERVAL if self._is_full else max(delay, self._poll_seconds)
        # The minimum lets a batch collect, and keeps a stream of wake-ups from spinning.
        return Pause(delay, MIN_POLL_INTERVAL)

    async def _poll(self) -> bool:
        """Claim and start a batch, and return whether it was as large as allowed."""
        drains = self._engine.cluster.is_drained
        if found := self._passing_search.take_found(has_backlog=self.has_backlog and not drains):
            await self._claim_passing(found)
        room = 0 if drains else self.count_room()
        self._is_full = room <= 0
        if self._is_full:
            if self._host.drivers:  # keeps the other processes polling
                self._worked_at = self._engine.loop.time()
            self.has_backlog = not drains
            if not drains and (passing_room := self._host.capacity.take_passing_room()):
                await self._claim(await self._choose_ahead(passing_room))
            return False
        is_limited = self._count_limit_waiters() >= MAX_KEY_WAITERS
        if is_limited:
            room = min(room, MAX_BACKLOG_BATCH)
        chosen = await self._choose(room)
        self.has_backlog = len(self._seen_at) >= room
        passing: list[SagaRun] = []
        if chosen and not self._has_passed:  # they must not take every slot that becomes free
            if self.has_backlog and chosen[-1].due_ms < WOKEN_AHEAD:
                passing = await self._choose_ahead(room)
            elif self.has_backlog and chosen[-1].due_ms == WOKEN_AHEAD:
                passing = await self._choose_older(get_ahead_ms(chosen[-1]), room)
            if is_limited and not passing:
                passing = await self._choose_newest(chosen[-1].due_ms, room)
        self._has_passed = len(passing) == room
        chosen = passing + chosen
        chosen = chosen[: max(self.count_room(), 0)]  # a scan may have taken room meanwhile
        return await self._claim(chosen) >= room

    async def _claim_passing(self, found: Sequence[SagaRun]) -> None:
        if self._host.fitness.has_fitter_peer():
            return
        self.passing.update(saga_run.start.run for saga_run in found)
        try:
            await self._claim([*filter(self._is_ready, found)])
        finally:
            self.passing.clear()

    async def _claim(self, chosen: Sequence[SagaRun]) -> int:
        """Start the sagas that no other process claims first, and return their number."""
        if not chosen or not (chosen := await self._host.fitness.drop_released(chosen)):
            return 0
        # Before the claim removes their due times, after which they look abandoned to a scan.
        self._starting.update(saga_run.start.run for saga_run in chosen)
        try:
            claimed = await self._host.journal.claim_runs(chosen)
            errors = await asyncio.gather(*map(self._start, claimed), return_exceptions=True)
        finally:
            self._starting.clear()
        for error in filter(None, errors):
            raise error
        return len(claimed)

    async def _choose(self, room: int) -> list[SagaRun]:
        """Return the first due sagas for which it is this process's turn."""
        host = self._host
        engine = self._engine
        chosen: list[SagaRun] = []
        interval = engine.settings.sweep_interval
        peers = self._list_peers()
        seen_at: dict[RunId, float] = {}
        size = min(max(room * (len(peers) + 1), 16), PAGE_SIZE)
        async for page in self._iter_pages(size):
            ready = [*filter(self._is_ready, page)]
            now = engine.loop.time()
            if ready and now - self._members_read_at > interval:
                await engine.cluster.read_members(promptly=True)
                self._members_read_at = now
                peers = self._list_peers()
            is_alone = engine.duties.leads(self._call.removeprefix(CALL))
            is_alone = is_alone and not engine.duties.is_called(self._call)
            is_last = host.fitness.has_fitter_peer()
            unshared = UNSHARED_SAGAS - len(host.drivers) if is_alone and not is_last else 0
            for saga_run in ready:
                run = saga_run.start.run
                seen_at[run] = self._seen_at.get(run, now)
                turn = interval * log2(1 + rank(run, engine.member, peers))
                if turn and engine.duties.calls is not None:
                    turn += interval  # the call has yet to reach the others after an idle period
                if turn and self.has_backlog and get_ahead_ms(saga_run):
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
        return [*filter(self._is_ready, await self.head_starts.list_first(room))]

    async def _choose_older(self, ahead_ms: int, room: int) -> list[SagaRun]:
        """Return the sagas that have waited beyond a head start, which woken ones would starve."""
        last_ms = self._host.clock.now_ms() - ahead_ms
        names = self._registry.functions.keys()
        async for page in iter_due_pages(self._host.journal, WOKEN_AHEAD + 1, last_ms, names):
            if older := [*islice(filter(self._is_ready, page), room)]:
                return older
        return []

    async def _choose_newest(self, after_ms: int, room: int) -> list[SagaRun]:
        """Return the sagas that became due last, so that they pass a burst for one limit key.

        A saga that has the burst's key goes into its backlog, which restores the order.
        """
        now_ms = self._host.clock.now_ms()
        if now_ms - max(after_ms, self._newest_listed_ms) < NEWEST_INTERVAL_MS:
            return []
        unlisted_ms = self._newest_listed_ms - NEWEST_INTERVAL_MS  # a write may have been late
        first_ms = max(unlisted_ms, now_ms - MAX_NEWEST_AGE_MS, after_ms + 1)
        self._newest_listed_ms = now_ms
        newest = deque[SagaRun](maxlen=min(room, MAX_NEWEST))
        names = self._registry.functions.keys()
        async for page in iter_due_pages(self._host.journal, first_ms, now_ms, names):
            newest.extend(page)
        return [*filter(self._is_ready, newest)]

    async def _iter_pages(self, size: int) -> AsyncIterator[Sequence[SagaRun]]:
        """Yield the sagas that are due soon, from the cursor on. On a test's clock, yield all."""
        host = self._host
        clock = bind_clock(self._engine.loop)
        began = clock()
        now_ms = host.clock.now_ms()
        first_ms = PASSED_ON
        epoch = None
        if host.clock.substitute is None:
            is_called = self._call in (self._engine.duties.calls or ())
            is_busy = self._is_active or is_called or self._has_seen_head_start
            first_ms = self._cursor.get_first_ms(
                began, is_busy=is_busy, has_backlog=self.has_backlog
            )
            if began >= self._listed_all_at + MAX_REWIND_DELAY:
                first_ms = PASSED_ON
            elif self._cursor.is_recent(now_ms) and not self._has_seen_head_start:
                epoch = self._engine.duties.changes
        until_ms = now_ms + LOAD_AHEAD_MS if host.clock.substitute is None else DUE_AT_EVENT - 1
        names = self._registry.functions.keys()
        pages = (
            rest
            for span in self.backlogs.iter_ranges(first_ms, until_ms)
            async for page in iter_due_pages(host.journal, *span, names, size)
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

    def _is_ready(self, saga_run: SagaRun) -> bool:
        host = self._host
        run = saga_run.start.run
        if run in host.drivers or not self.can_run(saga_run):
            return False
        self._worked_at = self._engine.loop.time()
        if host.fitness.is_left_to_peer(saga_run):
            return False
        body = codec.decode_start(saga_run.start.body, run=run)
        self._has_seen_head_start |= body.ahead_ms > 0
        is_passed_on = saga_run.due_ms in _PASSED_DUE_TIMES  # or cancelled
        if body.at_ms <= host.clock.now_ms() or is_passed_on:
            return True
        if (
            host.clock.substitute is not None
            and self._registry.runs_sagas
            and run not in self._timed
        ):
            self._timed.add(run)  # a test's clock skips only to timers in memory
            host.clock.call_at(body.at_ms, partial(host.drive, saga_run, []))
        return False

    def _list_peers(self) -> list[MemberId]:
        return [*filterfalse(self._host.fitness.is_fitter_than, self.list_workers())]

    def list_workers(self) -> list[MemberId]:
        """Return the other processes that have the same code and accept sagas."""
        duty = self._call.removeprefix(CALL)
        return [
            member
            for member, beat in self._engine.cluster.known_members.items()
            if duty in beat.offers and member != self._engine.member and not beat.drain_order.drains
        ]

    async def _start(self, claimed: SagaRun) -> None:
        host = self._host
        start = claimed.start
        body = codec.decode_start(start.body, run=start.run)
        entries = await read_entries(host.journal, start.run) if claimed.entries else []
        if (saga_run := refresh_run(claimed, entries)) is None:
            return  # it may have a new owner; if not, a scan finds it
        if body.enqueued and may_wait(entries):
            self._has_other_senders |= self._worked_at > self._enqueued_at + OWN_ENQUEUE_SECONDS
            stats = self._engine.stats.sagas
            waited_ms = max(host.clock.now_ms() - get_started_ms(start.run, body), 0)
            stats.functions[stats.labels.function(start.definition)].queued.add(waited_ms / 1000)
        # After a first claim that came to nothing, a takeover note guards against a crash loop.
        if entries or saga_run.due_ms in _PASSED_DUE_TIMES:
            await host.takeovers.continue_claimed(saga_run, entries)
        elif body.is_input and (valid := self.validate(saga_run, entries)):
            await self.record_validation(saga_run, entries, valid)
        else:
            host.drive(saga_run, entries)
        if start.run in host.drivers:
            self.backlogs.add(start.run, saga_run.due_ms)
        self._starting.discard(start.run)

    # Arguments of sagas that were enqueued by name.

    def validate(self, saga_run: SagaRun, entries: Sequence[JournalEntry]) -> bytes:
        """Return the validated arguments if they differ from the input and are not recorded."""
        start = saga_run.start
        given = get_arguments(codec.decode_start(start.body, run=start.run), entries)
        if isinstance(given, InputArguments):
            with suppress(TransactionError):  # the driver parks the saga with the reason
                valid = self._registry.get_saga(start.definition).arguments_codec.encode_input(
                    given
                )
                self._report_ignored(start, stored.parse(given))
                # A secret always differs, so the journal tells operators' tools to mask it.
                if stored.to_plain(valid) != stored.parse(given):
                    return valid
        return b""

    def _report_ignored(self, start: SagaStart, arguments: Iterable[str]) -> None:
        """Warn once about each optional argument that the function lacks: it may be misspelled."""
        parameters = self._registry.get_saga(start.definition).signature.parameters
        for name in arguments:
            if name not in parameters and (start.definition, name) not in self._ignored:
                self._ignored.add((start.definition, name))
                message = (
                    "{function} has no parameter {argument!r}, so its caller's optional argument "
                    "is ignored"
                )
                fields = {"function": start.definition, "argument": name}
                log_saga(logging.WARNING, "argument", start.saga, start.run, message, **fields)

    async def record_validation(
        self, saga_run: SagaRun, entries: list[JournalEntry], valid: bytes
    ) -> None:
        """Record the arguments and drive the saga. A replay must not run default factories."""
        host = self._host
        run = saga_run.start.run
        events = (EventValidated(ARGUMENTS, valid),)
        with suppress(LogUnavailable):  # a scan finds it
            if await append_events(host.journal, run, len(entries), events, host.clock.now_ms):
                return host.drive(saga_run, [*entries, JournalEntry(WriterToken(""), 0, events)])
        return host.watched.schedule_retake(run)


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


def _name_channel(function: str) -> str:
    return f"queue/{function}"


def _report_failed_poll(error: Exception, failures: int) -> None:
    if not isinstance(error, LogUnavailable):  # scans report an outage
        kind = describe_error_type(error)
        message = "cannot claim sagas now: {error}"
        emit(logger, retry_level(failures), "not-looked", message, error=kind)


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
