"""What must hold for sagas whatever happens, by the names of docs/design.md section 3.

The world reports what really happened: a step or a compensation took effect, a function was told
something, a journal got an entry, a caller heard an end. Nothing here looks at a worker. A broken
property raises `Violation` at the moment it is broken, or when everything has come to rest.
"""

from __future__ import annotations

from collections import Counter

from syncpoint.saga.core.model import (
    CancelRequested,
    CompensationSkipped,
    EventReceived,
    EventSent,
    JournalEntry,
    OperationKind,
    SagaFinished,
    SagaState,
    SentEventId,
    StepEnded,
    StepId,
    StepMode,
    StepOutcome,
    StepResult,
    StepStarted,
)
from tests.saga_simulation.plans import Plan, Spec

INVARIANTS = {
    "I3": "irrevocability: an entry is written once, by one owner after the other, the end last",
    "I4": "truthful acknowledgement: only what stands is told, and the same to everybody",
    "I6": "completion: after healing every saga ends, or is parked for a cause",
    "I10": "a step is recorded before its effect and once; exactly once or under one key; what "
    "failed or was given up is undone, in reverse order, and nothing after the pivot",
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
    """Watches one run of a saga."""

    def __init__(self, run: str, plan: Plan) -> None:
        self.run = run
        self.plan = plan
        self.done: SagaFinished | None = None
        self.is_deleted = False
        self.may_park = False
        """Something failed past the pivot, which only new code can mend."""
        self.effects: dict[StepId, list[float]] = {}
        self.undone: dict[StepId, list[float]] = {}
        self.asked_after: dict[StepId, tuple[StepId, ...]] = {}
        self.answers: dict[StepId, StepOutcome] = {}
        self.skipped: set[StepId] = set()
        self.sent: list[SentEventId] = []
        self.received: set[SentEventId] = set()
        self.seen: Counter[str] = Counter()
        self._started: set[StepId] = set()
        self._is_cancelled = False

    def _break(self, name: str, detail: str) -> None:
        raise Violation(name, f"run {self.run[-4:]}: {detail}")

    @property
    def pivot(self) -> StepId | None:
        """The pivot that took effect."""
        return next((s for s in self.effects if self.plan.steps[s].kind.pivot), None)

    # While it goes on.

    def wrote(self, entry: JournalEntry, asked_after: dict[StepId, tuple[StepId, ...]]) -> None:
        """An entry stands; its writer's function asked for each step after such results."""
        if self.is_deleted:
            self._break("I3", "an entry was written after the run was deleted")
        for event in entry.events:
            if self.done is not None:
                self._break("I3", f"{event} was written after the end")
            match event:
                case StepStarted(step, kind=kind):
                    if step in self._started:
                        self._break("I10", f"step {step} was recorded twice")
                    beside = self._started - self.answers.keys()
                    if any(kind.pivot or self.plan.steps[each].kind.pivot for each in beside):
                        self._break("I10", f"{step} started beside {beside}, one of them a pivot")
                    if kind.pivot and self._is_cancelled:
                        self._break("I4", f"pivot {step} started after a cancellation stood")
                    self._started.add(step)
                    self.asked_after[step] = asked_after[step]
                case StepEnded(step):
                    if step in self.answers:
                        self._break("I10", f"the end of step {step} was recorded twice")
                    self.answers[step] = event.outcome
                    if not isinstance(event.outcome, StepResult):
                        self.may_park |= self.pivot is not None
                        self._check_undone(step, "where its end says otherwise")
                case EventSent():
                    if event.id in self.sent:
                        self._break("events", f"{event.id} was sent twice")
                    self.sent.append(event.id)
                case EventReceived(_, sent):
                    self._check_received(sent)
                case CancelRequested():
                    self._is_cancelled = not self._has_pivot_started
                case CompensationSkipped(step):
                    self.skipped.add(step)
                case SagaFinished():
                    self.done = event

    def _check_received(self, sent: SentEventId) -> None:
        if sent in self.received or sent not in self.sent:
            self._break("events", f"{sent} was received twice, or never sent")
        before = [each for each in self.sent[: self.sent.index(sent)] if each[0] == sent[0]]
        if not set(before) <= self.received:
            self._break("events", f"{sent} was received before {before}")
        self.received.add(sent)
        self.seen["received an event"] += 1

    @property
    def _has_pivot_started(self) -> bool:
        return any(self.plan.steps[step].kind.pivot for step in self._started)

    def took_effect(self, spec: Spec, operation: OperationKind, now: float) -> None:
        """A step, or its compensation, has done its work."""
        step = StepId(spec.name)
        is_exact = spec.kind.mode is not StepMode.PLAIN
        if step not in self._started:
            self._break("I10", f"step {step} took effect before its start was recorded")
        if operation is OperationKind.COMPENSATION:
            if self.pivot is not None and step not in self.undone:
                self._break("I10", f"{step} was compensated after the pivot's effect")
            if is_exact and step in self.undone:
                self._break("I10", f"{step} was compensated twice")
            if is_exact and step not in self.effects:
                self._break("I10", f"{step} was compensated but never happened")
            self.undone.setdefault(step, []).append(now)
            return
        if is_exact and step in self.effects:
            self._break("I10", f"{step} took effect twice")
        if is_exact and (step in self.undone or self.done is not None):
            self._break("I10", f"{step} took effect after its compensation or the saga's end")
        self.effects.setdefault(step, []).append(now)

    def compensates_with(self, spec: Spec, result: bytes | None) -> None:
        if result is None and spec.kind.mode is not StepMode.PLAIN:
            self._break("I10", f"the compensation of {spec.name} is not told what the step did")

    def calls_what_is_closed(self, step: StepId) -> None:
        self._break("I6", f"the saga's owner waits for {step}, which can never happen any more")

    def asked(self, step: StepId, after: tuple[StepId, ...]) -> None:
        """A saga function asks for a step at a replay: it has to be as it was."""
        known = self.asked_after.get(step, after)
        if known != after:
            self._break("order", f"{step} is asked for after {after}, and was after {known}")

    def _check_undone(self, step: StepId, when: str) -> None:
        spec = self.plan.steps[step]
        happened, undone = step in self.effects, step in self.undone
        if happened and not undone and not spec.kind.harmless and step not in self.skipped:
            self._break("I10", f"the effect of {step} stands {when}")

    def tells(self, done: SagaFinished) -> None:
        if self.done is None or self.done != done:
            self._break("I4", f"{done.state} was told, but {self.done} stands")

    # When everything is at rest.

    def check_end(self, parked: str) -> None:
        done = self.done
        if done is None:
            if not (parked and self.may_park):
                self._break("I6", f"the saga has not ended; parked: {parked or 'no'}")
            return
        self.seen[str(done.state)] += 1
        if done.state is SagaState.COMPLETED:
            self._check_completed()
        else:
            self._check_compensated(done)

    def _check_completed(self) -> None:
        if self._is_cancelled:
            self._break("I4", "the saga completed although a cancellation stood in time")
        if self.skipped:
            self._break("I4", "the saga completed although a compensation was skipped")
        for step in self._started:
            answer = self.answers.get(step)
            if isinstance(answer, StepResult):
                if step not in self.effects:
                    self._break("I10", f"{step} has a result and no effect")
                if step in self.undone:
                    self._break("I10", f"{step} ended well and was compensated")
            else:
                self._check_undone(step, "in a completed saga that did not get its result")

    def _check_compensated(self, done: SagaFinished) -> None:
        if self.pivot is not None:
            self._break("I10", f"the saga went back after its pivot {self.pivot}")
        left = {s for s in self.skipped if s in self.effects and s not in self.undone}
        if left and (done.state is SagaState.COMPENSATED or left - {s.step for s in done.skipped}):
            self._break("I4", f"{done.state} was told, but the effect of {left} was left")
        for step in self._started:
            self._check_undone(step, f"in a saga that is {done.state}")
            for former in self.asked_after.get(step, ()):
                self._check_order(former, step)

    def _check_order(self, former: StepId, latter: StepId) -> None:
        first, then = self.undone.get(latter), self.undone.get(former)
        if first and then and then[0] < first[0]:
            self._break("I10", f"{former} was compensated before {latter}, which came after it")
