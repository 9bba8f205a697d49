"""Validate operator actions and external events against the state of a saga.

Not every request fits every state. For example, a saga can be cancelled only until it calls its
*pivot*, the step after which it can only go forward. `resume` is for a *parked* saga, which has
stopped and waits for an operator.

Each function takes the state of the whole journal and returns the event to append. The caller must
append it as the very next entry, and validate again if another entry got there first. The names
`cancel`, `compensate`, `resume` and `skip` appear in the HTTP API.
"""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.values.stored import to_plain

from ..serialization.event_values import explain_invalid_event
from .model import (
    CancelRequested,
    CompensationCause,
    CompensationSkipped,
    EventSent,
    JournalEvent,
    SagaCompensating,
    SagaResumed,
    SagaState,
)
from .state import SagaJournalState

MAX_UNDELIVERED_EVENTS = 1000
"""Limit on the events that a saga has been sent and has not yet received."""


class RemainingChild(msgspec.Struct, frozen=True, kw_only=True):
    """An unfinished child saga that an action on its parent does not stop.

    `action` stops it, and is cancel, compensate or terminate. `command` is that action for the
    command line. `label` is the child's function and service if its id is generated.
    """

    saga: str
    label: str
    action: str
    command: str


class InterventionResult(msgspec.Struct, frozen=True):
    """The result of validating an operator action or an external event.

    Attributes:
        message: The effect of the request, or why it has none. It follows the saga's id in a
            sentence.
        event: The event to append, if any.
        is_rejected: The request cannot be fulfilled, or not in this way.
        is_too_late: The saga has progressed too far for the request.
        is_key_conflict: The event's key was already used with a different value.
        companions: Events that precede `event` in its entry.
        consequences: What follows from the request, in whole sentences.
        proposal: The message for a dry run.
        detail: The end of `message`, after a colon, if that may quote a supplied value.
        children: The children that the request leaves running. They change independently of the
            saga, so they are not among the `consequences` that a confirmation is checked against.
    """

    message: str
    event: JournalEvent | None = None
    is_rejected: bool = False
    is_too_late: bool = False
    is_key_conflict: bool = False
    companions: tuple[JournalEvent, ...] = ()
    consequences: tuple[str, ...] = ()
    proposal: str = ""
    detail: str = ""
    children: tuple[RemainingChild, ...] = ()

    @property
    def summary(self) -> str:
        """The message without `detail`, for the audit log."""
        return self.message.removesuffix(f": {self.detail}")

    @property
    def events(self) -> tuple[JournalEvent, ...]:
        """The events of the entry to append."""
        return () if self.event is None else (*self.companions, self.event)


def cancel(state: SagaJournalState, by: str, reason: str) -> InterventionResult:
    """Request compensation of a running saga, which is possible until its pivot is called."""
    if result := _check_cancellable(state):
        return result
    if state.parked:
        kind = state.parked.partition(": ")[0]  # the details may quote a secret
        return InterventionResult(
            f"is parked ({kind}), so no process would act on it: use `compensate`",
            is_rejected=True,
        )
    # A worker ignores a mere request once the pivot is recorded, but must fence a parked one.
    if state.pivot is not None and not state.is_pivot_parked:
        return InterventionResult("has been asked to cancel", _build_compensating(by, reason))
    return InterventionResult("has been asked to cancel", CancelRequested(by, reason))


def compensate(state: SagaJournalState, by: str, reason: str) -> InterventionResult:
    """Compensate a parked saga. If its function is parked, that calls no further step."""
    if result := _check_cancellable(state):
        return result
    if state.parked_steps and not state.parked:
        condition = ", unless its pivot has taken effect" if state.is_pivot_parked else ""
        return InterventionResult(f"will be compensated{condition}", CancelRequested(by, reason))
    if not state.parked:
        return InterventionResult("is not parked: use `cancel` instead", is_rejected=True)
    return InterventionResult("will be compensated", _build_compensating(by, reason))


def _build_compensating(by: str, reason: str) -> SagaCompensating:
    return SagaCompensating(CompensationCause("Cancelled", f"{by}: {reason}"))


def resume(state: SagaJournalState, by: str, reason: str) -> InterventionResult:
    """Resume a parked saga function, or steps and compensations that failed too often."""
    if state.done is not None:
        return _already_ended(state, is_cancellation=False)
    steps = state.steps.values()
    if not state.parked and not any(step.is_parked and not step.undone for step in steps):
        is_failing = any(step.current.failures for step in state.open.values()) or any(
            step.compensation and step.compensation.failures for step in state.steps_to_undo()
        )
        hint = "; `retry` ends its backoff" if is_failing else ""
        return InterventionResult(f"is not parked: there is nothing to resume{hint}")
    return InterventionResult("has been resumed", SagaResumed(by, reason))


def skip(state: SagaJournalState, step: str, by: str, reason: str) -> InterventionResult:
    """Stop waiting for the compensation of a step, given by id or by unambiguous name."""
    if state.done is not None:
        return _already_ended(state, is_cancellation=False)
    pending = [
        candidate
        for candidate in state.steps.values()
        if not candidate.undone and (state.cause is not None or candidate.compensation is not None)
    ]
    matches = [candidate for candidate in pending if step in (candidate.id, candidate.started.name)]
    if len(matches) == 1:
        message = f"no longer waits for the compensation of {matches[0].id}"
        return InterventionResult(message, CompensationSkipped(matches[0].id, by, reason))
    ids = ", ".join(candidate.id for candidate in matches or pending)
    if matches:
        return InterventionResult(f"has several steps {step}: name one of {ids}", is_rejected=True)
    return InterventionResult(
        f"has no step {step} to compensate"
        + (f", but {ids}" if ids else f": nothing is being compensated; {_suggest(state)}"),
        is_rejected=True,
    )


def send(
    state: SagaJournalState, sent: EventSent, *, is_committed: bool = False
) -> InterventionResult:
    """Send an external event to the saga function, once per name and key.

    A rejected event does not use up its key: a corrected one is stored under a derived key. The
    sender of a committed event cannot be told to correct it, so its value is left to the saga.
    """
    name = sent.name
    existing = state.sent.get(sent.id)
    if existing is not None:
        before, now = (to_plain(event.value, reveal_secrets=True) for event in (existing, sent))
        if before == now:
            return InterventionResult(f"has already received this event {name}")
        if sent.id in state.rejected:
            corrected = msgspec.structs.replace(sent, key=f"{sent.key} (corrected)")
            return send(state, corrected, is_committed=is_committed)
        message = (
            f"has already received an event {name} with the key {sent.key!r} and a different "
            "value: each event needs its own key"
        )
        return InterventionResult(message, is_rejected=True, is_key_conflict=True)
    if state.done is not None or state.cause is not None:
        message = "is compensating" if state.done is None else f"has ended, {describe_end(state)}"
        return InterventionResult(
            f"{message}: it no longer accepts events", is_rejected=True, is_too_late=True
        )
    if not is_committed and state.idle is not None and name in state.idle.events:
        mismatch = explain_invalid_event(state.event_schemas.get(name, b""), sent.value)
        if mismatch:
            return _rejected(f"expects a different value for event {name}: {mismatch}")
    if not is_committed and len(state.undelivered) >= MAX_UNDELIVERED_EVENTS:
        return _rejected(f"has {MAX_UNDELIVERED_EVENTS} undelivered events and accepts no more")
    later = " when it is resumed, since it is parked" if state.parked else ""
    return InterventionResult(f"will receive the event {name}{later}", sent)


def deliver(
    state: SagaJournalState, committed: tuple[EventSent, ...]
) -> tuple[tuple[EventSent, ...], list[tuple[EventSent, str]]]:
    """Apply a transaction's events. Return the new ones, and the rejected ones with the reasons."""
    events = []
    rejected = []
    for sent in committed:
        result = send(state, sent, is_committed=True)
        if isinstance(result.event, EventSent):
            state.apply(result.event, durable=False)
            events.append(result.event)
        elif result.is_rejected:
            rejected.append((sent, result.message))
    return tuple(events), rejected


def describe_end(state: SagaJournalState) -> str:
    """Return the final state of a saga, or `terminated` if an operator ended it."""
    is_terminated = state.done is not None and state.done.terminated is not None
    return "terminated" if is_terminated else str(state.state)


def _rejected(message: str) -> InterventionResult:
    return InterventionResult(message, is_rejected=True)


def _check_cancellable(state: SagaJournalState) -> InterventionResult | None:
    if state.done is not None:
        return _already_ended(state, is_cancellation=True)
    if state.cause is not None:
        return InterventionResult(f"is already compensating; {_suggest(state)}")
    if state.is_pivot_parked and not state.parked:
        return None
    if state.cancel_request is not None and not (state.parked or state.is_past_pivot):
        return InterventionResult("has already been asked to cancel")
    if state.pivot is not None and state.pivot.calls:
        name = state.pivot.started.name
        return InterventionResult(
            f"has started its pivot, {name}: nothing is undone after that, so it can only "
            f"complete; {_suggest(state)}",
            is_rejected=True,
        )
    return None


def _suggest(state: SagaJournalState) -> str:
    """Name the actions that resolve a saga which is stuck in this state."""
    if state.cause is not None:
        return "if it is stuck, use `retry`, `succeed`, `skip` or `terminate`"
    if state.is_in_pivot:
        return (
            "if the pivot did not take effect, `fail` compensates the earlier steps; otherwise "
            "use `retry`, `succeed` or `terminate`"
        )
    if state.open:
        return "for a stuck step, use `retry`, `succeed`, `fail` or `terminate`"
    return "`terminate` ends it" if state.is_past_pivot else "`cancel` or `terminate` ends it"


def _already_ended(state: SagaJournalState, *, is_cancellation: bool) -> InterventionResult:
    contradicts = is_cancellation and state.state is SagaState.COMPLETED
    return InterventionResult(f"has ended: {describe_end(state)}", is_rejected=contradicts)
