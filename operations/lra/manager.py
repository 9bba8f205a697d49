"""Manage a daemon's long running actions (LRAs): handle requests and recover abandoned LRAs.

Any daemon may change any LRA, and the log orders concurrent changes. Membership only determines
which daemon should send the callbacks.

A nested LRA is written into its parent before it starts. If the parent ends meanwhile, it starts
the nested LRA itself, as already ended.
"""

from __future__ import annotations

import asyncio
import logging
import random
import re
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from urllib.parse import quote

from syncpoint.coordinator.coordinator import Coordinator
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.base import PAGE_SIZE
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.members.watch import wait_for_member_failure
from syncpoint.coordinator.model import MemberId, RunId, TransactionId, id_time_ms
from syncpoint.coordinator.runtime.log_setup import (
    describe_error_type,
    emit,
    format_traceback_locations,
    retry_level,
)
from syncpoint.coordinator.runtime.scheduling import now_ms, run_background_job, stop_tasks
from syncpoint.participants.lra.protocol import ActionStatus, Links, ParticipantStatus
from syncpoint.saga.core.model import SagaFinished
from syncpoint.saga.journal.codec import is_lra
from syncpoint.saga.journal.retention import build_tombstone, purge_sagas
from syncpoint.saga.worker.polling import next_poll_delay
from syncpoint.saga.worker.purging import PURGE_INTERVAL

from . import rules
from .callbacks import CallbackClient
from .driver import LRADriver, logger
from .journal import Decide, LRAJournalState, LRAStore
from .model import (
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    LRAStarted,
    OutcomeRequested,
    OwnerAssigned,
)
from .rules import (
    FAILURE_STATUS,
    IN_PROGRESS_STATUS,
    SUCCESS_STATUS,
    CallbackResult,
    LRARequestError,
)

WAIT_SECONDS = 8.0
"""How long close and cancel wait for the participants. Clients time out after ten seconds."""

REMOTE_WAIT_SECONDS = 3.0
POLL_SECONDS = 0.1
SHORT_LIMIT_MS = 10_000

_NO_LINKS = Links()
_RUN_ID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


_TIMEOUT_CAUSE = "its time limit has passed"


class LRAManager:
    """Runs the LRAs of one daemon from `start` to `stop`, on its open coordinator's event loop."""

    def __init__(self, coordinator: Coordinator, caller: CallbackClient) -> None:
        engine = coordinator._require_engine()
        self.member: MemberId = engine.member
        self.actions = LRAStore(engine.log)
        self.caller = caller
        self.stats = engine.stats.sagas
        self.failing_attempts = engine.settings.failing_attempts
        self.drivers: dict[RunId, LRADriver] = {}
        self._coordinator = coordinator
        self._engine = engine
        self._cache: dict[RunId, LRAJournalState] = {}
        """The last known state of each unfinished LRA."""
        self._being_ended: set[RunId] = set()
        """LRAs whose outcome is being recorded. They have no driver yet, but are not abandoned."""
        self._scan_started_at = 0.0
        self._liveness_wait = 0.0
        """Seconds that the current scan has waited to learn which members are alive."""
        self._scan_lock = asyncio.Lock()
        self._wakeup = asyncio.Event()
        self._alive: set[MemberId] = set()
        self._background: list[asyncio.Task[None]] = []

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._background = [
            loop.create_task(self._scan_loop()),
            loop.create_task(self._purge_loop()),
        ]

    async def stop(self) -> None:
        """Stop all drivers. Other daemons take over and query the participants' status."""
        stopping = [driver.stop() for driver in list(self.drivers.values())]
        await stop_tasks([*self._background, *stopping])
        await self.caller.close()

    # Client requests. They raise `LRARequestError` and `LogUnavailable`.

    async def begin(self, base: str, client: str, parent: str, limit_ms: int) -> LongRunningAction:
        """Start an LRA with an id under the URL `base`, nested in `parent` if that is given."""
        self._engine.cluster.drain_state.ensure_not_drained("an action")
        run = RunId(self._engine.ids.generate())
        await self._engine.retention.record("saga_retention")
        began = LRAStarted(f"{base}/{run}", client, due_ms=self.due_ms(limit_ms))
        if parent:
            parent_lra = (await self.find(parse_run_id(parent))).lra
            id = f"{began.id}?ParentLRA={quote(parent_lra.id, safe='')}"
            began = LRAStarted(id, client, parent_lra.id, began.due_ms)
            # Register with the parent first, so that it knows every child that may have
            # participants.
            await self.change(parse_run_id(parent), lambda lra: rules.begin_nested(lra, id))
        current = await self.actions.begin(run, began)
        if current is None:
            raise LRARequestError(412, f"{parent} has ended meanwhile")
        return current.lra

    async def find(self, run: RunId) -> LRAJournalState:
        """Return an LRA's current state, also if it has finished but is still retained."""
        try:
            current = await self.actions.refresh(self._cache.get(run, LRAJournalState(run)))
        except ValueError as error:
            raise LRARequestError(500, str(error)) from error
        if current is None:
            raise _not_found(run)
        if current.lra.is_finished:
            self._cache.pop(run, None)
        else:
            self._cache[run] = current  # the next request reads only newer entries
        return current

    async def change(self, run: RunId, decide: Decide) -> LongRunningAction:
        """Append the events that `decide` returns, first cancelling the LRA if it has expired."""
        state = await self.find(run)
        if _is_expired(state.lra):
            state = await self._request_outcome(state, LRAOutcome.CANCEL, cause=_TIMEOUT_CAUSE)
        changed = await self.actions.change(state, decide)
        if changed is None:
            raise _not_found(run)
        if changed.lra.outcome is not None and changed.lra.has_pending_callbacks:
            self._wakeup.set()  # there may be a new participant to call
        return changed.lra

    async def end(
        self, run: RunId, outcome: LRAOutcome, links: Links = _NO_LINKS, data: str = ""
    ) -> LongRunningAction:
        """Close or cancel an LRA, and wait a limited time for its participants.

        `data` is passed back in the callbacks of the participant with these `links`.
        """
        state = await self.find(run)
        if state.lra.is_settled and state.lra.outcome is not outcome:
            return state.lra  # do not wait: the caller may be a participant inside its callback
        if _is_expired(state.lra):
            state = await self._request_outcome(state, LRAOutcome.CANCEL, cause=_TIMEOUT_CAUSE)
        elif data:
            updated = await self.actions.change(state, lambda lra: rules.set_data(lra, links, data))
            state = updated or state
        return (await self._wait_for(await self._request_outcome(state, outcome))).lra

    def due_ms(self, limit_ms: int) -> int:
        """Convert a time limit to a deadline, or to 0 if there is no limit."""
        if limit_ms <= 0:
            return 0
        if limit_ms < SHORT_LIMIT_MS:  # the periodic scan catches longer limits in time
            self._engine.loop.call_later(limit_ms / 1000, self._wakeup.set)
        return now_ms() + limit_ms

    async def all(self, *, include_ended: bool) -> AsyncIterator[LongRunningAction]:
        """Yield the LRAs in start order."""
        after: RunId | None = None
        while True:
            page = await self.actions.journal.sagas(
                after, PAGE_SIZE, unended_only=not include_ended
            )
            for run in page.runs:
                if is_lra(run.start) and (state := await self._read_latest(run)) is not None:
                    yield state.lra
            after = page.after
            if after is None:
                return

    async def scan(self) -> None:
        """Retry all pending callbacks now and wait for them.

        Other daemons that are backing off are woken by a new journal entry.
        """
        await self._scan_once()
        waiting = [driver.wait_for_pass(WAIT_SECONDS) for driver in list(self.drivers.values())]
        for state in list(self._cache.values()):
            if state.lra.has_pending_callbacks and state.run not in self.drivers:
                waiting.append(self._wake_remote_owner(state))
        await asyncio.gather(*waiting)

    async def _wake_remote_owner(self, state: LRAJournalState) -> None:
        """Make the owning daemon retry now, by appending an entry that changes nothing."""

        def repeat(lra: LongRunningAction) -> list[LRAEvent]:
            return [OwnerAssigned(lra.owner)] if lra.has_pending_callbacks else []

        written = await self.actions.change(state, repeat)
        if written is not None:
            await self._wait_for(written, REMOTE_WAIT_SECONDS)

    # Driver support.

    async def end_nested(
        self, parent: LongRunningAction, nested: str, outcome: LRAOutcome
    ) -> CallbackResult:
        """Propagate a parent's outcome to a nested LRA and return its status as a participant."""
        run = parse_run_id(nested)
        state = await self.actions.read(LRAJournalState(run))
        if state is None:  # its creator died, or will now be too late
            began = LRAStarted(nested, parent=parent.id)
            requested = OutcomeRequested(outcome, settled=True)
            if await self.actions.begin(run, began, requested) is not None:
                return CallbackResult(SUCCESS_STATUS[outcome])
            state = await self.find(run)
        cause = f"{parent.id} was told to {outcome}"
        state = await self._request_outcome(state, outcome, settled=parent.is_settled, cause=cause)
        status = (await self._wait_for(state)).lra.status
        if status in (ActionStatus.CLOSING, ActionStatus.CANCELLING):
            return CallbackResult(IN_PROGRESS_STATUS[outcome], is_conclusive=False)
        if status is ActionStatus.CANCELLED:
            return CallbackResult(ParticipantStatus.COMPENSATED)
        if status is ActionStatus.FAILED_TO_CANCEL and outcome is LRAOutcome.CLOSE:
            # It had already been cancelled on its own.
            return CallbackResult(ParticipantStatus.COMPENSATED)
        return CallbackResult(
            SUCCESS_STATUS[outcome] if status is ActionStatus.CLOSED else FAILURE_STATUS[outcome]
        )

    def on_driver_done(self, driver: LRADriver) -> None:
        """Unregister a driver that has stopped."""
        self.drivers.pop(driver.state.run, None)
        self._update_stats(driver.state)

    def _update_stats(self, state: LRAJournalState) -> None:
        stats = self._engine.stats
        lra = state.lra
        stats.actions_ending = len(self.drivers)
        if lra.is_settled and not lra.is_ending:
            stats.actions[lra.status] += 1
            age_ms = now_ms() - id_time_ms(TransactionId(state.run))
            self.stats.lra_durations[lra.status].add(max(age_ms, 0) / 1000)

    async def _request_outcome(
        self, state: LRAJournalState, outcome: LRAOutcome, *, settled: bool = False, cause: str = ""
    ) -> LRAJournalState:
        """Record the outcome if it is new, and drive the LRA unless another member does."""
        alive = (
            await self._engine.cluster.live_member_ids() if state.lra.has_pending_callbacks else {}
        )

        def decide(lra: LongRunningAction) -> list[LRAEvent]:
            requested = rules.end(lra, outcome, settled=settled, cause=cause)
            # A live owner keeps the LRA, so that its in-flight callbacks cannot arrive out of
            # order.
            has_live_owner = (
                lra.has_pending_callbacks and lra.owner != self.member and lra.owner in alive
            )
            if requested and not has_live_owner:
                return [*requested, OwnerAssigned(self.member)]
            return requested

        self._being_ended.add(state.run)
        try:
            current = await self.actions.change(state, decide)
            if current is None:
                raise _not_found(state.run)
            if current is not state and current.lra.owner == self.member and current.lra.outcome:
                self._start_driver(current, maybe_called=False)
            return current
        finally:
            self._being_ended.discard(state.run)

    def _start_driver(self, state: LRAJournalState, *, maybe_called: bool) -> None:
        if state.run in self.drivers:
            return
        if not state.lra.has_pending_callbacks:
            self._update_stats(state)
            return
        self.drivers[state.run] = LRADriver(self, state, maybe_called=maybe_called)
        self._engine.stats.actions_ending = len(self.drivers)

    async def _wait_for(
        self, state: LRAJournalState, seconds: float = WAIT_SECONDS
    ) -> LRAJournalState:
        """Wait up to `seconds` for one pass over the participants, by this or another daemon."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        while state.lra.has_pending_callbacks and clock() < deadline:
            driver = self.drivers.get(state.run)
            if driver is not None:
                await driver.wait_for_pass(deadline - clock())
                if driver.state.entries >= state.entries:
                    return driver.state
                if not driver.is_done:  # otherwise it ended before it saw the latest request
                    return state
            await self._recover_if_needed(state, await self._engine.cluster.live_member_ids())
            if state.run not in self.drivers:
                await asyncio.sleep(POLL_SECONDS)
                state = await self.actions.read(state) or state
        return state

    # Recovery of abandoned and expired LRAs.

    async def _scan_loop(self) -> None:
        await run_background_job(
            "lra-scan",
            self._run_scan,
            self._wait_for_scan,
            immediately=True,
            expected=(Exception,),
            report=_report_failed_scan,
        )

    async def _run_scan(self) -> None:
        self._scan_started_at = self._engine.loop.time()
        self._liveness_wait = 0.0
        self._wakeup.clear()
        await self._scan_once()

    async def _wait_for_scan(self) -> None:
        scan_seconds = self._engine.loop.time() - self._scan_started_at - self._liveness_wait
        delay = next_poll_delay(scan_seconds, self._engine.settings.sweep_interval)
        member_failure = wait_for_member_failure(
            self._engine.cluster.live_member_ids, self._alive, delay * random.uniform(0.5, 1)
        )
        waiting = [
            asyncio.ensure_future(member_failure),
            asyncio.ensure_future(self._wakeup.wait()),
        ]
        try:
            await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for future in waiting:
                future.cancel()

    async def _read_latest(self, saga_run: SagaRun) -> LRAJournalState | None:
        """Bring an LRA's cached state up to date, or return None if its journal is unreadable.

        A newer version may have written it, and that version will then continue the LRA.
        """
        run = saga_run.start.run
        state = self._cache.get(run, LRAJournalState(run))
        try:
            return state if state.entries >= saga_run.entries else await self.actions.read(state)
        except ValueError:
            return None

    async def _scan_once(self) -> None:
        async with self._scan_lock:
            states: dict[RunId, LRAJournalState] = {}
            after: RunId | None = None
            while True:
                page = await self.actions.journal.sagas(after, PAGE_SIZE)
                for saga_run in page.runs:
                    run = saga_run.start.run
                    if run not in self._cache and not is_lra(saga_run.start):
                        continue
                    state = await self._read_latest(saga_run)
                    if state is not None:
                        states[run] = state
                after = page.after
                if after is None:
                    break
            self._cache = states
            clock = asyncio.get_running_loop().time
            began = clock()
            alive = await self._engine.cluster.live_member_ids()
            self._liveness_wait += clock() - began
            self._alive = set(alive)
            for state in list(states.values()):
                await self._recover_if_needed(state, alive)

    async def _recover_if_needed(self, state: LRAJournalState, alive: Collection[MemberId]) -> None:
        lra = state.lra
        driver = self.drivers.get(state.run)
        if driver is not None and state.entries > driver.state.entries:
            driver.wake()
        if driver is not None or state.run in self._being_ended:
            return
        if SagaFinished in state.saga_event_types:
            return  # it ended after the scan had listed it
        if _is_expired(lra):
            with suppress(LRARequestError):
                await self._request_outcome(state, LRAOutcome.CANCEL, cause=_TIMEOUT_CAUSE)
        elif lra.outcome is not None and (lra.has_pending_callbacks or lra.is_finished):
            if lra.owner in alive and lra.owner != self.member:
                return
            # Of several daemons that take over concurrently, only the first finds the old owner.
            current = await self.actions.change(
                state, lambda now: [OwnerAssigned(self.member)] if now.owner == lra.owner else []
            )
            if current is None or current.lra.owner != self.member:
                return
            if lra.has_pending_callbacks and not current.lra.has_pending_callbacks:
                return  # its driver finished and counted it after the scan had read it
            self._start_driver(current, maybe_called=True)

    async def _purge_loop(self) -> None:
        cursors: dict[str, RunId | None] = {}
        await run_background_job(
            "lra-purge",
            lambda: purge_sagas(self._coordinator, self.actions.journal, build_tombstone, cursors),
            lambda: asyncio.sleep(PURGE_INTERVAL * random.uniform(0.5, 1.5)),
            expected=(LogUnavailable,),
            report=_report_failed_purge,
        )


def parse_run_id(text: str) -> RunId:
    """Extract the run id from a possibly encoded LRA URL, or raise `LRARequestError`."""
    match = _RUN_ID.search(text)
    if match is None:
        raise _not_found(text)
    return RunId(match[0].lower())


def _not_found(text: str) -> LRARequestError:
    return LRARequestError(
        404, f"there is no action {text:.200}: it was never started, or has been purged"
    )


def _report_failed_scan(error: Exception, failures: int) -> None:
    if isinstance(error, LogUnavailable):
        message = "cannot scan long running actions now: {error}"
        emit(logger, retry_level(failures), "not-looked", message, error=str(error))
    else:
        message = (
            "a bug stopped a scan of long running actions, and the next one tries again: {error} "
            "at {place}"
        )
        emit(
            logger,
            logging.ERROR,
            "look-failed",
            message,
            error=describe_error_type(error),
            place=format_traceback_locations(error),
        )


def _report_failed_purge(error: Exception, _failures: int) -> None:
    message = "finished actions will be purged later: {error}"
    emit(logger, logging.WARNING, "not-forgotten", message, error=str(error))


def _is_expired(lra: LongRunningAction) -> bool:
    return lra.outcome is None and 0 < lra.due_ms <= now_ms()
