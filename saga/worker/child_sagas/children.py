"""The part of a saga's driver that records links to child sagas and stops those children.

A *link* is the event in the parent's journal that names a child. It is written before the child
starts, so that a process that takes over the parent can find the child and cancel it.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextvars import Context
from dataclasses import dataclass
from typing import TYPE_CHECKING

import msgspec

from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log.journal import Journal, SagaRun
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId
from syncpoint.coordinator.runtime.retry import Backoff

from ...core import interventions
from ...core.child_effects import declares_no_effect, find_effect
from ...core.events import ChildReported
from ...core.model import (
    CHILD_STEP_PREFIX,
    ChildBlocked,
    ChildEnded,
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
from ...core.next_action import may_start
from ...core.state import ChildKey, SagaJournalState
from ...definition.remote import RemoteDefinition
from ...journal import codec
from ...journal.relatives import is_child
from ...journal.retention import read_start_record
from ...journal.store import catch_up, end_if_unstarted, find_run, get_service
from ..clock import WorkerClock
from ..outcomes import OutcomeWaiters
from .remote_calls import RemoteCallHistory, find_compensated_end

if TYPE_CHECKING:
    from ..driver import SagaDriver

MIN_POLL_INTERVAL = 0.02
MAX_POLL_INTERVAL = 1.0

_STATES_WITHOUT_SKIPS = (SagaState.COMPLETED, SagaState.COMPENSATED)


@dataclass(eq=False, repr=False)
class ChildSupervisor:
    """Performs the I/O for the children of one saga, on the coordinator's event loop.

    Attributes:
        _drivers: The sagas in this process, among which a child may be.
        _driver: The parent's driver.
        _retry: Calls a function until the resource with the given name responds.
        _on_error: Receives an unexpected exception.
    """

    _transactions: TransactionEngine
    _journal: Journal
    _clock: WorkerClock
    _outcomes: OutcomeWaiters
    _drivers: Mapping[RunId, SagaDriver]
    _driver: SagaDriver
    _retry: Callable[[str, Callable[[], Awaitable[None]]], Awaitable[None]]
    _on_error: Callable[[BaseException], None]

    def __post_init__(self) -> None:
        self.parent = self._driver.start
        self._linking: dict[asyncio.Future[bool], ChildLinked] = {}
        self._stopping: dict[ChildKey, asyncio.Task[None]] = {}
        self._remote_calls: dict[str, RemoteCallHistory] = {}

    @property
    def is_stopping(self) -> bool:
        """True while the parent waits for a child to end."""
        return bool(self._stopping)

    def get_remote_calls(self, remote: RemoteDefinition, base: str) -> RemoteCallHistory:
        """Return the calls of `remote` whose ids begin with `base`."""
        if base not in self._remote_calls:
            links = self._driver.machine.journal_state.children.links.values()
            self._remote_calls[base] = RemoteCallHistory(self._journal, remote, base, links)
        return self._remote_calls[base]

    async def link(self, link: ChildLinked) -> bool:
        """Write a link to the parent's journal, before the child starts.

        Returns:
            True once the link is durable. False if the step is being undone, or if this process
            no longer runs the parent.

        Raises:
            LogUnavailable: The log did not confirm the link in time. The child has not started.
        """
        recorded: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._linking[recorded] = link
        seconds = self._transactions.settings.timeout
        try:
            self._driver.post(ChildReported(link))
            async with asyncio.timeout(seconds):
                return await recorded
        except TimeoutError:
            raise LogUnavailable(
                f"child saga {link.saga} was not started: the log did not confirm the link from "
                f"its parent {self.parent.saga} within {seconds:g} s"
            ) from None
        finally:
            self._linking.pop(recorded, None)

    def stop(self, link: ChildLinked) -> None:
        """Cancel a child in the background, and report to the parent when it has ended."""
        task = asyncio.get_running_loop().create_task(self._stop(link), context=Context())
        self._stopping[link.step, link.saga] = task

    def update(self) -> None:
        """Act on the parent's state; call this after it has changed or the driver has ended."""
        state = self._driver.machine.journal_state
        is_stopped = self._driver.is_stopped
        for recorded, link in self._linking.items():
            # Also checked for a durable link, since compensation may have begun during its write.
            is_allowed = not is_stopped and may_start(state, link)
            is_written = (link.step, link.saga) in state.children.written
            if (is_written or not is_allowed) and not recorded.done():
                recorded.set_result(is_allowed)
        for key in list(self._stopping):
            if is_stopped or not state.children.is_attached(key):
                self._stopping.pop(key).cancel()

    async def _stop(self, link: ChildLinked) -> None:
        try:
            await self._wait_until_stopped(link)
        except Exception as error:
            self._on_error(error)

    async def _wait_until_stopped(self, link: ChildLinked) -> None:
        state = self._driver.machine.journal_state
        step = state.steps[link.step]
        stopper = ChildStopper(
            self._journal,
            self._clock,
            self._transactions.ids.generate,
            self.parent,
            link,
            step_succeeded=step.result is not None,
            is_declared_harmless=declares_no_effect(step),
        )

        async def advance() -> None:
            await stopper.advance()
            for run in stopper.runs:  # a child in this process need not wait for the next sweep
                if (driver := self._drivers.get(run)) is not None:
                    await driver.poll_journal()

        backoff = Backoff(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)
        while True:
            await self._retry("the log", advance)
            if stopper.is_finished:
                ended = ChildEnded(link.step, link.saga, tuple(stopper.skipped), stopper.effect)
                self._driver.post(ChildReported(ended))
                return
            if stopper.blocked != state.children.blocked.get((link.step, link.saga), ""):
                self._driver.post(
                    ChildReported(ChildBlocked(link.step, link.saga, stopper.blocked))
                )
            if runs := stopper.runs:
                await self._outcomes.wait(runs[0], backoff.advance())
            else:
                await asyncio.sleep(backoff.advance())


class _Descendant(msgspec.Struct):
    """A saga to wait for.

    Attributes:
        is_declared_harmless: A step above it declares that it has no effect; see `find_effect`.
        cancel: False below a saga that completed past its pivot.
    """

    parent: SagaStart
    link: ChildLinked
    step_succeeded: bool
    is_declared_harmless: bool
    cancel: bool = True
    run: SagaRun | None = None
    state: SagaJournalState = msgspec.field(default_factory=SagaJournalState)
    is_cancel_requested: bool = False
    blocked: str = ""


class ChildStopper:
    """Cancels a child and waits for it and its descendants. Call `advance` until `is_finished`.

    Every operation is idempotent, so a process that takes over the parent starts again from the
    link.

    A linked child that does not exist is recorded as compensated, so that a previous owner cannot
    start it late. A child that starts with its step's commit is instead looked up after that
    decision.

    Attributes:
        skipped: The compensations that operators skipped in the sagas that have ended.
        effect: Describes an effect that one of those sagas has left by completing, if any.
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
        is_declared_harmless: bool = False,
    ) -> None:
        self.effect = ""
        self.skipped: list[CompensationSkipped] = []
        self._journal = journal
        self._clock = clock
        self._new_id = new_id
        self._by = f"parent saga {parent.saga}"
        self._reason = f"its step {link.step} is being undone"
        self._unfinished = [_Descendant(parent, link, step_succeeded, is_declared_harmless)]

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
            self._note_outcome_without_steps(saga, "")
            return True
        if run.is_forgotten:
            if read_start_record(run.start).state not in _STATES_WITHOUT_SKIPS:
                step = StepId(f"a step of child saga {run.start.saga}")
                self.skipped.append(CompensationSkipped(step, "an operator", "details were purged"))
            self._note_outcome_without_steps(saga, read_start_record(run.start).state)
            return True
        saga.run = run
        state = saga.state
        while True:
            await catch_up(self._journal, run, state)
            if state.done is not None:
                self._take_outcome(saga, run, state.done)
                return True
            request = self._cancellation(saga)
            if request is None or request.event is None:
                saga.blocked = _explain_blocked(saga.link.saga, state)
                return False
            request = await end_if_unstarted(self._journal, run, state, request)
            entry = self._encode(request.events, run.start.run, state.entries)
            end_ms = self._clock.now_ms() if isinstance(request.event, SagaFinished) else None
            recorded = await self._journal.append(
                run.start.run, state.entries, entry, ended_ms=end_ms
            )
            if recorded is None:
                return False  # purged meanwhile; the next call reads the state kept with its id
            saga.is_cancel_requested |= recorded == entry

    def _cancellation(self, saga: _Descendant) -> interventions.InterventionResult | None:
        """Validate the saga's cancellation; return None if that is unnecessary."""
        if not saga.cancel:
            return None
        if saga.state.parked:
            return interventions.compensate(saga.state, self._by, self._reason)
        if saga.is_cancel_requested:
            return None
        return interventions.cancel(saga.state, self._by, self._reason)

    def _take_outcome(self, saga: _Descendant, run: SagaRun, done: SagaFinished) -> None:
        for skipped in done.skipped:
            step = StepId(f"{skipped.step} of child saga {run.start.saga}")
            self.skipped.append(msgspec.structs.replace(skipped, step=step))
        if done.state is not SagaState.COMPLETED:
            self._note_outcome_without_steps(saga, done.state)
            return
        state = saga.state
        if name := find_effect(state, is_declared_harmless=saga.is_declared_harmless):
            self._note_effect(saga, f"has completed, and its step {name} is not undone")
        cancel = saga.cancel and state.pivot is None
        for step, links in state.children.attached.items():
            is_harmless = saga.is_declared_harmless or declares_no_effect(state.steps[step])
            self._unfinished += [
                _Descendant(run.start, link, True, is_harmless, cancel) for link in links.values()
            ]

    def _note_outcome_without_steps(self, saga: _Descendant, state: str) -> None:
        """Assume an effect if a saga counts as completed, but no journal shows its steps."""
        if saga.is_declared_harmless:
            return
        if state == SagaState.COMPLETED:
            self._note_effect(saga, "has completed, and the record of its steps was purged")
        elif saga.step_succeeded and saga.link.step.startswith(CHILD_STEP_PREFIX):
            # Its id has expired, or an operator has stated the result of its call.
            self._note_effect(saga, "counts as completed, and the log does not show its effects")

    def _note_effect(self, saga: _Descendant, text: str) -> None:
        self.effect = self.effect or f"child saga {saga.link.saga} {text}"

    async def _prevent_start(self, saga: _Descendant) -> SagaRun | None:
        """Record a linked child that never started as compensated; return the run under its id.

        A process that lost the parent between the link and the start may still be alive. Its start
        then finds the id in use.
        """
        link = saga.link
        parent = saga.parent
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
        entry = self._encode((SagaFinished(SagaState.COMPENSATED, cause=cause),), run, 0)
        return await self._journal.start_saga(start, entry, ended_ms=self._clock.now_ms())

    def _encode(self, events: tuple[JournalEvent, ...], run: RunId, number: int) -> bytes:
        entry = JournalEntry(WriterToken(secrets.token_hex(8)), self._clock.now_ms(), events)
        return codec.encode_entry(entry, run=run, number=number)


async def choose_remote_id(journal: Journal, remote: RemoteDefinition, call: str) -> str:
    """Return the id for a remote saga that a step or compensation starts without one.

    A repeated attempt finds the saga of the previous one. If that saga failed and was undone, the
    attempt gets the next number: otherwise no retry could succeed. A refusal is final.
    """
    latest: SagaRun | None = None
    count = 0
    stride = 1
    while stride:  # an exponential search, since a compensation may be retried for days
        if (run := await find_run(journal, f"{call}:{count + stride - 1}")) is None:
            stride //= 2
        else:
            latest = run
            count += stride
            stride *= 2
    if latest is None or await _has_failed(journal, remote, latest):
        return f"{call}:{count}"
    return latest.start.saga


async def _has_failed(journal: Journal, remote: RemoteDefinition, run: SagaRun) -> bool:
    done = await find_compensated_end(journal, run)
    return done is not None and remote.find_refusal(done) is None


def _explain_blocked(saga: str, state: SagaJournalState) -> str:
    if state.parked:
        return f"child saga {saga} is parked and cannot be cancelled"
    if state.state is SagaState.FAILED_TO_COMPENSATE:
        return f"child saga {saga} failed to compensate"
    return ""
