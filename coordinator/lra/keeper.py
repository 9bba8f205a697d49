"""Manage a daemon's LRAs: handle client requests and recover abandoned LRAs.

Any daemon may change any LRA, and the log orders concurrent changes. Membership only determines
which daemon should send the callbacks.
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
from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable
from syncpoint.coordinator.log.base import PAGE
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.lra import rules
from syncpoint.coordinator.lra.answers import ENDED, ENDING, FAILED, Known
from syncpoint.coordinator.lra.caller import Caller
from syncpoint.coordinator.lra.codec import is_action
from syncpoint.coordinator.lra.driver import Driver, logger
from syncpoint.coordinator.lra.journal import Actions, Decide, Standing
from syncpoint.coordinator.lra.model import Began, Driven, Event, LongRunningAction, Told, Way
from syncpoint.coordinator.lra.rules import Refused
from syncpoint.coordinator.members.lookout import until_one_dies
from syncpoint.coordinator.model import MemberId, RunId
from syncpoint.coordinator.runtime.logs import kind_of, log_event, raised_at
from syncpoint.participants.lra.wire import ActionStatus, Links, ParticipantStatus
from syncpoint.saga.engine import FORGET_SECONDS, pause_after
from syncpoint.saga.forgetting import forget_sagas, keep

WAIT_SECONDS = 8.0
"""How long close and cancel wait for the participants. Clients time out after ten seconds."""

HURRY_SECONDS = 3.0
POLL_SECONDS = 0.1
SHORT_MS = 10_000

_NOBODY = Links()
_RUN = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)


def run_of(text: str) -> RunId:
    """Extract the run id from a possibly encoded LRA URL, or raise `LRARequestError`."""
    match = _RUN.search(text)
    if match is None:
        raise _unknown(text)
    return RunId(match[0].lower())


def _unknown(text: str) -> Refused:
    return Refused(404, f"there is no action {text:.200}: it was never started, or has been purged")


class Keeper:
    """Runs the LRAs of one daemon from `start` to `stop`, on its open coordinator's event loop."""

    def __init__(self, coordinator: Coordinator, caller: Caller) -> None:
        engine = coordinator.engine()
        if not isinstance(engine.log, Journal):
            scheme = coordinator.log_url.partition(":")[0]
            raise ConfigurationError(f"a log of the kind {scheme}: keeps no actions")
        self.member: MemberId = engine.member
        self.actions = Actions(engine.log)
        self.caller = caller
        self.drivers: dict[RunId, Driver] = {}
        self._coordinator = coordinator
        self._engine = engine
        self._seen: dict[RunId, Standing] = {}
        """The last known state of each unfinished LRA."""
        self._being_told: set[RunId] = set()
        self._liveness_wait = 0.0
        """Seconds that the current scan has waited to learn which members are alive."""
        self._looking = asyncio.Lock()
        self._hurry = asyncio.Event()
        self._alive: set[MemberId] = set()
        self._background: list[asyncio.Task[None]] = []

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._background = [
            loop.create_task(self._keep_looking()),
            loop.create_task(self._keep_forgetting()),
        ]

    async def stop(self) -> None:
        """Stop all drivers. Other daemons take over and query the participants' status."""
        stopping = [driver.stop() for driver in list(self.drivers.values())]
        for task in self._background:
            task.cancel()
        await asyncio.gather(*self._background, *stopping, return_exceptions=True)
        await self.caller.close()

    # Client requests. They raise `LRARequestError` and `LogUnavailable`.

    async def begin(self, base: str, client: str, parent: str, limit_ms: int) -> LongRunningAction:
        """Start an LRA with an id under the URL `base`, nested in `parent` if that is given."""
        self._engine.duty.refuse_new_work("an action")
        run = RunId(self._engine.draw())
        began = Began(f"{base}/{run}", client, due_ms=self.due_ms(limit_ms))
        if parent:
            parent_lra = (await self.find(run_of(parent))).lra
            id = f"{began.id}?ParentLRA={quote(parent_lra.id, safe='')}"
            began = Began(id, client, parent_lra.id, began.due_ms)
            # Register with the parent first, so that it knows every child that may have
            # participants.
            await self.change(run_of(parent), lambda lra: rules.begin_nested(lra, id))
        current = await self.actions.begin(run, began)
        if current is None:
            raise Refused(412, f"{parent} has ended meanwhile")
        return current.lra

    async def find(self, run: RunId) -> Standing:
        """Return an LRA's current state, also if it has finished but is still retained."""
        try:
            current = await self.actions.refresh(self._seen.get(run, Standing(run)))
        except ValueError as error:
            raise Refused(500, str(error)) from error
        if current is None:
            raise _unknown(run)
        if current.lra.is_over:
            self._seen.pop(run, None)
        else:
            self._seen[run] = current  # the next request reads only newer entries
        return current

    async def change(self, run: RunId, decide: Decide) -> LongRunningAction:
        """Append the events that `decide` returns, first cancelling the LRA if it has expired."""
        state = await self.find(run)
        if _is_due(state.lra):
            state = await self._tell(state, Way.CANCEL, cause=_LATE)
        changed = await self.actions.change(state, decide)
        if changed is None:
            raise _unknown(run)
        if changed.lra.way is not None and changed.lra.has_tasks:
            self._hurry.set()  # there may be a new participant to call
        return changed.lra

    async def end(
        self, run: RunId, outcome: Way, links: Links = _NOBODY, data: str = ""
    ) -> LongRunningAction:
        """Close or cancel an LRA, and wait a limited time for its participants.

        `data` is passed back in the callbacks of the participant with these `links`.
        """
        state = await self.find(run)
        if state.lra.is_settled and state.lra.way is not outcome:
            return state.lra  # do not wait: the caller may be a participant inside its callback
        if _is_due(state.lra):
            state = await self._tell(state, Way.CANCEL, cause=_LATE)
        elif data:
            updated = await self.actions.change(state, lambda lra: rules.note(lra, links, data))
            state = updated or state
        return (await self._wait_for(await self._tell(state, outcome))).lra

    def due_ms(self, limit_ms: int) -> int:
        """Convert a time limit to a deadline, or to 0 if there is no limit."""
        if limit_ms <= 0:
            return 0
        if limit_ms < SHORT_MS:  # the periodic scan catches longer limits in time
            self._engine.loop.call_later(limit_ms / 1000, self._hurry.set)
        return now_ms() + limit_ms

    async def all(self, *, ended_too: bool) -> AsyncIterator[LongRunningAction]:
        """Yield the LRAs in start order."""
        after: RunId | None = None
        while True:
            page = await self.actions.journal.sagas(after, PAGE, unended_only=not ended_too)
            for run in page.runs:
                if is_action(run.start) and (state := await self._read_on(run)) is not None:
                    yield state.lra
            after = page.after
            if after is None:
                return

    async def scan(self) -> None:
        """Retry all pending callbacks now and wait for them.

        Other daemons that are backing off are woken by a new journal entry.
        """
        await self._look()
        waiting = [driver.passed(WAIT_SECONDS) for driver in list(self.drivers.values())]
        for state in list(self._seen.values()):
            if state.lra.has_tasks and state.run not in self.drivers:
                waiting.append(self._hurry_another(state))
        await asyncio.gather(*waiting)

    async def _hurry_another(self, state: Standing) -> None:
        def repeat(lra: LongRunningAction) -> list[Event]:
            return [Driven(lra.owner)] if lra.has_tasks else []

        written = await self.actions.change(state, repeat)
        if written is not None:
            await self._wait_for(written, HURRY_SECONDS)

    # Driver support.

    async def end_nested(self, parent: LongRunningAction, nested: str, outcome: Way) -> Known:
        """Propagate a parent's outcome to a nested LRA and return its status as a participant."""
        run = run_of(nested)
        state = await self.actions.read(Standing(run))
        if state is None:  # its creator died, or will now be too late
            began, requested = Began(nested, parent=parent.id), Told(outcome, settled=True)
            if await self.actions.begin(run, began, requested) is not None:
                return Known(ENDED[outcome])
            state = await self.find(run)
        cause = f"{parent.id} was told to {outcome}"
        state = await self._tell(state, outcome, settled=parent.is_settled, cause=cause)
        status = (await self._wait_for(state)).lra.status
        if status in (ActionStatus.CLOSING, ActionStatus.CANCELLING):
            return Known(ENDING[outcome], is_clear=False)
        if status is ActionStatus.CANCELLED:
            return Known(ParticipantStatus.COMPENSATED)
        if status is ActionStatus.FAILED_TO_CANCEL and outcome is Way.CLOSE:
            return Known(ParticipantStatus.COMPENSATED)  # it had already been cancelled on its own
        return Known(ENDED[outcome] if status is ActionStatus.CLOSED else FAILED[outcome])

    def left(self, driver: Driver) -> None:
        """Unregister a driver that has stopped."""
        self.drivers.pop(driver.known.run, None)
        self._count(driver.known.lra)

    def _count(self, lra: LongRunningAction) -> None:
        stats = self._engine.measures
        stats.actions_ending = len(self.drivers)
        if lra.is_settled and not lra.is_ending:
            stats.actions[lra.status] += 1

    async def _tell(
        self, state: Standing, outcome: Way, *, settled: bool = False, cause: str = ""
    ) -> Standing:
        """Record the outcome if it is new, and drive the LRA unless another member does."""
        alive = await self._engine.living() if state.lra.has_tasks else {}

        def decide(lra: LongRunningAction) -> list[Event]:
            requested = rules.end(lra, outcome, settled=settled, cause=cause)
            # A live owner keeps the LRA, so that its in-flight callbacks cannot arrive out of
            # order.
            has_live_owner = lra.has_tasks and lra.owner != self.member and lra.owner in alive
            return (
                [*requested, Driven(self.member)] if requested and not has_live_owner else requested
            )

        self._being_told.add(state.run)
        try:
            current = await self.actions.change(state, decide)
            if current is None:
                raise _unknown(state.run)
            if current is not state and current.lra.owner == self.member and current.lra.way:
                self._drive(current, unsure=False)
            return current
        finally:
            self._being_told.discard(state.run)

    def _drive(self, state: Standing, *, unsure: bool) -> None:
        if state.run in self.drivers:
            return
        if not state.lra.has_tasks:
            self._count(state.lra)
            return
        self.drivers[state.run] = Driver(self, state, unsure=unsure)
        self._engine.measures.actions_ending = len(self.drivers)

    async def _wait_for(self, state: Standing, seconds: float = WAIT_SECONDS) -> Standing:
        """Wait up to `seconds` for one pass over the participants, by this or another daemon."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + seconds
        while state.lra.has_tasks and clock() < deadline:
            driver = self.drivers.get(state.run)
            if driver is not None:
                await driver.passed(deadline - clock())
                if driver.known.entries >= state.entries:
                    return driver.known
                if not driver.is_done:  # otherwise it ended before it saw the latest request
                    return state
            await self._care_for(state, await self._engine.living())
            if state.run not in self.drivers:
                await asyncio.sleep(POLL_SECONDS)
                state = await self.actions.read(state) or state
        return state

    # Recovery of abandoned and expired LRAs.

    async def _keep_looking(self) -> None:
        clock = asyncio.get_running_loop().time
        while True:
            began, self._liveness_wait = clock(), 0.0
            self._hurry.clear()
            try:
                await self._look()
            except LogUnavailable as error:
                message = "cannot scan long running actions now: %s"
                log_event(logger, logging.WARNING, "not-looked", message, error, error=str(error))
            except Exception as error:
                message = (
                    "a bug stopped a scan of long running actions, and the next one tries again: "
                    "%s at %s"
                )
                where = kind_of(error), raised_at(error)
                log_event(logger, logging.ERROR, "look-failed", message, *where)
            scan_seconds = clock() - began - self._liveness_wait
            delay = pause_after(scan_seconds, self._engine.settings.sweep_interval)
            dying = until_one_dies(self._engine.living, self._alive, delay * random.uniform(0.5, 1))
            waiting = [asyncio.ensure_future(dying), asyncio.ensure_future(self._hurry.wait())]
            try:
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for future in waiting:
                    future.cancel()

    async def _read_on(self, saga_run: SagaRun) -> Standing | None:
        """Bring an LRA's cached state up to date, or return None if its journal is unreadable.

        A newer version may have written it, and that version will then continue the LRA.
        """
        run = saga_run.start.run
        state = self._seen.get(run, Standing(run))
        try:
            return state if state.entries >= saga_run.entries else await self.actions.read(state)
        except ValueError:
            return None

    async def _look(self) -> None:
        async with self._looking:
            states: dict[RunId, Standing] = {}
            after: RunId | None = None
            while True:
                page = await self.actions.journal.sagas(after, PAGE)
                for saga_run in page.runs:
                    run = saga_run.start.run
                    if run not in self._seen and not is_action(saga_run.start):
                        continue
                    state = await self._read_on(saga_run)
                    if state is not None:
                        states[run] = state
                after = page.after
                if after is None:
                    break
            self._seen = states
            clock = asyncio.get_running_loop().time
            began = clock()
            alive = await self._engine.living()
            self._liveness_wait += clock() - began
            self._alive = set(alive)
            for state in list(states.values()):
                await self._care_for(state, alive)

    async def _care_for(self, state: Standing, alive: Collection[MemberId]) -> None:
        lra, driver = state.lra, self.drivers.get(state.run)
        if driver is not None and state.entries > driver.known.entries:
            driver.hurry()
        if driver is not None or state.run in self._being_told:
            return
        if _is_due(lra):
            with suppress(Refused):
                await self._tell(state, Way.CANCEL, cause=_LATE)
        elif lra.way is not None and (lra.has_tasks or lra.is_over):
            if lra.owner in alive and lra.owner != self.member:
                return
            current = await self.actions.change(
                state, lambda now: [Driven(self.member)] if now.owner == lra.owner else []
            )
            if current is not None and current.lra.owner == self.member:
                self._drive(current, unsure=True)

    async def _keep_forgetting(self) -> None:
        while True:
            await asyncio.sleep(FORGET_SECONDS * random.uniform(0.5, 1.5))
            try:
                await forget_sagas(self._coordinator, self.actions.journal, keep)
            except LogUnavailable as error:
                message = "finished actions will be purged later: %s"
                log_event(
                    logger, logging.WARNING, "not-forgotten", message, error, error=str(error)
                )


_LATE = "its time limit has passed"


def _is_due(lra: LongRunningAction) -> bool:
    return lra.way is None and 0 < lra.due_ms <= now_ms()
