"""Take over the sagas that a scan, the queue or a caller has found without a working owner.

`takeover_rules` decides how a saga continues, and this module performs the writes. `ownership`
explains the notes, suspects and trials that isolate a saga which crashes its process. Such a saga
is *parked* here, so that it waits for an operator instead of running again.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple
from weakref import WeakKeyDictionary

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.members.duties import TURN_SPACING
from syncpoint.coordinator.members.jobs import Pause, RoundResult
from syncpoint.coordinator.model import RunId
from syncpoint.coordinator.runtime.scheduling import bind_clock

from ...core.model import JournalEntry, SagaParked, TakeoverNoted, TakeoverStage, WriterToken
from ...core.state import SagaJournalState
from ...journal.retention import read_start_record
from ...journal.store import (
    DUE_AT_DEPLOY,
    PARKED_DUE_TIMES,
    PASSED_ON,
    append_events,
    iter_due_pages,
    read_entries,
)
from ...journal.workers import suggest_declarations
from ...log_records import log_saga
from ...registry import SagaRegistry
from ..clock import WorkerClock
from ..driver import PARKED_REASON, SagaDriver
from ..election import WorkerElection
from ..ownership import Crashes, explain_newer_step, find_crashes, find_owner
from ..park_logging import log_parked
from ..polling import EVENT_POLL_INTERVAL, run_in_batches
from ..tasks import WorkerTasks
from .blocks import BlockedSagas
from .fitness import WorkerFitness
from .queue import WorkQueue
from .takeover_rules import Takeover, are_from_senders, decide_takeover
from .watch_list import Block, WatchList

CLOSE_NOTE_TIMEOUT = 3.0
"""Seconds for noting a clean shutdown in the journals of sagas that were taken over."""

MAX_UNSHARED_LOAD = 0.1
"""The fraction of `saga_concurrency` up to which a scan keeps a dead process's sagas.

Sharing them costs up to two sweep intervals, because the other processes may not be polling.
"""

NOTE_ATTEMPTS = 5
"""Writes of a takeover note whose position a sent event takes. The next scan then tries again."""

WAKE_PARKED_INTERVAL = 15.0
WAKE_PARKED_AHEAD_MS = 30_000
"""How long before its timer a parked saga is loaded. It is then too late to unload it again."""

_suspects: WeakKeyDictionary[object, dict[RunId, _Suspect]] = WeakKeyDictionary()
"""The suspects of each coordinator. Its engines share their trials, since they crash together."""


@dataclass(eq=False, repr=False)
class ParkedTimers:
    """Enqueues the sagas with a parked step whose timer is nearly due."""

    _functions: Collection[str]
    _journal: Journal
    _clock: WorkerClock
    _election: WorkerElection
    _queue: WorkQueue

    def __post_init__(self) -> None:
        self._job = self._election.create_job("saga-parked-timers")
        self._has_succeeded = False

    async def run(self) -> None:
        """Look for such sagas until cancelled."""
        await self._job.run(self._enqueue_due, self._choose_pause)

    def _choose_pause(self) -> Pause:
        # Other members must notice a turn while its connections are still open.
        can_rest = self._job.is_holder and self._has_succeeded
        return Pause(WAKE_PARKED_INTERVAL if can_rest else TURN_SPACING)

    async def _enqueue_due(self) -> None:
        self._has_succeeded = False
        now_ms = self._clock.now_ms()
        due_range = PARKED_DUE_TIMES.start, PARKED_DUE_TIMES.start + now_ms + WAKE_PARKED_AHEAD_MS
        async for page in iter_due_pages(self._journal, *due_range, self._functions):
            await run_in_batches(partial(self._queue.put, due_ms=now_ms), page)
        self._has_succeeded = True


@dataclass(eq=False, repr=False)
class SagaTakeovers:
    """Takes over sagas for one engine."""

    _engine: TransactionEngine
    _registry: SagaRegistry
    _journal: Journal
    _clock: WorkerClock
    _tasks: WorkerTasks
    _election: WorkerElection
    _drivers: Mapping[RunId, SagaDriver]
    _watched: WatchList
    _blocked: BlockedSagas
    _fitness: WorkerFitness
    _queue: WorkQueue
    _drive: Callable[[SagaRun, list[JournalEntry]], None]

    def __post_init__(self) -> None:
        self.missing_steps: set[str] = set()
        """The recorded steps for whose lack this process has left a saga."""
        self._suspects = _suspects.setdefault(self._engine, {})

    def take_over(
        self,
        saga_run: SagaRun,
        entries: list[JournalEntry],
        state: SagaJournalState,
        *,
        may_share: bool = False,
    ) -> None:
        """Drive a saga, or put it into the queue if it is early or another process comes first.

        Scans pass `may_share`, to spread a dead process's sagas over the remaining ones.
        """
        run = saga_run.start.run
        if self._is_blocked(saga_run, entries, state):
            return
        if may_share and not self._election.is_elected():
            self._election.scan_job.note(RoundResult.PROGRESS)
        if due_ms := self._queue.find_due_ms(saga_run, entries):
            self._tasks.spawn(self._queue.put(saga_run, due_ms))
            return
        decision = decide_takeover(
            entries,
            state,
            member=self._engine.member,
            alive=self._watched.alive,
            now_ms=self._clock.now_ms(),
            prefers_queue=self._prefers_queue(saga_run, entries, may_share=may_share),
        )
        match decision:
            case Takeover.PASS_ON:
                self._tasks.spawn(self._queue.put(saga_run, PASSED_ON))
            case Takeover.DRIVE:
                self._drive(saga_run, entries)
            case Takeover.NOTE_AND_DRIVE:
                # Before the task runs, so that the rest of this batch counts the room it takes.
                self._watched.begin_owner_change(run)
                self._tasks.spawn(self._note_and_drive(saga_run, entries, "started"))
            case Takeover.TRIAL:
                self._add_suspect(saga_run, entries)
            case Takeover.PARK:
                reason = find_crashes(entries, self._watched.alive).explain_parking(state)
                self._tasks.spawn(self._park(saga_run, state, reason))

    def is_pending(self, run: RunId) -> bool:
        """Return whether this process is taking or unloading the saga, or holds it for a trial."""
        return self._watched.is_changing_owner(run) or run in self._suspects

    def _prefers_queue(
        self, saga_run: SagaRun, entries: list[JournalEntry], *, may_share: bool
    ) -> bool:
        run = saga_run.start.run
        record = self._watched.get(run)
        if record is not None and record.should_retake:
            return False
        if self._fitness.has_fitter_peer() or self._fitness.is_left_to_peer(saga_run):
            return True
        if may_share and self._should_share(run, entries):
            return True
        return self._queue.count_room() <= self._watched.changing_owner

    def _should_share(self, run: RunId, entries: list[JournalEntry]) -> bool:
        """Return whether a scan leaves a saga to the queue, which counts the room per batch."""
        bound = self._engine.settings.saga_concurrency
        if len(self._drivers) >= bound:
            return True
        if not self._election.is_elected():
            return False  # the elected processes have left it, so a peer may be unable to run it
        record = self._watched.get(run)
        if record and record.inactivity and record.inactivity.was_takeover_interrupted:
            return False  # the next event would remove it from the queue again
        was_released = bool(entries) and not find_owner(entries).owner
        load = (len(self._drivers) + self._watched.changing_owner + 1) / bound
        # Sagas that stay together would all become suspects if one of them crashes its process.
        has_crashed = find_crashes(entries, self._watched.alive).total > 0
        should_spread = was_released or has_crashed or load > MAX_UNSHARED_LOAD
        return should_spread and not self._queue.ranks_first(run)

    def _is_blocked(
        self, saga_run: SagaRun, entries: list[JournalEntry], state: SagaJournalState
    ) -> bool:
        """Note and return whether a saga needs a step or a value that this process lacks."""
        steps = {step.started.name for step in state.steps_to_undo()}
        missing = steps - self._registry.steps.keys()
        last = entries[-1].events[-1:] if entries else ()
        block = self._watched.get_block(saga_run.start.run)
        was_parked_here = block is not None and block.reason == PARKED_REASON
        if was_parked_here and state.parked and any(isinstance(e, SagaParked) for e in last):
            # Two workers would otherwise take turns calling the step that parks it.
            self._watched.watch(saga_run.start.run).block = Block(len(entries), PARKED_REASON)
        elif missing:
            self.missing_steps |= missing
            reason = f"this process has no step {', '.join(sorted(missing))}"
            reason += suggest_declarations(missing)
            self._blocked.mark(saga_run.start.saga, saga_run.start.run, len(entries), reason)
        elif reason := explain_newer_step(state, self._registry.find_step):
            self._blocked.mark(saga_run.start.saga, saga_run.start.run, len(entries), reason)
        else:
            return False
        return True

    async def on_appended(self, saga: str, run: RunId, *, may_be_unloaded: bool = True) -> None:
        """Act on an entry that a caller in this process has written, without waiting for a scan."""
        if (driver := self._drivers.get(run)) is not None:
            await driver.poll_journal()
        elif may_be_unloaded and self._tasks.running:
            self._tasks.spawn(self.load(saga))

    async def load(self, saga: str) -> None:
        """Continue a saga here if it has no owner and this process can."""
        if not self._registry.runs_sagas:
            return
        with suppress(LogUnavailable):  # the next scan finds it
            if (saga_run := await self._journal.find_saga(saga)) is not None:
                await self._load(saga_run)

    async def _load(self, saga_run: SagaRun) -> None:
        run = saga_run.start.run
        saga = self._registry.find_saga(saga_run.start.definition)
        if saga is None or saga_run.ended_ms or self._blocked.explain(run, saga_run.entries):
            return
        with suppress(ValueError):  # scans report an unreadable journal
            service = read_start_record(saga_run.start).service
            if service and self._registry.services.explain_foreign(service, saga):
                return
            entries = await read_entries(self._journal, run)
            # Checked after the read, during which a scan or the queue may have taken the saga.
            is_taken = run in self._drivers or self.is_pending(run)
            is_stopping = self._tasks.is_closing or self._engine.cluster.is_drained
            is_free = len(entries) == saga_run.entries and not find_owner(entries).owner
            state = SagaJournalState.from_entries(entries)
            # Only a scan knows which of the members with an open note have died.
            needs_scan = find_crashes(entries, ()).total and not state.parked
            if is_free and not (is_taken or is_stopping or needs_scan):
                self.take_over(saga_run, entries, state)

    async def retry_parked(self, tried: set[str]) -> None:
        """Replay the parked sagas that scans do not list, since this process may have the fix."""
        names = self._registry.functions.keys() - tried  # a module may be imported at any time
        if names and not self._engine.cluster.is_drained:
            async for page in iter_due_pages(self._journal, DUE_AT_DEPLOY, DUE_AT_DEPLOY, names):
                await run_in_batches(self._load, page)
            tried.update(names)

    async def continue_claimed(self, saga_run: SagaRun, entries: list[JournalEntry]) -> None:
        """Continue a saga from the queue. One that may crash processes is left to a scan."""
        run = saga_run.start.run
        state = SagaJournalState.from_entries(entries)
        crashes = find_crashes(entries, ())
        if crashes.is_suspect or self._watched.is_changing_owner(run):
            return
        if self._is_blocked(saga_run, entries, state):
            return
        if crashes.needs_note(state, self._engine.member, self._clock.now_ms()):
            await self._note_and_drive(saga_run, entries, "started")
        else:
            self._drive(saga_run, entries)

    def drop_suspects(self) -> None:
        """Forget the sagas that wait for a trial, because the coordinator stops."""
        self._suspects.clear()

    def _add_suspect(self, saga: SagaRun, entries: list[JournalEntry]) -> None:
        run = saga.start.run
        crashes = find_crashes(entries, self._watched.alive)
        if not self._suspects:  # otherwise the task is running, and ends with the last suspect
            self._tasks.spawn(self._try_suspects())
        self._suspects[run] = _Suspect(crashes, self, saga, entries)
        text = "{crashes} processes died after taking it over, so it is resumed after a delay"
        log_saga(logging.WARNING, "suspect", saga.start.saga, run, text, crashes=crashes.total)

    async def _try_suspects(self) -> None:
        """Back off, then resume half of the suspects at a time, the most suspected ones first."""
        suspects = self._suspects
        await asyncio.sleep(max((s.crashes.backoff for s in suspects.values()), default=0))
        most = max((s.crashes.failed_trials for s in suspects.values()), default=0)
        while suspects:
            runs = sorted(suspects, key=lambda run: -suspects[run].crashes.failed_trials)
            runs = [run for run in runs if suspects[run].crashes.failed_trials >= most] or runs
            group = {run: suspects[run] for run in runs[: len(runs) // 2 or 1]}
            await self._run_trial(group)
            # Only now, so that scans leave these sagas alone during the trial.
            for run in group:
                suspects.pop(run, None)

    async def _run_trial(self, group: dict[RunId, _Suspect]) -> None:
        """Resume suspects together, and wait until their trial is over or none of them is busy."""
        stage: TakeoverStage = "in group" if len(group) > 1 else "on trial"

        async def resume(run: RunId) -> None:
            _, takeovers, saga, entries = group[run]
            if not self._engine.cluster.is_drained:
                await takeovers._note_and_drive(saga, entries, stage)

        def is_running() -> bool:
            drivers = (suspect.takeovers._drivers.get(run) for run, suspect in group.items())
            return any(driver is not None and driver.is_busy(()) for driver in drivers)

        def seconds() -> float:
            return least.trial(others_wait=len(self._suspects) > len(group))

        least = min((s.crashes for s in group.values()), key=lambda c: c.survived_trials)
        clock = bind_clock(asyncio.get_running_loop())
        await run_in_batches(resume, list(group))
        began = clock()
        while is_running() and clock() - began < seconds():
            await asyncio.sleep(EVENT_POLL_INTERVAL)
        await run_in_batches(partial(self._update_note, "survived"), list(group))

    async def _park(self, saga: SagaRun, state: SagaJournalState, reason: str) -> None:
        # Without the note, the park would count as progress and clear the crashes.
        events = TakeoverNoted(self._engine.member, "closed"), SagaParked(reason)
        if state.parked or await self._append(saga.start.run, saga.entries, *events):
            if not state.parked:
                log_parked(self._engine, self._journal, saga.start)
            length = saga.entries + (not state.parked)
            self._blocked.mark(saga.start.saga, saga.start.run, length, f"it is parked, {reason}")

    async def _note_and_drive(
        self, saga: SagaRun, entries: list[JournalEntry], stage: TakeoverStage
    ) -> None:
        """Note the takeover first, since a replay runs the saga function before it writes."""
        run = saga.start.run
        note = TakeoverNoted(self._engine.member, stage)
        with suppress(Exception):  # without it, this process only gets no grace period
            await self._engine.members.register_holder(self._engine.settings.key_retention)
        self._watched.watch(run).may_have_note = True  # even a failed write may have been applied
        noted = await self._append_note(run, entries, note)
        self._watched.end_owner_change(run)
        if noted:
            self._drive(saga, noted)

    async def _append_note(
        self, run: RunId, entries: list[JournalEntry], note: TakeoverNoted
    ) -> list[JournalEntry] | None:
        """Append a note after any newly sent events. Return the journal, or None if that fails."""
        journal = self._journal
        with suppress(Exception):  # the next scan retries, and reports an outage
            for _ in range(NOTE_ATTEMPTS):
                if await append_events(journal, run, len(entries), (note,), self._clock.now_ms):
                    # The driver needs neither the token nor the time of this entry.
                    return [*entries, JournalEntry(WriterToken(""), 0, (note,))]
                added = await read_entries(journal, run, len(entries))
                if not added or not are_from_senders(added):
                    break
                entries = [*entries, *added]
        return None

    async def close_notes(self) -> None:
        """Note a clean shutdown in the sagas taken over here, or it would count as a crash."""
        noted = [run for run, record in self._watched.items() if record.may_have_note]
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_NOTE_TIMEOUT):
                await run_in_batches(partial(self._update_note, "closed"), noted)

    async def _update_note(self, stage: TakeoverStage, run: RunId) -> None:
        """Note the new stage of this process's takeover, unless the saga has progressed since."""
        note = TakeoverNoted(self._engine.member, stage)
        with suppress(Exception):  # a lost note costs one crash or strike at most
            entries = await read_entries(self._journal, run)
            while note.member in find_crashes(entries, ()).members:
                if await append_events(
                    self._journal, run, len(entries), (note,), self._clock.now_ms
                ):
                    return
                entries = await read_entries(self._journal, run)

    async def _append(self, run: RunId, number: int, *events: SagaParked | TakeoverNoted) -> bool:
        with suppress(Exception):  # the next scan retries, and reports an outage
            return await append_events(self._journal, run, number, events, self._clock.now_ms)
        return False


class _Suspect(NamedTuple):
    """A saga that waits for its trial, and the takeovers of the engine that has its code."""

    crashes: Crashes
    takeovers: SagaTakeovers
    saga_run: SagaRun
    entries: list[JournalEntry]
