"""Validate operator actions and external events against the state of a saga.

Each function takes the state of the whole journal and returns the event to append. The caller must
append it as the very next entry, and validate again if another entry got there first. The names
`cancel`, `compensate`, `resume` and `skip` appear in the HTTP API.
"""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.values.stored import to_plain
from syncpoint.saga.course import Course
from syncpoint.saga.event_values import explain_misfit
from syncpoint.saga.model import (
    CancelRequested,
    Cause,
    Compensating,
    JournalEvent,
    Resumed,
    Sent,
    Skipped,
    State,
)

UNHEARD_MAX = 1000
"""Limit on the events that a saga has been sent and has not yet received."""


class Judgement(msgspec.Struct, frozen=True):
    """The result of validating an operator action or an external event.

    Attributes:
        message: The effect of the request, or why it has none. It follows the saga's id in a
            sentence.
        event: The event to append, if any.
        is_rejected: The request cannot be fulfilled, or not in this way.
        is_too_late: The saga has progressed too far for the request.
        is_key_conflict: The event's key was already used with a different value.
    """

    told: str
    event: JournalEvent | None = None
    contradicts: bool = False
    is_over: bool = False
    is_another: bool = False


def cancel(state: Course, by: str, reason: str) -> Judgement:
    """Request compensation of a running saga, which is possible until its pivot starts."""
    if result := _no_way_back(state):
        return result
    if state.parked:
        return Judgement(
            f"is parked ({state.parked}), so no process would act on it: use `compensate`",
            contradicts=True,
        )
    return Judgement("has been asked to cancel", CancelRequested(by, reason))


def compensate(state: Course, by: str, reason: str) -> Judgement:
    """Compensate a parked saga from its journal alone, without running its function again."""
    if result := _no_way_back(state):
        return result
    if not state.parked:
        return Judgement("is not parked: use `cancel` instead", contradicts=True)
    return Judgement("will be compensated", Compensating(Cause("Cancelled", f"{by}: {reason}")))


def resume(state: Course, by: str, reason: str) -> Judgement:
    """Resume a parked saga function, or compensations that failed too often."""
    if state.done is not None:
        return _ended(state, wants_back=False)
    steps = state.steps.values()
    if not state.parked and not any(step.is_parked and not step.undone for step in steps):
        return Judgement("is not parked: there is nothing to resume")
    return Judgement("has been resumed", Resumed(by, reason))


def skip(state: Course, step: str, by: str, reason: str) -> Judgement:
    """Stop waiting for the compensation of a step, given by id or by unambiguous name."""
    if state.done is not None:
        return _ended(state, wants_back=False)
    pending = [
        candidate
        for candidate in state.steps.values()
        if not candidate.undone and (state.cause is not None or candidate.undo is not None)
    ]
    matches = [candidate for candidate in pending if step in (candidate.id, candidate.started.name)]
    if len(matches) == 1:
        message = f"no longer waits for the compensation of {matches[0].id}"
        return Judgement(message, Skipped(matches[0].id, by, reason))
    ids = ", ".join(candidate.id for candidate in matches or pending)
    if matches:
        return Judgement(f"has several steps {step}: name one of {ids}", contradicts=True)
    return Judgement(
        f"has no step {step} to compensate"
        + (f", but {ids}" if ids else ": nothing is being compensated"),
        contradicts=True,
    )


def send(state: Course, sent: Sent) -> Judgement:
    """Send an external event to the saga function, once per name and key.

    A rejected event does not use up its key: a corrected one is stored under a derived key.
    """
    name, existing = sent.name, state.sent.get(sent.id)
    if existing is not None:
        before, now = (to_plain(event.value, reveal_secrets=True) for event in (existing, sent))
        if before == now:
            return Judgement(f"has already received this event {name}")
        if sent.id in state.set_aside:
            return send(state, msgspec.structs.replace(sent, key=f"{sent.key} (corrected)"))
        message = (
            f"has already received an event {name} with the key {sent.key!r} and a different "
            "value: each event needs its own key"
        )
        return Judgement(message, contradicts=True, is_another=True)
    if state.done is not None or state.cause is not None:
        message = "is compensating" if state.done is None else f"has ended, {state.state}"
        return Judgement(f"{message}: it no longer accepts events", contradicts=True, is_over=True)
    if state.resting is not None and name in state.resting.events:
        mismatch = explain_misfit(state.shapes.get(name, b""), sent.value)
        if mismatch:
            return _refused(f"expects a different value for event {name}: {mismatch}")
    if len(state.unheard) >= UNHEARD_MAX:
        return _refused(f"has {UNHEARD_MAX} undelivered events and accepts no more")
    later = " when it is resumed, since it is parked" if state.parked else ""
    return Judgement(f"will receive the event {name}{later}", sent)


def _refused(message: str) -> Judgement:
    return Judgement(message, contradicts=True)


def _no_way_back(state: Course) -> Judgement | None:
    if state.done is not None:
        return _ended(state, wants_back=True)
    if state.cause is not None:
        return Judgement("is already compensating")
    if state.pivot is not None:
        name = state.pivot.started.name
        return Judgement(
            f"has started its pivot, {name}: nothing is undone after that, so it can only complete",
            contradicts=True,
        )
    return None


def _ended(state: Course, *, wants_back: bool) -> Judgement:
    contradicts = wants_back and state.state is State.COMPLETED
    return Judgement(f"has ended: {state.state}", contradicts=contradicts)
