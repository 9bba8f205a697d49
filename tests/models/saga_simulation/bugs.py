"""Planted bugs: each breaks one rule of sagas, and the simulation must detect it.

docs/internals/design.md has the rules. `python -m tests.models.saga_simulation --bug-table` prints
which invariant detects each bug, and after how many seeds.
"""

from __future__ import annotations

import itertools
import math
from typing import Any

from syncpoint.coordinator.log.base import BelowHorizon, Proposal
from syncpoint.coordinator.log.state import JournalState
from syncpoint.coordinator.model import ABORT
from syncpoint.saga.core import interventions, marks, next_action, protocol
from syncpoint.saga.core.events import FunctionRaised, ReportOutcome
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.model import (
    CancelRequested,
    EventSent,
    OperationKind,
    SagaCompensating,
    SagaFinished,
    SagaState,
    StepAbandoned,
    StepEnded,
    WriterToken,
)
from syncpoint.saga.core.next_action import NextAction
from syncpoint.saga.core.protocol import SagaPhase, SagaStateMachine
from syncpoint.saga.core.state import SagaJournalState, StepOperation
from tests.models.saga_simulation.planting import Bug, Change
from tests.models.saga_simulation.services import Database
from tests.models.saga_simulation.worker import Session

_original_next_action, _attempt, _ending = (
    next_action.next_action,
    next_action._next_attempt_action,
    next_action._outcome_unless_applied,
)
_may_have_happened = next_action._may_have_happened


def _replace_next_action(instead: Any) -> tuple[Change, ...]:
    return ((protocol, "next_action", instead),)


_idle_until_ms = vars(SagaStateMachine)["idle_until_ms"].fget


def _idle_without_end(self: SagaStateMachine) -> float:
    return math.inf if _idle_until_ms(self) else 0


# The journal and its writers.


_yield_to = SagaStateMachine._yield_to


def _assume_park_is_written(self: SagaStateMachine, entry: Any) -> None:
    if self.phase is SagaPhase.PARKED:
        self._release(self.journal_state.parked)
    else:
        _yield_to(self, entry)


def _key_by_caller(self: Any, run: Any, step: Any, operation: Any) -> Any:
    return ("order-42", step, operation)


def _append_to_purged_run(self: Any, run: Any, number: int, entry: bytes, **more: Any) -> Any:
    return _append(self, run, number, entry, **more) or entry


_append = JournalState.append


def _one_token_a_member(self: Any, worker: Any, run: Any, **how: Any) -> None:
    _session(self, worker, run, **how)
    self.token = self.core._token = WriterToken(worker.member)


_session = Session.__init__


def _never_overtaken(self: Any, entry: Any) -> bool:
    return False


def _start_as_durable(self: Any, attempt: Any, *, durable: bool) -> None:
    _original_start_attempt(self, attempt, durable=durable)
    self.is_durable = True


_original_start_attempt = StepOperation.start_attempt


def _report_before_durable(self: Any) -> None:
    _original_flush(self)
    if self._appends.is_ending:
        self._emit(ReportOutcome(self._appends.appending[-1]))


_original_flush = SagaStateMachine._flush


def _forget_without_horizon(self: Any, run: Any) -> None:
    self.rows = {key: row for key, row in self.rows.items() if key[0] != run}


# Steps.


def _retry_without_fencing(step: Any, work: Any) -> NextAction:
    action = _attempt(step, work)
    return NextAction.RETRY if action is NextAction.FENCE else action


def _refused_is_aborted(self: Any, run: Any, step: Any, operation: Any, attempt: Any) -> Any:
    outcome = self.world.register.propose(Proposal(attempt, ABORT))
    return None if isinstance(outcome, BelowHorizon) else outcome.record.attachment or None


def _never_called(self: Any, attempt: Any, *, durable: bool) -> None:
    _original_start_attempt(self, attempt, durable=durable)
    self.called = False


def _waiting_counts_as_called(state: Any, step: Any) -> bool:
    return _may_have_happened(state, step) if step.calls else not step.forward.fenced


def _owner_keeps_waits(self: Any, event: Any) -> None:
    self.parked = ""


def _declared_is_definite(state: Any, step: Any) -> bool:
    return step.declared is None and _may_have_happened(state, step)


def _declared_error_skips_fence(state: Any, step: Any) -> Any:
    action, outcome = _original_next_action(state, step)
    if action is NextAction.FENCE and step.compensation is None and step.declared is not None:
        return NextAction.END, step.declared
    return action, outcome


def _ends_before_undone(kind: type) -> Any:
    def instead(state: Any, step: Any) -> Any:
        action, outcome = _original_next_action(state, step)
        return (
            NextAction.END if isinstance(outcome, kind) and state.cause is None else action
        ), outcome

    return instead


def _never_defers_cancellation(state: Any, step: Any) -> bool:
    return False


def _done_with_open_steps(self: Any) -> Any:
    if self.phase is SagaPhase.FORWARD and isinstance(self._outcome, protocol.FunctionReturned):
        return SagaFinished(SagaState.COMPLETED, self._outcome.value)
    return _original_final_event(self)


_original_final_event = SagaStateMachine._final_event


def _fence_before_durable(self: Any, step: Any, operation: Any, work: Any) -> None:
    step.fence_after = 0
    _original_fence(self, step, operation, work)


_original_fence = SagaStateMachine._fence


# Compensation.


def _compensate_without_fencing(state: Any, step: Any) -> Any:
    action, outcome = _original_next_action(state, step)
    if action is NextAction.FENCE and step.compensation is None and state.cause is not None:
        return NextAction.END, None
    return action, outcome


def _one_key_for_both(self: Any, run: Any, step: Any, operation: Any) -> Any:
    return (run, step, OperationKind.STEP)


def _compensate_all_concurrently(self: Any) -> Any:
    return [
        step
        for step in self.steps_to_undo()
        if step.compensation is None and step.ended_at is not None
    ]


def _by_entry(self: Any) -> Any:
    """An end and a start in one entry count as independent."""
    left = self.steps_to_undo()
    newest = max((step.position for step in left), default=0)
    return [s for s in left if s.compensation is None and s.ended_at and s.ended_at >= newest - 1]


def _rejects_nothing(state: Any, command: Any, batch: Any) -> str:
    return ""


def _ignore_rejection(part: str) -> Any:
    def instead(state: Any, command: Any, batch: Any) -> str:
        reason = _original_rejection(state, command, batch)
        return "" if part in reason else reason

    return instead


_original_rejection = next_action.explain_step_rejection


def _pivot_is_exhausted(state: Any, step: Any) -> bool:
    return 0 < step.started.kind.attempts <= step.forward.counted_failures


def _fails_instead_of_parking(state: Any, step: Any) -> bool:
    return bool(step.started.kind.parks_after) or _is_exhausted(state, step)


_is_exhausted = next_action._is_exhausted


def _compensates_bug(self: Any, outcome: Any) -> None:
    if isinstance(outcome, FunctionRaised):
        outcome = FunctionRaised(outcome.cause)
    _handle_function_outcome(self, outcome)


_handle_function_outcome = SagaStateMachine._handle_function_outcome


def _cancels_always(self: Any, event: Any) -> None:
    _original_apply_external(self, event)
    if isinstance(event, CancelRequested) and self.phase is SagaPhase.FORWARD:
        self._start_compensation(protocol.CompensationCause("Cancelled", event.reason))


_original_apply_external = SagaStateMachine._apply_external


def _deadline_ignores_pivot(self: Any) -> bool:
    if self.phase is SagaPhase.FORWARD and self._deadline.has_fired:
        self._deadline.has_fired = False
        self._start_compensation(protocol.CompensationCause("Cancelled", "too late"))
        return True
    return False


def _compensates_past_pivot(self: Any, reason: str) -> None:
    if "past the pivot" in reason:
        self._start_compensation(protocol.CompensationCause("", reason))
    else:
        _park(self, reason)


_park = SagaStateMachine._park


def _skipped_is_compensated(self: Any) -> Any:
    done = _original_final_event(self)
    return done and SagaFinished(
        SagaState.COMPENSATED if done.skipped else done.state, done.result, done.cause
    )


# Replay.


def _runs_the_function_again(self: Any, event: Any) -> None:
    """Make a successor ignore `SagaCompensating`."""
    entries = tuple(
        protocol.JournalEntry(
            e.token, e.clock_ms, tuple(x for x in e.events if not isinstance(x, SagaCompensating))
        )
        for e in event.entries
    )
    _original_on_journal_loaded(self, protocol.JournalLoaded(entries))


_original_on_journal_loaded = SagaStateMachine._on_journal_loaded


def _responses_out_of_order(self: Any, event: Any) -> None:
    _opened_before = event.entries
    _original_on_journal_loaded(self, event)
    history = list(self._history)
    ends = [n for n, item in enumerate(history) if isinstance(item, StepEnded)]
    for first, then in itertools.pairwise(ends):
        if then == first + 1:
            history[first], history[then] = history[then], history[first]
    self._history.clear()
    self._history.extend(history)


def _ignores_divergence(self: Any, expected: Any, command: str = "") -> None:
    """Ignore a divergence from the journal."""


# Events.


def _sends_always(state: Any, sent: Any) -> InterventionResult:
    result = _send(state, sent)
    is_known = result.event is None and not result.is_rejected
    return InterventionResult(result.message, sent) if is_known else result


_send = interventions.send


def _newest_first(self: Any) -> Any:
    arrival = _original_next_event(self)
    if arrival is None:
        return None
    key, sent = arrival
    return key, [
        item for item in self.journal_state.undelivered.values() if item.name == sent.name
    ][-1]


_original_next_event = SagaStateMachine._next_deliverable_event


def _drops_early_events(self: Any, event: Any) -> None:
    if not isinstance(event, EventSent) or event.name in self._events.awaited.values():
        _original_apply_external(self, event)


# Operators.


def _marks_without_fencing(state: Any, step: Any) -> Any:
    if step.result is None:
        step.result = step.forward.marked_result
    return _original_next_action(state, step)


def _ignores_marked_results(state: Any, step: Any) -> None:
    return None


def _lists_ended_steps(state: Any) -> Any:
    return [step for step in state.steps_to_undo() if step.has_ended]


BUGS = (
    Bug(
        "mark-without-fencing",
        "an exactly-once step is fenced before an operator's result is used",
        _replace_next_action(_marks_without_fencing),
    ),
    Bug(
        "calls-marked-step",
        "a marked step is not called again",
        ((next_action, "_next_mark_action", _ignores_marked_results),),
        first_seed=200,
    ),
    Bug(
        "termination-omits-open-steps",
        "a termination lists the steps in flight, which may still take effect",
        ((marks, "list_remaining_steps", _lists_ended_steps),),
    ),
    Bug(
        "keys-by-caller",
        "rows and claims carry the run, not the caller's id",
        ((Database, "key", _key_by_caller),),
    ),
    Bug(
        "append-to-what-is-gone",
        "an entry is written only while the start record exists",
        ((JournalState, "append", _append_to_purged_run),),
    ),
    Bug(
        "one-token-a-member",
        "each takeover generates a new token",
        ((Session, "__init__", _one_token_a_member),),
        first_seed=369,
    ),
    Bug(
        "never-overtaken",
        "a worker stops when it finds another owner's entry",
        ((SagaStateMachine, "_is_overtaken_by", _never_overtaken),),
        first_seed=34,
    ),
    Bug(
        "call-before-it-stands",
        "a step is not called before its start is durable",
        ((StepOperation, "start_attempt", _start_as_durable),),
    ),
    Bug(
        "tell-before-it-stands",
        "the outcome is reported only when it is durable",
        ((SagaStateMachine, "_flush", _report_before_durable),),
    ),
    Bug(
        "rows-without-horizon",
        "rows have a horizon, raised before they are deleted",
        ((Database, "forget", _forget_without_horizon),),
        first_seed=373,
    ),
    Bug(
        "retry-at-once",
        "the next attempt starts after the previous one's abort is recorded",
        ((next_action, "_next_attempt_action", _retry_without_fencing),),
    ),
    Bug(
        "refused-is-aborted",
        "after a rejection below the horizon the claim is read",
        ((Database, "decide", _refused_is_aborted),),
    ),
    Bug(
        "successor-trusts-nothing",
        "a step recorded as started may have been called",
        ((StepOperation, "start_attempt", _never_called),),
    ),
    Bug(
        "declared-is-definite",
        "a declared error after a call of unknown outcome is compensated",
        ((next_action, "_may_have_happened", _declared_is_definite),),
    ),
    Bug(
        "declared-closes-nothing",
        "a declared error fences the step before it is recorded",
        _replace_next_action(_declared_error_skips_fence),
    ),
    Bug(
        "raise-before-undone",
        "a failed step is undone before its exception is raised",
        _replace_next_action(_ends_before_undone(protocol.StepFailure)),
        first_seed=223,
    ),
    Bug(
        "given-up-is-left",
        "an abandoned step is compensated",
        _replace_next_action(_ends_before_undone(StepAbandoned)),
    ),
    Bug(
        "pivot-given-up",
        "a pivot defers cancellation",
        ((protocol, "defers_cancellation", _never_defers_cancellation),),
        first_seed=1357,
    ),
    Bug(
        "done-with-open-steps",
        "a saga ends only after all its steps have ended",
        ((SagaStateMachine, "_final_event", _done_with_open_steps),),
    ),
    Bug(
        "close-at-once",
        "a step is fenced only when all preceding events are durable",
        ((SagaStateMachine, "_fence", _fence_before_durable),),
        first_seed=1144,
    ),
    Bug(
        "compensate-without-closing",
        "compensation starts by fencing the step",
        _replace_next_action(_compensate_without_fencing),
    ),
    Bug(
        "one-key-for-both",
        "a compensation has a row and a claim of its own",
        ((Database, "key", _one_key_for_both),),
    ),
    Bug(
        "all-at-once",
        "compensations run in reverse order of dependency",
        ((SagaJournalState, "take_compensable", _compensate_all_concurrently),),
    ),
    Bug(
        "order-by-entry",
        "events are ordered within an entry too",
        ((SagaJournalState, "take_compensable", _by_entry),),
    ),
    Bug(
        "pivot-in-company",
        "a pivot starts when every other step has ended",
        ((protocol, "explain_step_rejection", _ignore_rejection("is the pivot and cannot")),),
        first_seed=40,
    ),
    Bug(
        "beside-the-pivot",
        "nothing starts until the pivot has ended",
        (
            (
                protocol,
                "explain_step_rejection",
                _ignore_rejection("cannot run concurrently with the pivot"),
            ),
        ),
    ),
    Bug(
        "uncompensated-before-pivot",
        "before the pivot each step can be undone",
        ((protocol, "explain_step_rejection", _ignore_rejection("has no compensation")),),
    ),
    Bug(
        "pivot-exhausted",
        "a pivot of unknown outcome is repeated",
        ((next_action, "_is_exhausted", _pivot_is_exhausted),),
    ),
    Bug(
        "cancels-always",
        "a cancellation counts until the pivot starts",
        ((SagaStateMachine, "_apply_external", _cancels_always),),
        first_seed=136,
    ),
    Bug(
        "late-is-late",
        "a deadline waits for the pivot, and counts only before it",
        ((SagaStateMachine, "_must_time_out", _deadline_ignores_pivot),),
        first_seed=147,
    ),
    Bug(
        "fails-instead-of-parking",
        "a step that parks waits for an operator",
        ((next_action, "_is_exhausted", _fails_instead_of_parking),),
    ),
    Bug(
        "bug-compensates",
        "an undeclared exception of the saga function parks the saga",
        ((SagaStateMachine, "_handle_function_outcome", _compensates_bug),),
    ),
    Bug(
        "back-past-the-pivot",
        "past the pivot nothing is compensated",
        ((SagaStateMachine, "_park", _compensates_past_pivot),),
    ),
    Bug(
        "skipped-is-compensated",
        "a skipped compensation is reported",
        ((SagaStateMachine, "_final_event", _skipped_is_compensated),),
        first_seed=520,
    ),
    Bug(
        "runs-the-function-again",
        "a compensating saga never runs its function again",
        ((SagaStateMachine, "_on_journal_loaded", _runs_the_function_again),),
        first_seed=890,
    ),
    Bug(
        "answers-out-of-order",
        "a replay receives responses in journal order",
        ((SagaStateMachine, "_on_journal_loaded", _responses_out_of_order),),
    ),
    Bug(
        "events-without-keys",
        "only one event is delivered for each key",
        ((interventions, "send", _sends_always),),
    ),
    Bug(
        "newest-event-first",
        "events come in the order in which they were sent",
        ((SagaStateMachine, "_next_deliverable_event", _newest_first),),
    ),
    Bug(
        "early-events-are-lost",
        "an event is kept until the saga function asks for it",
        ((SagaStateMachine, "_apply_external", _drops_early_events),),
    ),
    Bug(
        "goes-on-though-changed",
        "a function that diverges from its journal is parked",
        ((SagaStateMachine, "_park_diverged", _ignores_divergence),),
        first_seed=230,
    ),
    Bug(
        "unloaded-without-its-timer",
        "an unloaded saga is due at its earliest timer",
        ((SagaStateMachine, "idle_until_ms", property(_idle_without_end)),),
    ),
    Bug(
        "waiting-counts-as-called",
        "a call that was never admitted is not compensated",
        ((next_action, "_may_have_happened", _waiting_counts_as_called),),
    ),
    Bug(
        "waiting-pivot-ignores-deadline",
        "a pivot that waits for admission yields to the deadline",
        ((SagaStateMachine, "_can_give_up", lambda self, pivot: False),),
        first_seed=1237,
    ),
    Bug(
        "begins-while-recorded-as-waiting",
        "the end of a recorded wait is durable before the call begins",
        ((SagaStateMachine, "_must_delay_call", lambda self, step: False),),
    ),
    Bug(
        "wait-outlasts-takeover",
        "a later owner may have called a step that was recorded as waiting",
        ((SagaJournalState, "_apply_owner", _owner_keeps_waits),),
    ),
    Bug(
        "overtaken-park-counts-as-written",
        "a saga is left as parked only once the park is durable",
        ((SagaStateMachine, "_yield_to", _assume_park_is_written),),
    ),
    Bug(
        "overtaken-owner-leaves",
        "an owner that yields to a request loads the saga again",
        ((SagaStateMachine, "_yield_to", lambda self, entry: self._release()),),
    ),
)

BY_NAME = {bug.name: bug for bug in BUGS}
