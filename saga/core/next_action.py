"""Pure rules that derive what happens next to a step, its child sagas and an awaited event.

The state machine calls them after every event. They use no other state, so a process that takes
over a saga continues exactly where the previous owner stopped. Several rules depend on whether the
saga has reached its *pivot*, the step after which it can only go forward.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import StrEnum

import msgspec

from .command_limits import VALUE_TOO_LARGE
from .events import CallStep, EventDelivered, RecordCommand, SagaCommand, StepCommand
from .model import (
    ChildLinked,
    ChildStart,
    DeclaredError,
    EventRejected,
    EventSent,
    EventValidated,
    JournalEvent,
    SentEventId,
    StepAbandoned,
    StepMode,
    StepOutcome,
    StepResult,
)
from .state import SagaJournalState, StepOperation, StepState


class NextAction(StrEnum):
    """The next action for a step. `next_action` returns it with the step's outcome, if any."""

    WAIT = "wait"
    CALL = "call"
    """Call the step's function or its compensation."""
    FENCE = "close"
    """Prevent any call from still taking effect, and find out whether one did."""
    RETRY = "retry"
    """Record the next attempt of a transactional operation."""
    PARK = "park"
    """Record that the step has run out of attempts and waits for an operator."""
    STOP = "stop"
    """Cancel the running call, whose result is no longer needed."""
    CHECK = "check"
    """Validate the result with which an operator has marked the step."""
    COMPENSATE = "compensate"
    END = "end"
    """End the step with its outcome."""


def explain_step_rejection(
    state: SagaJournalState, command: StepCommand, batch: Sequence[StepCommand]
) -> str:
    """Return why the step may not start now, or an empty string if it may.

    `batch` holds all steps that the function requested in this activation, including this one.
    """
    name = command.name
    kind = command.kind
    if command.missing_await:
        return command.missing_await
    if state.is_in_pivot:
        return f"{name} cannot run concurrently with the pivot: await the pivot first"
    if kind.pivot and state.is_past_pivot:
        return f"{name} is a pivot, but the saga is already past its pivot: only one is allowed"
    if kind.pivot:
        concurrent = {other.step: other.name for other in batch if other is not command}
        concurrent |= {step.id: step.started.name for step in state.open.values()}
        if concurrent:
            names = ", ".join(concurrent.values())
            return f"{name} is the pivot and cannot run concurrently with {names}: await that first"
        return ""
    if kind.compensatable or kind.harmless or state.is_past_pivot:
        return ""
    return (
        f"{name} has no compensation, and the saga may still have to be compensated: give it one, "
        "declare it harmless=True, or call it after the pivot. The first step that cannot be "
        "undone needs pivot=True"
    )


def explain_parked_step(step: StepState) -> str:
    """Return the reason for parking a step that has run out of attempts."""
    last = () if step.failure is None else (step.failure.error, step.failure.message)
    return ": ".join(filter(None, (f"step {step.started.name} ran out of attempts", *last)))


def explain_oversized_step(state: SagaJournalState) -> str:
    """Return the reason for parking the saga at a step with too large a value, if there is one.

    Such a step may have taken effect, so only an operator lets it run again. This applies to the
    steps that cannot be parked alone.
    """
    for key, failure in state.oversized.items():
        step = state.steps[key]
        is_parked_alone = step.started.kind.parks_after and not state.is_past_pivot
        is_settled = step.has_ended or step.result is not None or step.forward.mark is not None
        if not (is_parked_alone or is_settled) and will_retry(state, step):
            return f"{VALUE_TOO_LARGE}: {failure.message}"
    return ""


def defers_cancellation(state: SagaJournalState, step: StepState) -> bool:
    """Return whether the step must run to its result even if the awaiting task is cancelled."""
    return step.started.kind.retriable or is_irrevocable(state, step)


def is_irrevocable(state: SagaJournalState, step: StepState) -> bool:
    """Return whether the step is retried until its outcome is known, and never compensated."""
    return step.started.kind.pivot or state.is_past_pivot


def next_action(state: SagaJournalState, step: StepState) -> tuple[NextAction, StepOutcome | None]:
    """Return the next action for a step that has not ended, or whose compensation has started."""
    if step.undone:
        return NextAction.END, StepAbandoned() if step.is_abandoned else step.outcome
    if step.compensation is not None:
        return (
            NextAction.WAIT if step.is_parked else _next_attempt_action(step, step.compensation)
        ), None
    operation = step.forward
    if operation.in_flight is not None:
        stops = isinstance(operation.in_flight, CallStep) and _is_unwanted(state, step)
        return (NextAction.STOP if stops else NextAction.WAIT), None
    if not operation.is_durable:
        return NextAction.WAIT, None  # a successor could not compensate an unrecorded call
    outcome = _outcome_unless_applied(state, step)
    if step.result is None and (action := _next_mark_action(state, step)) is not None:
        return action, None
    if step.result is not None:
        is_marked = operation.mark is not None and not _is_unwanted(state, step)
        # The step took effect, so a declared error came from another call of it.
        is_wanted = is_marked or outcome is None or isinstance(outcome, DeclaredError)
        if is_wanted or is_irrevocable(state, step):
            return NextAction.END, StepResult(step.result)
    elif outcome is None:
        return _next_forward_action(state, step), None
    elif not _may_have_happened(state, step):
        return NextAction.END, outcome
    elif step.mode is not StepMode.PLAIN:
        # A call may still commit, even after its compensation, unless it is fenced first.
        return NextAction.FENCE, None
    # The effect is unwanted, or it is unknown because a plain step cannot be fenced.
    return (NextAction.COMPENSATE if step.started.kind.compensatable else NextAction.END), outcome


def _next_mark_action(state: SagaJournalState, step: StepState) -> NextAction | None:
    """Return the action that turns an operator's result into the step's, if there is one."""
    operation = step.forward
    if operation.marked_result is not None:
        return NextAction.FENCE
    if operation.mark_error:
        return None if _is_unwanted(state, step) else NextAction.WAIT
    return NextAction.CHECK if operation.awaits_result else None


def _next_forward_action(state: SagaJournalState, step: StepState) -> NextAction:
    """Return the action for a step without an outcome.

    A transaction is fenced before the step is parked, since it may have committed. A barrier is
    not, since that would reject the attempts after a resume too.
    """
    action = _next_attempt_action(step, step.forward)
    limit = step.started.kind.parks_after
    if not limit or action not in (NextAction.CALL, NextAction.RETRY):
        return action
    if step.is_parked:
        return NextAction.WAIT
    if step.id in state.oversized:
        limit = 1  # another attempt would only repeat its effect
    must_park = step.forward.counted_failures >= limit and not state.is_past_pivot
    return NextAction.PARK if must_park else action


def _next_attempt_action(step: StepState, operation: StepOperation) -> NextAction:
    """Return the action for an attempt. A transaction is retried only after it has been fenced."""
    if operation.in_flight is not None or not operation.is_durable:
        return NextAction.WAIT
    if operation.mark is not None:
        return NextAction.FENCE
    if step.mode is not StepMode.TRANSACTIONAL or not operation.called:
        return NextAction.CALL
    return NextAction.RETRY if operation.fenced else NextAction.FENCE


def _outcome_unless_applied(state: SagaJournalState, step: StepState) -> StepOutcome | None:
    """Return the step's outcome unless it proves to have taken effect; None to keep trying."""
    if _is_unwanted(state, step):
        return StepAbandoned()
    if step.declared is not None or step.failure is None:
        return step.declared
    return step.failure if _is_exhausted(state, step) else None


def will_retry(state: SagaJournalState, step: StepState) -> bool:
    """Return whether a step that has failed is to be called again."""
    return _outcome_unless_applied(state, step) is None


def _is_unwanted(state: SagaJournalState, step: StepState) -> bool:
    return state.cause is not None or step.is_abandoned


def _is_exhausted(state: SagaJournalState, step: StepState) -> bool:
    kind = step.started.kind
    if kind.retriable or state.is_past_pivot:
        return False
    if kind.pivot and kind.mode is StepMode.PLAIN:
        return False  # its effect cannot be determined, and it must not be compensated
    if kind.parks_after:
        return state.cancel_request is not None
    return 0 < kind.attempts <= step.forward.counted_failures


def _may_have_happened(state: SagaJournalState, step: StepState) -> bool:
    if not (step.calls and step.forward.called) or step.forward.fenced:
        return False
    if step.mode is not StepMode.PLAIN or step.declared is None:
        return True
    # A declared error is definite for the key, but an earlier call may have caused it.
    return step.in_doubt and not is_irrevocable(state, step)


# Child sagas.


def may_start(state: SagaJournalState, link: ChildLinked) -> bool:
    """Return whether the step may still start this child. A detached child may always start."""
    step = state.steps.get(link.step)
    if step is None:
        return False
    is_abandoned = state.cause is not None or step.is_abandoned or step.undone
    return link.detached or not (is_abandoned or step.compensation is not None)


def should_record(state: SagaJournalState, link: ChildLinked) -> bool:
    """Return whether the link is new and its child may start."""
    return (link.step, link.saga) not in state.children.links and may_start(state, link)


def children_to_stop(
    state: SagaJournalState, step: StepState, action: NextAction, outcome: StepOutcome | None
) -> list[ChildLinked]:
    """Return the attached children of a step that must be cancelled, given its next action.

    A child is cancelled only if the parent's link and the child's start record agree, and only
    after the cause is durable in the parent's journal. Otherwise a successor could continue a
    parent whose child is already undone. Links are optional events, which a journal may lack.
    """
    links = state.children.attached.get(step.id, {}).values()
    if _discards_work(action, outcome) or (state.cause is not None and step.has_ended):
        return list(links)
    if state.cause is None and not step.is_abandoned:
        return []
    # The call may still run, and a thread that waits for its child ends only after that child.
    # A child that starts with the step's commit may not exist yet.
    return [link for link in links if link.start is not ChildStart.WITH_STEP or step.compensation]


def waits_for_children(
    state: SagaJournalState, step: StepState, action: NextAction, outcome: StepOutcome | None
) -> bool:
    """Return whether the step's next action must wait until children have ended."""
    attached = state.children.attached
    if action is NextAction.COMPENSATE and state.cause is not None:
        return bool(attached)
    return step.id in attached and _discards_work(action, outcome)


def _discards_work(action: NextAction, outcome: StepOutcome | None) -> bool:
    return action is NextAction.COMPENSATE or (
        action is NextAction.END and not isinstance(outcome, StepResult)
    )


# External events.


class EventValidations:
    """The validation outcomes that a journal holds, by event.

    Validation may depend on the time or generate values, so a replay does not repeat it.
    """

    def __init__(self, history: Iterable[JournalEvent] = ()) -> None:
        self._outcomes: dict[SentEventId, EventValidated | EventRejected] = {
            event.sent: event
            for event in history
            if isinstance(event, EventValidated | EventRejected)
        }

    def deliver(self, sent: EventSent, awaited_schema: bytes) -> EventDelivered:
        """Return the response for a saga function that receives `sent`."""
        return EventDelivered(sent.id, sent.value, awaited_schema, self._outcomes.get(sent.id))


def with_outcome(delivered: EventDelivered, commands: Sequence[SagaCommand]) -> EventDelivered:
    """Add the validation outcome that the saga function reported after it received the event."""
    events = (command.event for command in commands if isinstance(command, RecordCommand))
    for event in events:
        if isinstance(event, EventValidated | EventRejected) and event.sent == delivered.sent:
            return msgspec.structs.replace(delivered, outcome=event)
    return delivered
