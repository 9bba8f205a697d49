"""Saga invariants, named as in docs/internals/design.md.

The world reports what actually happened: effects of steps and compensations, commands of the
function, journal entries, and reported outcomes. The checker never inspects a worker. It raises
`Violation` as soon as an invariant breaks, or at the end of the run.
"""

from __future__ import annotations

from collections import Counter

from syncpoint.saga.core.events import CallStep, ReleaseSaga
from syncpoint.saga.core.model import (
    MARKED_AS_FAILED,
    CancelRequested,
    CompensationCause,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    DeclaredError,
    EventReceived,
    EventSent,
    JournalEntry,
    JournalEvent,
    LimitAwaited,
    MarkValidated,
    OperationKind,
    OwnerChanged,
    SagaCompensating,
    SagaFinished,
    SagaState,
    SentEventId,
    StepEnded,
    StepFailure,
    StepId,
    StepMarked,
    StepMode,
    StepOutcome,
    StepResult,
    StepStarted,
)
from syncpoint.saga.core.state import SagaJournalState
from syncpoint.saga.worker.ownership import find_owner
from tests.models.saga_simulation.function import FunctionBug
from tests.models.saga_simulation.plans import Plan, StepSpec

BY_HAND = b'"by hand"'
WRONG_TYPE = b"7"
"""A valid and an invalid result, with which the operator marks steps."""

INVARIANTS = {
    "parking": "a step that parks fails with an undeclared error only after a cancellation",
    "purpose": "by default only a declared exception, a cancellation or a timeout compensates",
    "operator": "a marked operation is not called again; a mark never contradicts an exactly-once "
    "operation; a termination lists every effect that remains",
    "I3": "irrevocability: an entry is written once, by one owner after the other, the end last",
    "I4": "truthful acknowledgement: only recorded outcomes are reported, the same to all callers",
    "I6": "completion: after healing every saga ends, or is parked for a cause",
    "I10": "a step is recorded before its effect and once; exactly once or under one key; what "
    "failed or was given up is undone, in reverse order, and nothing after the pivot",
    "admission": "a step that is known never to have been called is not compensated, and a pivot "
    "that waits past the deadline is not called",
    "release": "a worker leaves a saga as parked only if the journal says so, and loads it again "
    "if the journal still names it as the owner",
    "events": "an event that was sent comes once, after those of its name that were sent before",
    "order": "a replay asks for the same steps after the same answers",
    "table": "the protocol table has no hole: every event that can happen is legal",
}


class Violation(Exception):
    """An invariant does not hold. `name` is one of `INVARIANTS`."""

    def __init__(self, name: str, detail: str) -> None:
        super().__init__(f"{name} ({INVARIANTS[name]}): {detail}")
        self.name = name
        self.detail = detail

    def __reduce__(self) -> tuple[type, tuple[str, str]]:
        return Violation, (self.name, self.detail)


class Checker:
    """Checks the invariants for one run of a saga."""

    def __init__(self, run: str, plan: Plan) -> None:
        self.run = run
        self.plan = plan
        self.done: SagaFinished | None = None
        self.is_deleted = False
        self.may_park = False
        """Something failed past the pivot, which only new code can fix."""
        self.effects: dict[StepId, list[float]] = {}
        self.undone: dict[StepId, list[float]] = {}
        self.asked_after: dict[StepId, tuple[StepId, ...]] = {}
        self.outcomes: dict[StepId, StepOutcome] = {}
        self.skipped: set[StepId] = set()
        self.sent: list[SentEventId] = []
        self.received: set[SentEventId] = set()
        self.seen: Counter[str] = Counter()
        self._started: set[StepId] = set()
        self._state = SagaJournalState()
        """The journal as the next owner would read it."""
        self._called: set[StepId] = set()
        self._uncalled: set[StepId] = set()
        """The steps that the owner can know to have never been called."""
        self._promised: set[StepId] = set()
        """The steps for which the journal says so."""
        self._is_cancelled = False
        self._has_cancel_request = False
        self._entries = 0
        self._marked_at: dict[tuple[StepId, OperationKind], int] = {}
        """The number of the entry with each binding mark."""
        self._undone_by_hand: set[StepId] = set()
        self._overruled: set[tuple[StepId, OperationKind]] = set()
        """The operations whose outcome is an operator's."""

    def _fail(self, name: str, detail: str) -> None:
        raise Violation(name, f"run {self.run[-4:]}: {detail}")

    @property
    def pivot(self) -> StepId | None:
        """The pivot that took effect."""
        return next((s for s in self.effects if self.plan.steps[s].kind.pivot), None)

    # Checks during the run.

    def check_release(self, release: ReleaseSaga, member: str, seen: list[JournalEntry]) -> None:
        """Check a release directly, since simulated scans soon take a saga from a live owner."""
        if not seen:
            return  # purged, or never started
        state = SagaJournalState.from_entries(seen)
        if release.parked and not state.parked:
            self._fail("release", "the saga was left as parked, but the park was not written")
        has_other_driver = any(
            isinstance(event, OwnerChanged) and event.member for event in seen[-1].events
        )
        must_load = find_owner(seen).owner == member and not (state.done or has_other_driver)
        if release.is_still_owner != must_load:
            self._fail("release", f"{release} contradicts the journal's owner")

    def check_entry(
        self, entry: JournalEntry, asked_after: dict[StepId, tuple[StepId, ...]]
    ) -> None:
        """Check a new entry; `asked_after` maps each step to the results that preceded its call."""
        if self.is_deleted:
            self._fail("I3", "an entry was written after the run was deleted")
        for event in entry.events:
            if self.done is not None:
                self._fail("I3", f"{event} was written after the end")
            self._check_marks(event, entry)
            self._check_waits(event)
            self._check_parking(event)
            match event:
                case StepStarted(step, kind=kind):
                    if step in self._started:
                        self._fail("I10", f"step {step} was recorded twice")
                    running = self._started - self.outcomes.keys()
                    if any(kind.pivot or self.plan.steps[other].kind.pivot for other in running):
                        self._fail(
                            "I10",
                            f"{step} started concurrently with {running}, one of them a pivot",
                        )
                    if kind.pivot and self._is_cancelled:
                        self._fail("I4", f"pivot {step} started after a cancellation was recorded")
                    self._started.add(step)
                    self.asked_after[step] = asked_after[step]
                case StepEnded(step):
                    if step in self.outcomes:
                        self._fail("I10", f"the end of step {step} was recorded twice")
                    self.outcomes[step] = event.outcome
                    if not isinstance(event.outcome, StepResult):
                        self.may_park |= self.pivot is not None
                        self._check_undone(step, "where its end says otherwise")
                case EventSent():
                    if event.id in self.sent:
                        self._fail("events", f"{event.id} was sent twice")
                    self.sent.append(event.id)
                case EventReceived(_, sent):
                    self._check_received(sent)
                case CancelRequested():
                    self._is_cancelled = not self._has_pivot_started
                case CompensationSkipped(step):
                    self.skipped.add(step)
                case SagaFinished():
                    self.done = event
        self._state.apply_entries([entry])
        self._entries += 1

    def _check_parking(self, event: JournalEvent) -> None:
        match event:
            case CancelRequested():
                self._has_cancel_request = True
                self.seen["cancelled a parked pivot"] += self._state.is_pivot_parked
            case StepEnded(step, StepFailure()) if self.plan.steps[step].kind.parks_after:
                if not self._has_cancel_request:
                    self._fail("parking", f"{step} failed instead of being parked")
            case SagaCompensating(cause) | SagaFinished(cause=CompensationCause() as cause):
                self._check_cause(cause)

    def _check_cause(self, cause: CompensationCause) -> None:
        """Reject a bug as the cause. The invariant "parking" covers the failures of steps."""
        if cause.error == FunctionBug.__name__:
            if self.plan.parks:
                self._fail("purpose", f"the saga is compensated because of {cause}")
            self.seen["compensated a function with a bug"] += self._state.cause is None

    def _check_waits(self, event: JournalEvent) -> None:
        match event:
            case StepStarted(step):
                self._uncalled.add(step)
            case LimitAwaited(step, is_uncalled=True):
                if step in self._called:
                    self._fail("admission", f"{step} was called, and the journal denies it")
                self._promised.add(step)
            case LimitAwaited(step):
                self._promised.discard(step)
            case StepMarked(step, result=bytes()):
                self._uncalled.discard(step)
            case OwnerChanged(member, False) if member:
                self._uncalled &= self._promised
                self._promised.clear()
            case CompensationStarted(step) if step in self._uncalled:
                self._fail("admission", f"{step} is compensated, but was never called")
            case CompensationEnded(step) | StepEnded(step):
                self.seen["gave up a waiting call"] += step in self._promised

    def check_admission(self, call: CallStep, *, is_late: bool) -> None:
        """Check a call that begins after a wait."""
        if is_late and call.started.kind.pivot and call.started.step in self._uncalled:
            self._fail("admission", f"pivot {call.started.step} began after the deadline")

    def _check_marks(self, event: JournalEvent, entry: JournalEntry) -> None:
        forward, backward = OperationKind.STEP, OperationKind.COMPENSATION
        now = entry.clock_ms % 1_000_000_000 / 1000
        match event:
            case StepMarked(step, operation, result) if result == WRONG_TYPE:
                self._marked_at.pop((step, operation), None)  # a retry may discard it
            case StepMarked(step, operation, result):
                self._marked_at.setdefault((step, operation), self._entries)
                if operation is backward and result is not None:
                    self._undone_by_hand.add(step)
                    if self.plan.steps[step].kind.mode is StepMode.PLAIN:
                        self.undone.setdefault(step, []).append(now)
            case MarkValidated(_, _, None):
                self.seen["rejected a result"] += 1
            case StepEnded(step, StepResult(result)) | CompensationStarted(step, result):
                if result == BY_HAND and (step, forward) not in self._overruled:
                    self._overrule(step, forward, self.effects)
                    self.effects.setdefault(step, []).append(now)
                elif result is not None and result != BY_HAND:
                    self.seen["an attempt overtook a mark"] += (step, forward) in self._marked_at
            case StepEnded(step, DeclaredError(value)) if MARKED_AS_FAILED.encode() in value:
                if step not in self.undone:
                    self._overrule(step, forward, self.effects)
                    self.effects.pop(step, None)  # of a plain step, which the operator answers for
            case CompensationEnded(step) if step in self._undone_by_hand - self.undone.keys():
                self._overrule(step, backward, self.undone)
                self.undone[step] = [now]
            case CompensationSkipped(step) if (step, backward) in self._marked_at:
                if len(entry.events) > 1:  # not the operator's own `skip`
                    self._overrule(step, backward, self.undone)

    def _overrule(
        self, step: StepId, operation: OperationKind, effects: dict[StepId, list[float]]
    ) -> None:
        if self.plan.steps[step].kind.mode is not StepMode.PLAIN and step in effects:
            self._fail("operator", f"a mark replaced the committed {operation} of {step}")
        self._overruled.add((step, operation))
        self.seen[f"marked a {operation}"] += 1

    def check_call(self, step: StepId, operation: OperationKind, entries_read: int) -> None:
        """Check a call by a worker that has read this many entries."""
        recorded = self._state.steps.get(step)
        if recorded is not None and not recorded.calls:
            self._fail("admission", f"{step} was called while the journal says that it waits")
        self._called.add(step)
        self._uncalled.discard(step)
        if entries_read > self._marked_at.get((step, operation), entries_read):
            self._fail("operator", f"the {operation} of {step} was called after it was marked")

    def _check_received(self, sent: SentEventId) -> None:
        if sent in self.received or sent not in self.sent:
            self._fail("events", f"{sent} was received twice, or never sent")
        before = [other for other in self.sent[: self.sent.index(sent)] if other[0] == sent[0]]
        if not set(before) <= self.received:
            self._fail("events", f"{sent} was received before {before}")
        self.received.add(sent)
        self.seen["received an event"] += 1

    @property
    def _has_pivot_started(self) -> bool:
        return any(self.plan.steps[step].kind.pivot for step in self._started)

    def check_effect(self, spec: StepSpec, operation: OperationKind, now: float) -> None:
        """Check an effect of a step or of its compensation."""
        step = StepId(spec.name)
        is_exact = spec.kind.mode is not StepMode.PLAIN
        if step not in self._started:
            self._fail("I10", f"step {step} took effect before its start was recorded")
        if (step, operation) in self._overruled:
            if is_exact:
                self._fail("operator", f"the {operation} of {step} committed after its mark")
            return
        if operation is OperationKind.COMPENSATION:
            if self.pivot is not None and step not in self.undone:
                self._fail("I10", f"{step} was compensated after the pivot's effect")
            if is_exact and step in self.undone:
                self._fail("I10", f"{step} was compensated twice")
            if is_exact and step not in self.effects:
                self._fail("I10", f"{step} was compensated but never happened")
            self.undone.setdefault(step, []).append(now)
            return
        if is_exact and step in self.effects:
            self._fail("I10", f"{step} took effect twice")
        has_ended = self.done is not None and self.done.terminated is None
        if is_exact and (step in self.undone or has_ended):
            self._fail("I10", f"{step} took effect after its compensation or the saga's end")
        self.effects.setdefault(step, []).append(now)

    def check_compensation_input(self, spec: StepSpec, result: bytes | None) -> None:
        if result is None and spec.kind.mode is not StepMode.PLAIN:
            self._fail("I10", f"the compensation of {spec.name} did not receive the step's result")

    def report_call_of_fenced_step(self, step: StepId) -> None:
        if (step, OperationKind.STEP) in self._marked_at:
            return  # a worker may not have read the mark yet; see `check_call`
        self._fail("I6", f"the saga's owner waits for {step}, which can never happen any more")

    def check_replayed_step(self, step: StepId, after: tuple[StepId, ...]) -> None:
        """Check that a replay requests the step after the same results as before."""
        known = self.asked_after.get(step, after)
        if known != after:
            self._fail("order", f"{step} is asked for after {after}, and was after {known}")

    def _check_undone(self, step: StepId, when: str) -> None:
        spec = self.plan.steps[step]
        happened, undone = step in self.effects, step in self.undone
        if happened and not undone and not spec.kind.harmless and step not in self.skipped:
            self._fail("I10", f"the effect of {step} remains {when}")

    def check_reported_outcome(self, done: SagaFinished) -> None:
        if self.done is None or self.done != done:
            self._fail("I4", f"{done.state} was reported, but {self.done} is recorded")

    # Checks at the end.

    def check_end(self, parked: str) -> None:
        done = self.done
        if done is None:
            if not (parked and self.may_park):
                self._fail("I6", f"the saga has not ended; parked: {parked or 'no'}")
            return
        if done.terminated is not None:
            self._check_terminated(done)
            return
        self.seen[str(done.state)] += 1
        if done.state is SagaState.COMPLETED:
            self._check_completed()
        else:
            self._check_compensated(done)

    def _check_terminated(self, done: SagaFinished) -> None:
        self.seen["terminated"] += 1
        unlisted = self.effects.keys() - self.undone.keys() - {s.step for s in done.skipped}
        if remaining := [step for step in unlisted if not self.plan.steps[step].kind.harmless]:
            self._fail("operator", f"the termination does not list {sorted(remaining)}")

    def _check_completed(self) -> None:
        if self._is_cancelled:
            self._fail("I4", "the saga completed although a cancellation was recorded in time")
        if self.skipped:
            self._fail("I4", "the saga completed although a compensation was skipped")
        for step in self._started:
            outcome = self.outcomes.get(step)
            if isinstance(outcome, StepResult):
                if step not in self.effects:
                    self._fail("I10", f"{step} has a result and no effect")
                if step in self.undone:
                    self._fail("I10", f"{step} ended well and was compensated")
            else:
                self._check_undone(step, "in a completed saga that did not get its result")

    def _check_compensated(self, done: SagaFinished) -> None:
        if self.pivot is not None:
            self._fail("I10", f"the saga was compensated after its pivot {self.pivot}")
        remaining = {s for s in self.skipped if s in self.effects and s not in self.undone}
        if remaining and (
            done.state is SagaState.COMPENSATED or remaining - {s.step for s in done.skipped}
        ):
            self._fail("I4", f"{done.state} was reported, but the effect of {remaining} remains")
        for step in self._started:
            self._check_undone(step, f"in a saga that is {done.state}")
            for earlier in self.asked_after.get(step, ()):
                self._check_order(earlier, step)

    def _check_order(self, earlier: StepId, later: StepId) -> None:
        first, then = self.undone.get(later), self.undone.get(earlier)
        if first and then and then[0] < first[0] and later not in self.skipped:
            self._fail("I10", f"{earlier} was compensated before {later}, which came after it")
