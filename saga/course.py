"""The state of a saga, folded from the events of its journal.

`SagaJournalState.apply` is the only code in which a journal event changes state, whether it was
read or is about to be written. It needs neither the saga function nor the definitions, so any
reader of a journal can determine the state of its saga.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

import msgspec

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.model import TransactionId
from syncpoint.saga.children import Children
from syncpoint.saga.events import Action
from syncpoint.saga.model import (
    Awaited,
    CancelRequested,
    Cause,
    ChildBlocked,
    ChildEnded,
    ChildLinked,
    ChildRecord,
    Compensating,
    CompensationEnded,
    CompensationStarted,
    DeclaredError,
    Done,
    Ended,
    Entry,
    Failed,
    FormatMarker,
    JournalEvent,
    Manner,
    Operation,
    Owner,
    Parked,
    Progress,
    Received,
    Resting,
    Result,
    Resumed,
    Retried,
    Sent,
    SentId,
    SetAside,
    Skipped,
    Slept,
    Started,
    State,
    StepAnswer,
    StepFailure,
    StepId,
    Validated,
    Version,
)


class Work:
    """The state of a step's forward action or of its compensation.

    Attributes:
        is_durable: The journal holds the start of the current attempt.
        called: The current attempt may have taken effect.
        fenced: The current attempt has not taken effect and no longer can.
        failures: The number of failures since an operator last resumed the saga.
        counted_failures: The number of those failures that use up an attempt.
        in_flight: The action that this owner's engine is performing for the operation.
    """

    __slots__ = ("attempt", "called", "closed", "counted", "failures", "out", "stands")

    def __init__(self, attempt: TransactionId | None, *, standing: bool) -> None:
        self.failures = 0
        self.counted = 0
        self.out: Action | None = None
        self.begin(attempt, standing=standing)

    def begin(self, attempt: TransactionId | None, *, standing: bool) -> None:
        """Start a new attempt. One that was read from the journal may already have been called."""
        self.attempt = attempt
        self.stands = standing
        self.called = standing
        self.closed = False

    def stand(self, attempt: TransactionId | None) -> None:
        """Note that this owner's start event is durable, so the first call may be made."""
        self.attempt = attempt
        self.stands = True


class Step:
    """The state of one call of a step.

    Attributes:
        position: The position of its start event in the journal.
        ended_at: The position of its end event, if it succeeded.
        result: Set once the step is known to have taken effect.
        in_doubt: An earlier call may have taken effect, whatever a later one returns.
        undone: No effect of the step remains, or its compensation was skipped.
        fence_after: The number of events that must be durable before the step is fenced.
    """

    __slots__ = (
        "answer",
        "close_after",
        "declared",
        "ended_at",
        "failure",
        "has_ended",
        "is_given_up",
        "is_parked",
        "place",
        "result",
        "started",
        "undo",
        "undone",
        "unsure",
        "work",
    )

    def __init__(self, started: Started, position: int, *, standing: bool) -> None:
        self.started = started
        self.place = position
        self.work = Work(started.attempt, standing=standing)
        self.undo: Work | None = None
        self.unsure = standing
        self.result: bytes | None = None
        self.declared: DeclaredError | None = None
        self.failure: StepFailure | None = None
        self.answer: StepAnswer | None = None
        self.ended_at: int | None = None
        self.has_ended = False
        self.is_given_up = False
        self.is_parked = False
        self.undone = False
        self.close_after: int | None = None

    @property
    def id(self) -> StepId:
        return self.started.step

    @property
    def manner(self) -> Manner:
        return self.started.kind.manner

    def of(self, operation: Operation) -> Work | None:
        return self.work if operation is Operation.STEP else self.undo


class Course:
    """The state of a saga according to its journal."""

    def __init__(self) -> None:
        self.steps: dict[StepId, Step] = {}
        self.open: dict[StepId, Step] = {}
        """The steps whose outcome is not yet in the journal."""
        self.stirred: dict[StepId, Step] = {}
        """The steps whose next action may have changed since the state machine last checked."""
        self._left: dict[StepId, Step] = {}
        self._succeeded: list[Step] = []
        """In order of completion, without those that `take_compensable` has returned."""
        self.cause: Cause | None = None
        """The reason for compensation; None while the saga runs forward."""
        self.skipped: list[Skipped] = []
        self.parked = ""
        """The reason why the saga function is parked; empty if it is not."""
        self.done: Done | None = None
        self.pivot: Step | None = None
        """The pivot step once it has started; None again if it failed."""
        self.sent: dict[SentId, Sent] = {}
        """The events that were sent to the saga."""
        self.unheard: dict[SentId, Sent] = {}
        """The sent events that the saga function has not received."""
        self.set_aside: set[SentId] = set()
        """The sent events that the saga function received and could not decode."""
        self.shapes: dict[str, bytes] = {}
        """The schema that the saga function last expected, by event name."""
        self.progress: bytes | None = None
        self.resting: Resting | None = None
        """The events and the time that the saga function waits for while no step runs."""
        self.children = Children()
        self.entries = 0
        """The number of entries that `apply_entries` has read."""
        self.has_marker = False
        self.is_marker_written = False
        self._places = 0

    @classmethod
    def read(cls, entries: Iterable[Entry]) -> Course:
        """Fold the entries of a journal, starting with its first one."""
        state = cls()
        state.take(entries)
        return state

    def take(self, entries: Iterable[Entry]) -> None:
        """Apply the entries that follow those already read."""
        for entry in entries:
            self.entries += 1
            for event in entry.events:
                self.apply(event, standing=True)

    @property
    def is_past_pivot(self) -> bool:
        return self.pivot is not None and self.pivot.has_ended

    @property
    def is_in_pivot(self) -> bool:
        return self.pivot is not None and not self.pivot.has_ended

    @property
    def state(self) -> State:
        if self.done is not None:
            return self.done.state
        if self.cause is None:
            return State.RUNNING
        if self.children.blocked:
            return State.FAILED_TO_COMPENSATE
        remaining = self.left()
        is_blocked = any(step.is_parked for step in remaining) and all(
            step.is_parked or (step.has_ended and step.undo is None) for step in remaining
        )
        return State.FAILED_TO_COMPENSATE if is_blocked else State.COMPENSATING

    def left(self) -> list[Step]:
        """Return the steps that may have an effect to undo if the saga is compensated."""
        return list(self._left.values())

    @property
    def is_undone(self) -> bool:
        """True if no step remains to be undone."""
        return not self._left

    def compensable(self) -> list[Step]:
        """Return, once each, the successful steps whose compensation may start now.

        Step B depends on A if A had ended when B started, and A's compensation waits for B's.
        """
        if self.children.attached:
            return []
        newest = next(reversed(self._left.values())).place if self._left else 0
        ready = []
        while self._succeeded:
            step = self._succeeded[-1]
            if not step.undone and step.undo is None:
                if step.ended_at is None or step.ended_at <= newest:
                    break
                ready.append(step)
            self._succeeded.pop()
        return sorted(ready, key=_place)

    def apply(self, event: JournalEvent, *, standing: bool) -> None:
        """Apply the next journal event. `durable` is False if it has yet to be written.

        Raises:
            ProtocolError: The event refers to a step that never started.
        """
        self._places += 1
        if isinstance(event, _GOING_ON):
            self.resting = None
        match event:
            case Started():
                step = Step(event, self._places, standing=standing)
                self.steps[event.step] = self.open[event.step] = step
                self.stirred[event.step] = self._left[event.step] = step
                if event.kind.pivot:
                    self.pivot = step
            case Ended():
                self._ended(event)
            case Retried(_, operation, attempt):
                self.work(event.step, operation).begin(attempt, standing=standing)
            case Failed():
                self._failed(event)
            case CompensationStarted():
                step = self.step(event.step)
                step.undo = Work(event.attempt, standing=standing)
                step.result, step.answer = event.result, event.answer
            case CompensationEnded():
                self._undo(self.step(event.step))
            case Compensating(cause):
                self.cause, self.parked = cause, ""
                for step in self.left():
                    self._undo_if_harmless(step)
                self.stirred = dict(self.steps)
            case ChildLinked() | ChildBlocked() | ChildEnded():
                self._apply_child(event, standing=standing)
            case Skipped():
                self._skip(event)
            case Parked(reason, None):
                self.parked = reason
            case Parked(_, str() as step_id):
                self.step(step_id).is_parked = True
            case Resumed():
                self._resume()
            case Done():
                self.done = event
            case FormatMarker():
                self.has_marker = True
                self.is_marker_written |= standing
            case Owner():
                self.parked = ""
            case _:
                self._note(event)

    def _note(self, event: JournalEvent) -> None:
        match event:
            case Sent() if event.id not in self.sent:
                self.sent[event.id] = self.unheard[event.id] = event
            case Awaited(_, name, schema):
                self.shapes[name] = schema
            case Received(_, sent):
                if self.unheard.pop(sent, None) is None:
                    raise ProtocolError(f"event {sent[0]} was received, but never sent")
            case Progress(value):
                self.progress = value
            case Resting():
                self.resting = event
            case SetAside(sent):
                self.set_aside.add(sent)
            case Sent() | Validated() | Slept() | Version() | CancelRequested():
                pass  # the state machine handles these

    def name_attempts(
        self, events: Iterable[JournalEvent], generate_id: Callable[[], TransactionId]
    ) -> tuple[JournalEvent, ...]:
        """Return the events for writing, with a new id for each transaction that they start."""
        named: list[JournalEvent] = []
        for event in events:
            if (
                isinstance(event, (Started, Retried, CompensationStarted))
                and self.steps[event.step].manner is Manner.TRANSACTIONAL
            ):
                event = msgspec.structs.replace(event, attempt=generate_id())
            named.append(event)
        return tuple(named)

    def withdraw(self, step: StepId) -> None:
        """Remove a step whose `StepStarted` event was never written."""
        if self.open.pop(step, None) is None:
            raise ProtocolError(f"step {step} has ended, and cannot be withdrawn")
        del self._left[step]
        self.stirred.pop(step, None)
        if self.pivot is self.steps.pop(step):
            self.pivot = None

    def stir(self) -> list[Step]:
        """Return the dirty steps in start order, and clear the set."""
        stirred, self.stirred = self.stirred, {}
        return sorted(stirred.values(), key=_place)

    def step(self, step: StepId) -> Step:
        """Return a step that the caller will modify, and mark it dirty."""
        state = self.steps.get(step)
        if state is None:
            raise ProtocolError(f"step {step} is in the journal, but never started")
        self.stirred[step] = state
        return state

    def work(self, step: StepId, operation: Operation) -> Work:
        operation_state = self.step(step).of(operation)
        if operation_state is None:
            raise ProtocolError(f"the {operation} of {step} is in the journal, but never started")
        return operation_state

    def _failed(self, event: Failed) -> None:
        operation_state, step = self.work(event.step, event.operation), self.step(event.step)
        if isinstance(event.failure, DeclaredError):
            step.declared = event.failure
            return
        operation_state.failures += 1
        operation_state.counted += event.counts
        if event.operation is Operation.STEP:
            step.failure, step.unsure = event.failure, True

    def _ended(self, event: Ended) -> None:
        step = self.step(event.step)
        step.has_ended, step.answer = True, event.answer
        self.open.pop(step.id, None)
        if isinstance(event.answer, Result):
            step.ended_at, step.result = self._places, event.answer.value
            self._succeeded.append(step)
        else:
            self._undo(step)
        if step is self.pivot:
            self.stirred = dict(self.steps)  # different rules apply after the pivot
            if step.undone:
                self.pivot = None

    def _undo(self, step: Step) -> None:
        step.undone = True
        self._left.pop(step.id, None)
        if self.children.release(step.id):
            self.stirred = dict(self.steps)

    def _undo_if_harmless(self, step: Step) -> None:
        """Mark an ended step without a compensation as undone, once its children have ended."""
        has_work = step.started.kind.compensatable or step.id in self.children.attached
        if step.has_ended and not has_work:
            self._undo(step)

    def _apply_child(self, record: ChildRecord, *, standing: bool) -> None:
        step = self.step(record.step)
        self.children.apply(record, is_written=standing)
        if self.cause is not None and isinstance(record, ChildEnded):
            self._undo_if_harmless(step)
            if not self.children.attached:
                self.stirred = dict(self.steps)  # their compensations have waited for this

    def _skip(self, event: Skipped) -> None:
        step = self.steps.get(event.step)
        if step is not None and not step.undone and (self.cause is not None or step.undo):
            self._undo(self.step(event.step))
            self.skipped.append(event)

    def _resume(self) -> None:
        self.parked = ""
        self.stirred = dict(self.steps)
        for step in self.steps.values():
            step.is_parked = False
            if step.undo is not None:
                step.undo.failures = step.undo.counted = 0


_GOING_ON = (Started, Ended, Slept, Received, Compensating, Done)
"""The events that invalidate the last `SagaIdle`."""


def _place(step: Step) -> int:
    return step.place
