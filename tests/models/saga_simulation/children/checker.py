"""Check each journal entry and each effect of a tree of sagas, at the moment that it happens."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from syncpoint.coordinator.values.stored import to_plain
from syncpoint.saga.core.model import UNLOADED, ChildLinked, JournalEntry, SagaState, StepResult
from syncpoint.saga.core.state import SagaJournalState, StepState

INVARIANTS = {
    "cancellation": "no step starts within a timeout that has expired",
    "health": "a saga or a step is undone only for a reason in the application or from an operator",
    "parking": "a step is parked only after a bug",
    "disclosure": "a saga fails to compensate exactly if it, or a child that it undid, left work",
    "order": "children end before their parent compensates",
    "effects": "the remaining effects match the saga's final state",
    "refusal": "a remote call raises the caller's own class exactly if its child was declined",
    "pivot": "a remote pivot is not cancelled, and its parent is not undone after it completes",
    "termination": "every saga ends once the faults stop",
    "error": "Syncpoint raises no unexpected exception",
}


class Violation(NamedTuple):
    """An invariant does not hold. `name` is one of `INVARIANTS`."""

    name: str
    detail: str

    def __str__(self) -> str:
        return f"{self.name} ({INVARIANTS[self.name]}): {self.detail}"


class Checker:
    """Follows every journal, also after its purge, and keeps the first violation.

    Attributes:
        declined: The sagas whose step `decline` has run.
        stopped: The sagas that an operator has cancelled or terminated, or whose step one failed.
        overruled: The sagas in which an operator has skipped or marked a compensation.
        buggy: The sagas that have hit a bug, which is no reason to compensate them.
        excused: The sagas that have hit a bug under the options "compensate".
        with_cleanup: The sagas whose function has entered a `try` with a step in `finally`.
        leased: The sagas whose step in that `try` has run.
        cleaned: The sagas whose step in that `finally` has run.
        uncovered: The sagas whose cleanup may be lost without notice: the function was parked, and
            its replay may fall short.
        timeouts: By action, the enclosing timeout in each execution of its saga function.
        seen: How often each scenario was reached.
    """

    def __init__(self, detached: set[str]) -> None:
        self.violation: Violation | None = None
        self.seen = Counter[str]()
        self.states: dict[str, SagaJournalState] = {}
        self.effects: dict[str, set[str]] = defaultdict(set)
        self.declined: set[str] = set()
        self.stopped: set[str] = set()
        self.overruled: set[str] = set()
        self.purged: set[str] = set()
        self.buggy: set[str] = set()
        self.excused: set[str] = set()
        self.with_cleanup: set[str] = set()
        self.leased: set[str] = set()
        self.cleaned: set[str] = set()
        self.uncovered: set[str] = set()
        self._taken_back: dict[str, str] = {}
        self.timeouts: dict[str, list[asyncio.Timeout]] = defaultdict(list)
        self._detached = detached
        self._parents: dict[str, tuple[str, ChildLinked]] = {}
        self._failed: set[str] = set()
        """The sagas that have been FAILED_TO_COMPENSATE at some time."""

    def report(self, name: str, detail: str) -> None:
        self.violation = self.violation or Violation(name, detail)

    def list_unfinished(self) -> list[str]:
        return [saga for saga, state in self.states.items() if state.done is None]

    def list_awaited_children(self) -> list[str]:
        """Return the unfinished children for which a step of their parent waits."""
        return [
            child
            for child, (parent, link) in self._parents.items()
            if child in self.list_unfinished() and link.step in self.states[parent].open
        ]

    def is_kept(self, child: str) -> bool:
        """Return whether a saga was called as a child that has no compensation."""
        return child in self._parents and self._parents[child][1].function == "kept"

    def apply_effect(self, saga: str, name: str) -> None:
        self.effects[saga].add(name)
        if self.states[saga].done is not None and saga not in self.stopped | self.overruled:
            self.report("effects", f"{name} took effect after the end of {saga}")

    def undo_effect(self, saga: str, name: str) -> None:
        self.effects[saga].discard(name)

    def take_back(self, child: str, by: str = "") -> None:
        """Check the compensation of a called child. `by` is the remote saga that does the work."""
        if self._taken_back.setdefault(child, by) != by:
            self.report("effects", f"{child} is taken back by two sagas")
        self.seen["a completed child was taken back"] += 1
        self.check_compensation_order(self._parents[child][0], child)
        if self.states[child].state is not SagaState.COMPLETED:
            self.report("effects", f"{child} is taken back, but is {self.states[child].state}")

    def check_refusal(self, child: str, is_refusal: bool) -> None:
        """Check the exception that the call of a compensated remote child has raised."""
        done = self.states[child].done
        was_declined = bool(done and done.cause and b'"error":"Declined"' in done.cause.value)
        is_direct = was_declined and done.cause.step == "decline" and child not in self.purged
        if (is_refusal and not was_declined) or (is_direct and not is_refusal):
            self.report("refusal", f"{child} has ended with {done}; refusal: {is_refusal}")
        if is_refusal:
            is_pivot = self._parents[child][1].function == "committed"
            self.seen[f"a remote {'pivot' if is_pivot else 'call'} was refused"] += 1

    def _check_remote_pivot(self, saga: str) -> None:
        """Check a saga that begins to compensate."""
        state = self.states[saga]
        for link in self._list_attached(saga):
            child = self.states[link.saga].state
            is_marked = state.steps[link.step].forward.mark or (
                state.done and state.done.terminated
            )
            is_healthy = child in (SagaState.RUNNING, SagaState.COMPLETED)
            if link.function == "committed" and is_healthy and not is_marked:
                self.report("pivot", f"{saga} is compensated while {link.saga} is {child}")

    def check_compensation_order(self, saga: str, name: str) -> None:
        """Check that the compensation of the action `name` may start."""
        if saga in self.stopped | self.overruled and self.states[saga].done is not None:
            return
        state = self.states[saga]
        step = next(step for step in state.steps.values() if get_action_name(step) == name)
        # A step that failed or was interrupted waits only for its own children.
        is_rollback = state.cause is not None and isinstance(step.outcome, StepResult)
        for link in self._list_attached(saga):
            must_have_ended = is_rollback or link.step == step.id
            is_running = self.states[link.saga].done is None
            if must_have_ended and is_running and saga not in self.overruled:
                self.report("order", f"{saga} compensates {name} while {link.saga} runs")

    def observe(self, saga: str, entry: JournalEntry) -> None:
        """Check an entry that the log has just stored."""
        state = self.states.setdefault(saga, SagaJournalState())
        had_cause, was_parked = state.cause is not None, bool(state.parked)
        state.apply_entries([entry])
        for link in state.children.links.values():
            self._parents.setdefault(link.saga, (saga, link))
        if UNLOADED in entry.events and state.open:
            self.seen["a parent was unloaded while it waited"] += 1
        if state.state is SagaState.FAILED_TO_COMPENSATE:
            self._failed.add(saga)
        if state.parked and not was_parked and saga in self.list_awaited_children():
            self.seen["an awaited child was parked"] += 1
        cause = state.cause or (state.done and state.done.cause)
        if cause and not had_cause and was_parked:
            self.uncovered.add(saga)
        if cause and not had_cause:
            self._check_remote_pivot(saga)
        if cause and not had_cause and not self._has_reason_to_compensate(saga):
            self.report("health", f"{saga} is compensated because of {cause}")
        for step in state.steps.values():
            if step.failure is not None and step.declared is None and step.compensation is not None:
                self._check_failure(saga, step)
        for step in state.parked_steps:
            if saga not in self.buggy:
                self.report("parking", f"{step.id} of {saga} is parked because of {step.failure}")
        if state.done is not None:
            self._check_end(saga, state.done.state)

    def _check_failure(self, saga: str, step: StepState) -> None:
        """Check a step that is undone after a failure, which its saga function may catch."""
        is_stopped = self._is_interrupted(step) or self.states[saga].cause or saga in self.stopped
        if not (is_stopped or saga in self.excused or get_action_name(step) in self._failed):
            self.report("health", f"{step.id} of {saga} is undone because of {step.failure}")

    def _has_reason_to_compensate(self, saga: str) -> bool:
        children = (self.states[link.saga].state for link in self._list_attached(saga))
        return (
            saga in self.declined | self.excused | self.stopped | self.overruled
            or any(state in (SagaState.COMPENSATING, SagaState.COMPENSATED) for state in children)
            or self._has_failed_descendant(saga)
            or self._is_unwanted(saga)
        )

    def _has_failed_descendant(self, saga: str) -> bool:
        children = [link.saga for link in self._list_attached(saga)]
        return any(
            child in self._failed or self._has_failed_descendant(child) for child in children
        )

    def _is_unwanted(self, saga: str) -> bool:
        """Return whether an ancestor is undoing the step from which the saga descends."""
        if saga not in self._parents:
            return False
        parent, link = self._parents[saga]
        state = self.states[parent]
        if saga in self._detached:
            return False
        if state.cause or self._is_interrupted(state.steps[link.step]) or parent in self.stopped:
            return True
        is_revocable = state.state is SagaState.COMPLETED and state.pivot is None
        return is_revocable and self._is_unwanted(parent)

    def _is_interrupted(self, step: StepState) -> bool:
        """Return whether a timeout has cancelled the step, which the journal does not record."""
        has_expired = any(timeout.expired() for timeout in self.timeouts[get_action_name(step)])
        return has_expired and not isinstance(step.outcome, StepResult)

    def _list_attached(self, saga: str) -> list[ChildLinked]:
        links = self.states[saga].children.links.values()
        return [link for link in links if link.saga in self.states.keys() - self._detached]

    def _list_undone(self, saga: str) -> Iterator[str]:
        """Yield the descendants that an ended saga had to stop."""
        state = self.states[saga]
        for link in self._list_attached(saga):
            if state.cause is not None or state.steps[link.step].compensation is not None:
                yield from self._list_subtree(link.saga)

    def _list_subtree(self, saga: str) -> Iterator[str]:
        yield saga
        if self.states[saga].state is SagaState.COMPLETED and saga not in self.purged:
            for link in self._list_attached(saga):
                yield from self._list_subtree(link.saga)

    def _check_end(self, saga: str, outcome: SagaState) -> None:
        self._count_end(saga, outcome)
        if outcome is SagaState.FAILED_TO_COMPENSATE:
            is_unclean = saga in self.with_cleanup - self.cleaned
            lacks_cleanup = is_unclean or self._has_interrupted_cleanup(saga)
            is_overruled = saga in self.stopped | self.overruled
            if not (is_overruled or lacks_cleanup or self._has_failed_descendant(saga)):
                self.report("disclosure", f"{saga} is {outcome}, although nothing failed")
            return
        state = self.states[saga]
        for child in self._list_undone(saga):
            done = self.states[child].done
            if done is not None and not self.states[child].steps:
                continue  # even if it was terminated in the queue, it has left no work
            if done is None and saga not in self.overruled:
                self.report("order", f"{saga} is {outcome} while {child} runs")
            elif done is not None and done.state is SagaState.FAILED_TO_COMPENSATE:
                self.report("disclosure", f"{saga} is {outcome}, but {child} is {done.state}")
        for link in self._list_attached(saga):
            is_completed = self.states[link.saga].state is SagaState.COMPLETED
            if link.function == "called" and is_completed and saga not in self.overruled:
                is_kept = link.saga not in self._taken_back
                if is_kept == state.steps[link.step].undone:
                    self.report("effects", f"{saga} is {outcome}; {link.saga} is kept: {is_kept}")
            is_undone = state.steps[link.step].undone and saga not in self.overruled
            if self.is_kept(link.saga) and is_completed and is_undone and self.effects[link.saga]:
                self.report("effects", f"{saga} is {outcome}, but the work of {link.saga} stays")
        if saga in self.leased - self.cleaned - self.uncovered:
            self.report("effects", f"{saga} is {outcome} without its step in `finally`")
        expected = {
            get_action_name(step)
            for step in state.steps.values()
            if outcome is SagaState.COMPLETED
            and step.started.name in ("work", "pivot")
            and isinstance(step.outcome, StepResult)
        }
        if (remaining := self.effects[saga]) != expected:
            detail = f"{saga} is {outcome} with {sorted(remaining)}, not {sorted(expected)}"
            self.report("effects", detail)

    def _has_interrupted_cleanup(self, saga: str) -> bool:
        """Return whether a cleanup step has no recorded outcome, so that it may not have run."""
        steps = self.states[saga].steps.values()
        return any(step.started.name == "clean_up" and step.outcome is None for step in steps)

    def _count_end(self, saga: str, outcome: SagaState) -> None:
        state, seen = self.states[saga], self.seen
        seen[f"{'a child' if saga in self._parents else 'an order'} was {outcome}"] += 1
        if saga in self.buggy:
            seen[f"a saga with a bug was {outcome}"] += 1
        if saga in self.excused:
            seen[f"a saga that compensates on bugs was {outcome}"] += 1
        if saga in self.leased - self.cleaned:
            seen["a saga ended without its cleanup"] += 1
        if saga in self._parents and self._parents[saga][1].function == "committed":
            seen[f"a remote pivot was {outcome}"] += 1
        for child in self._list_undone(saga):
            ended = self.states[child].state
            is_purged = child in self.purged
            seen[f"a parent undid a {'purged ' * is_purged}child that was {ended}"] += 1
            if ended is SagaState.FAILED_TO_COMPENSATE and state.cause is None:
                seen["a function returned after its child failed to compensate"] += 1
            if self.is_kept(child) and ended is SagaState.COMPLETED:
                seen["a parent could not undo a completed child"] += 1
            if self._parents[child][0] != saga:
                seen["a parent undid the child of a completed child"] += 1
        for link in state.children.links.values():
            child_state = self.states.get(link.saga)
            if link.detached and state.cause and child_state and child_state.done is None:
                seen["a detached child outlived its compensated parent"] += 1


def get_action_name(step: StepState) -> str:
    """Return the name of the action for which the step was called, if it takes one."""
    return to_plain(step.started.arguments).get("name", "")
