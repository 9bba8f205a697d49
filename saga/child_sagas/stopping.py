"""Cancel a child saga through the log, and follow it and its descendants until they have ended.

Every operation is idempotent, so a process that takes over the parent starts again from the link.

A linked child that does not exist is recorded as compensated, so that a previous owner cannot start
it late. A child that starts with its step's commit is instead looked up after that decision.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable

import msgspec

from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId

from ..core import interventions
from ..core.model import (
    ChildLinked,
    ChildStart,
    CompensationCause,
    CompensationSkipped,
    JournalEntry,
    JournalEvent,
    ParentLink,
    SagaFinished,
    SagaState,
    StepId,
    WriterToken,
)
from ..core.state import SagaJournalState
from ..journal import codec
from ..journal.retention import read_start_record
from ..journal.store import catch_up, find_run, get_service
from ..worker.clock import WorkerClock
from .relatives import is_child

_STATES_WITHOUT_SKIPS = (SagaState.COMPLETED, SagaState.COMPENSATED)


class _Descendant(msgspec.Struct):
    """A saga to wait for. `cancel` is False below a saga that completed past its pivot."""

    parent: SagaStart
    link: ChildLinked
    step_succeeded: bool
    cancel: bool = True
    run: SagaRun | None = None
    state: SagaJournalState = msgspec.field(default_factory=SagaJournalState)
    is_cancel_requested: bool = False
    blocked: str = ""


class ChildStopper:
    """Stops one child of a saga. Call `advance` until `is_finished`.

    Attributes:
        skipped: The compensations that operators skipped in the sagas that have ended.
    """

    def __init__(
        self,
        journal: Journal,
        clock: WorkerClock,
        new_id: Callable[[], TransactionId],
        parent: SagaStart,
        link: ChildLinked,
        *,
        step_succeeded: bool,
    ) -> None:
        self.skipped: list[CompensationSkipped] = []
        self._journal = journal
        self._clock = clock
        self._new_id = new_id
        self._by = f"parent saga {parent.saga}"
        self._reason = f"its step {link.step} is being undone"
        self._unfinished = [_Descendant(parent, link, step_succeeded)]

    @property
    def is_finished(self) -> bool:
        """True once the child and its attached descendants have ended."""
        return not self._unfinished

    @property
    def runs(self) -> list[RunId]:
        """The runs that have not ended."""
        return [saga.run.start.run for saga in self._unfinished if saga.run is not None]

    @property
    def blocked(self) -> str:
        """Why an operator is needed before the sagas can end; empty if none is."""
        return next((saga.blocked for saga in self._unfinished if saga.blocked), "")

    async def advance(self) -> None:
        """Read the unfinished sagas, and cancel those that can be cancelled now.

        Raises:
            LogUnavailable: Calling again is safe.
        """
        index = 0
        while index < len(self._unfinished):  # grows by the children of completed sagas
            saga = self._unfinished[index]
            try:
                has_ended = await self._advance(saga)
            except ValueError as error:
                has_ended = False
                saga.blocked = f"child saga {saga.link.saga} cannot be read: {error}"
            if has_ended:
                del self._unfinished[index]
            else:
                index += 1

    async def _advance(self, saga: _Descendant) -> bool:
        run = await find_run(self._journal, saga.link.saga) or await self._prevent_start(saga)
        if run is None or not is_child(run, saga.parent.run, saga.link):
            return True
        if run.is_forgotten:
            if read_start_record(run.start).state not in _STATES_WITHOUT_SKIPS:
                step = StepId(f"a step of child saga {run.start.saga}")
                self.skipped.append(CompensationSkipped(step, "an operator", "details were purged"))
            return True
        saga.run, state = run, saga.state
        while True:
            await catch_up(self._journal, run, state)
            if state.done is not None:
                self._take_outcome(saga, run, state.done)
                return True
            request = self._cancellation(saga)
            if request is None:
                saga.blocked = _explain_blocked(saga.link.saga, state)
                return False
            entry = self._encode(request, run.start.run, state.entries)
            recorded = await self._journal.append(run.start.run, state.entries, entry)
            if recorded is None:
                return False  # purged meanwhile; the next call reads the state kept with its id
            saga.is_cancel_requested |= recorded == entry

    def _cancellation(self, saga: _Descendant) -> JournalEvent | None:
        """Return the event that cancels the saga; None if that is unnecessary or impossible now."""
        if not saga.cancel:
            return None
        if saga.state.parked:
            return interventions.compensate(saga.state, self._by, self._reason).event
        if saga.is_cancel_requested:
            return None
        return interventions.cancel(saga.state, self._by, self._reason).event

    def _take_outcome(self, saga: _Descendant, run: SagaRun, done: SagaFinished) -> None:
        for skipped in done.skipped:
            step = StepId(f"{skipped.step} of child saga {run.start.saga}")
            self.skipped.append(msgspec.structs.replace(skipped, step=step))
        if done.state is SagaState.COMPLETED:
            state = saga.state
            cancel = saga.cancel and state.pivot is None
            for links in state.children.attached.values():
                self._unfinished += [
                    _Descendant(run.start, link, True, cancel) for link in links.values()
                ]

    async def _prevent_start(self, saga: _Descendant) -> SagaRun | None:
        """Record a linked child that never started as compensated; return the run under its id.

        A process that lost the parent between the link and the start may still be alive. Its start
        then finds the id in use.
        """
        link, parent = saga.link, saga.parent
        is_decided = link.start is ChildStart.WITH_STEP or (
            link.start is ChildStart.WITH_TRANSACTION and saga.step_succeeded
        )
        if is_decided or not saga.cancel:
            return await self._journal.forgotten_saga(link.saga)  # `find_run` can miss a purge
        body = codec.SagaStartRecord(
            b"",
            "",
            get_service(SagaRun(parent)),
            parent=ParentLink(parent.saga, parent.run, link.step),
        )
        # Not `link.run`: a late start that found its own run would conclude that it had won.
        run = self._clock.dated(RunId(self._new_id()))
        start = SagaStart(link.saga, run, link.function, codec.encode_start(body, run=run))
        cause = CompensationCause("Cancelled", f"{self._by}: {self._reason}")
        entry = self._encode(SagaFinished(SagaState.COMPENSATED, cause=cause), run, 0)
        return await self._journal.start_saga(start, entry, ended_ms=self._clock.now_ms())

    def _encode(self, event: JournalEvent, run: RunId, number: int) -> bytes:
        entry = JournalEntry(WriterToken(secrets.token_hex(8)), self._clock.now_ms(), (event,))
        return codec.encode_entry(entry, run=run, number=number)


def _explain_blocked(saga: str, state: SagaJournalState) -> str:
    if state.parked:
        return f"child saga {saga} is parked and cannot be cancelled"
    if state.state is SagaState.FAILED_TO_COMPENSATE:
        return f"child saga {saga} failed to compensate"
    return ""
