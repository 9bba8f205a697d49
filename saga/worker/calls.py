"""Keep the calls of one saga's steps and compensations, from their admission to their end."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Set
from contextlib import contextmanager
from dataclasses import dataclass

from syncpoint.coordinator import tracing
from syncpoint.coordinator.engine.engine import TransactionEngine
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.journal import SagaRun
from syncpoint.coordinator.model import SagaStart, TransactionId

from ..core.events import CallCompleted, CallDeferred, CallStep, CallWaiting, FenceStep
from ..core.model import LOCK_STEP, OperationKind, StepAbandoned, StepId, StepMode
from ..core.state import SagaJournalState
from ..replay.context_variables import SagaContext
from ..replay.runner import to_step_failure
from .child_sagas.child_waits import ChildWaits
from .concurrency.admission import Admission
from .row_waits import RowWaits
from .steps.commit_watch import RowWait
from .steps.executor import StepExecutor, StepUnavailable
from .steps.held_entry import HeldEntry


@dataclass(eq=False, repr=False)
class SagaCalls:
    """The calls of one driver. Used on the coordinator's event loop.

    Attributes:
        running: Each call and its task, by step.
        admissions: The calls that have not begun.
        starting_commit: The transaction that started the saga, until its rows are visible.
        hold: While a release of the saga is written, the event before which no call may begin.
        failing: The participants of each step whose last call or fence may have failed to connect.
        stalled: The calls that have failed here because they stalled the event loop.
        released_steps: The steps whose first call has no backoff, since only the previous owner
            was at fault.
        committed: The latest transactional step that this driver has seen commit.
    """

    _start: SagaStart
    starting_commit: TransactionId | None
    _context: SagaContext
    _trace: tracing.SagaSpan
    _transactions: TransactionEngine
    _executor: StepExecutor
    _child_waits: ChildWaits
    row_waits: RowWaits

    def __post_init__(self) -> None:
        self.running: dict[StepId, tuple[CallStep, asyncio.Task[None]]] = {}
        self.admissions: dict[StepId, Admission] = {}
        self.hold: asyncio.Event | None = None
        self.failing: dict[StepId, frozenset[str]] = {}
        self.stalled: tuple[tuple[StepId, OperationKind], ...] = ()
        self.released_steps: Set[StepId] = frozenset()
        self.committed: StepId | None = None
        self._is_closed = False

    def list_awaited_children(self) -> list[SagaRun]:
        """Return the called children for which a call does nothing but wait."""
        children = (self._child_waits.get_awaited(self._start.run, step) for step in self.running)
        return [child for child in children if child is not None]

    def iter_working(self) -> Iterator[asyncio.Task[None]]:
        """Yield the tasks of the calls, except those that only wait for a child."""
        for step, (_, task) in self.running.items():
            if task.cancelling() or self._child_waits.get_awaited(self._start.run, step) is None:
                yield task

    def need_capacity(self) -> bool:
        """Return whether a call does more than wait."""
        return any(
            task not in self.row_waits.tasks
            and task not in self.row_waits.committing
            and call.started.name != LOCK_STEP
            and (step not in self.admissions or not self.admissions[step].is_idle)
            and self._child_waits.get_awaited(self._start.run, step) is None
            for step, (call, task) in reversed(self.running.items())  # the oldest wait first
        )

    def find_failing_participants(self, state: SagaJournalState) -> set[str] | None:
        """Return what the steps that cannot connect need, or None if the saga must stay here.

        The next owner can fence a retry that is running, unless it is of a plain step.
        """
        working = set(self.iter_working())
        for step, (call, task) in self.running.items():
            is_waiting = step in self.admissions and not self.admissions[step].is_admitted
            can_fence = step in self.failing and call.started.kind.mode is not StepMode.PLAIN
            if task in working and not (is_waiting or can_fence or call.started.name == LOCK_STEP):
                return None
        retried = [
            names
            for step, names in self.failing.items()
            if step in state.steps and state.steps[step].current.in_flight is not None
        ]
        return set[str]().union(*retried) if retried else None

    @contextmanager
    def holding(self) -> Iterator[None]:
        """Let no call begin during the block."""
        self.hold = hold = asyncio.Event()
        try:
            yield
        finally:
            self.hold = None
            hold.set()

    def add(self, admission: Admission, task: asyncio.Task[None]) -> None:
        """Add a call whose task has not run yet."""
        call = admission.call
        step = call.started.step
        self.admissions[step] = admission
        self.running[step] = call, task
        if step in self.released_steps:
            self.released_steps -= {step}
            if call.not_before_ms <= self._executor.clock.now_ms():
                admission.end_backoff()

    def begin(self, call: CallStep) -> None:
        """Let a call begin that has had to wait, unless it was dismissed."""
        if (step := call.started.step) in self.admissions:
            self.running[step] = call, self.running[step][1]
            self.admissions[step].begin(call)

    def dismiss_waiting(self) -> Iterator[CallWaiting]:
        """Cancel the calls that only wait, and yield the inputs that tell the next owner so."""
        for step, (call, task) in list(self.running.items()):
            admission = self.admissions.get(step)
            if task.cancelling():
                continue
            if admission is not None and not admission.is_admitted:
                self.remove(step).cancel()
                yield CallWaiting(step, call.operation, None if admission.is_noted else "")
            elif call.started.name == LOCK_STEP and call.operation is OperationKind.STEP:
                self.remove(step).cancel()  # the next owner repeats it

    def remove(self, step: StepId) -> asyncio.Task[None]:
        """Remove a call, so that it will not report its end, and return its task."""
        self.admissions.pop(step, None)
        return self.running.pop(step)[1]

    def close(self) -> None:
        """Cancel all calls without reporting their ends, which leaves them to the next owner."""
        self._is_closed = True
        self._trace.end()
        for _, task in list(self.running.values()):
            task.cancel()

    async def run(
        self, admission: Admission, held: HeldEntry | None, wait_for_rows: RowWait
    ) -> CallCompleted | CallDeferred:
        """Run a call in its task, and return its end. Raises `StepUnavailable`."""
        call = admission.call
        step = call.started.step
        try:
            self._enter_context(call)
            with self._trace.child("step", step=call.started.name, operation=call.operation):
                completion = await self._executor.call(admission, held, wait_for_rows)
        except asyncio.CancelledError as error:
            if self._is_closed or step not in self.running:
                raise  # dropped or dismissed: the call is left to the next owner
            # A step can also raise `CancelledError` by itself, which is an ordinary failure.
            was_stopped = self.running[step][1].cancelling() > 0
            outcome = StepAbandoned() if was_stopped else to_step_failure(error)
            if not was_stopped:
                self._executor.report_failure(self._start, call, error)
            completion = CallCompleted(step, call.operation, outcome, self._executor.clock.now_ms())
        finally:
            self.running.pop(step, None)
            self.admissions.pop(step, None)
        self.failing.pop(step, None)
        if completion.participants is not None:
            self.failing[step] = completion.participants
        return completion

    async def fence(self, action: FenceStep, wait_for_rows: RowWait) -> bytes | None:
        """Try once to fence an operation; see `StepExecutor.fence`."""
        try:
            return await self._executor.fence(self._start, action, wait_for_rows)
        except TransactionError:
            if resource := action.started.kind.resource:
                self.failing[action.started.step] = frozenset([resource])
                self._transactions.reachability.suspect([resource])
            raise

    def _enter_context(self, call: CallStep) -> None:
        """Set the saga's context variables in the task of a call. Raises `StepUnavailable`."""
        try:
            self._context.enter_step(call.started)
        except TransactionError as error:
            raise StepUnavailable(str(error)) from error
