"""Operator actions on a stuck long running action (LRA).

An LRA cannot end while it waits for a participant that does not confirm its callback. An operator
can retry the callback now, mark the participant as succeeded or failed, or terminate the LRA.

These actions are recorded as events that every release understands.
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId
from syncpoint.saga.core.interventions import InterventionResult
from syncpoint.saga.core.marks import join_names
from syncpoint.saga.core.model import (
    CompensationEnded,
    CompensationSkipped,
    SagaFinished,
    SagaResumed,
    SagaState,
    StepId,
    Termination,
)

from . import rules
from .journal import LRAEntry, LRAJournalState, LRAStore, encode
from .model import (
    AfterDelivered,
    FailureAcknowledged,
    ForgetDelivered,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    OutcomeRequested,
    OwnerAssigned,
    ParticipantResponded,
)
from .rules import FAILURE_STATUS, SUCCESS_STATUS, LRARequestError

Evaluation = tuple[InterventionResult, list[LRAEvent]]

_IN_FLIGHT = "A callback that is already in flight may still take effect."


def evaluate(lra: LongRunningAction, verb: str, step: str, by: str, reason: str) -> Evaluation:
    """Validate `retry`, `succeed`, `fail`, `skip` or `terminate`, and return its events."""
    if lra.is_finished:
        is_mark = verb in ("succeed", "fail")
        return InterventionResult(f"has ended: {lra.status}", is_rejected=is_mark), []
    if verb == "terminate":
        return _terminate(lra, by, reason)
    waiting = [number for number in range(len(lra.participants)) if lra.next_callback(number)]
    if verb == "retry":
        if not waiting:
            return InterventionResult(f"is {lra.status}: there is no callback to retry"), []
        sentence = f"These participants are called again now: {_name_participants(lra, waiting)}."
        event = SagaResumed(by, reason, is_retry=True)
        result = InterventionResult("is retried now", event, consequences=(sentence,))
        return result, [OwnerAssigned(lra.owner)]  # any new entry ends the owner's backoff
    failing = [number for number in waiting if lra.participants[number].why] or waiting
    result, events = _skip(lra, step or (str(failing[0]) if len(failing) == 1 else ""), by, reason)
    if not events:
        return result, events
    skipped = events[0]
    assert isinstance(skipped, ParticipantResponded) and lra.outcome is not None
    number = skipped.number
    participant = lra.participants[skipped.number]
    if verb == "succeed" and not participant.has_failed:
        events = _end_participant(lra, number, f"{rules.MARKED}{by}: {reason}", has_succeeded=True)
        message = f"has its participant {number} marked as succeeded"
        result = InterventionResult(message, CompensationEnded(StepId(str(number))))
    status = lra.apply(events).participants[number].status
    sentences = (
        f"{participant.name} gets no further callback and counts as {status}.",
        "Syncpoint does not change the participant's data: check it, and repair it if necessary.",
        _IN_FLIGHT,
    )
    return msgspec.structs.replace(result, consequences=sentences), events


def _skip(lra: LongRunningAction, step: str, by: str, reason: str) -> Evaluation:
    """Stop waiting for a participant of an unfinished action, because it is gone."""
    waiting = [number for number in range(len(lra.participants)) if lra.next_callback(number)]
    matches = [
        number
        for number in waiting
        if step in (str(number), lra.participants[number].name, lra.participants[number].url)
    ]
    if len(matches) != 1:
        numbers = ", ".join(map(str, matches or waiting))
        hint = f"name one of {numbers}" if numbers else f"it is {lra.status} and calls none"
        problem = "several participants" if matches else "no participant"
        return InterventionResult(f"is waiting for {problem} {step}: {hint}", is_rejected=True), []
    (number,) = matches
    try:
        events = rules.skip(lra, number, by, reason)
    except LRARequestError as rejection:
        return InterventionResult(str(rejection), is_rejected=True), []
    message = f"no longer calls participant {number}, and is {lra.apply(events).status}"
    return InterventionResult(message, CompensationSkipped(StepId(str(number)), by, reason)), events


def _terminate(lra: LongRunningAction, by: str, reason: str) -> Evaluation:
    events: list[LRAEvent] = []
    if not lra.is_settled:
        cause = f"terminated by {by}: {reason}"
        events.append(OutcomeRequested(lra.outcome or LRAOutcome.CANCEL, settled=True, cause=cause))
    settled = lra.apply(events)
    assert settled.outcome is not None
    unfinished = []
    for number, participant in enumerate(settled.participants):
        if not participant.has_ended(settled.outcome):
            unfinished.append(number)
            events += _end_participant(settled, number, f"{rules.SKIPPED}{by}: {reason}")
        elif not participant.has_left:
            events += [ForgetDelivered(number), AfterDelivered(number)]
    events.append(FailureAcknowledged(by))
    sentences = [
        f"The action ends now as {lra.apply(events).status}. No further callback is sent, and this "
        "cannot be reversed."
    ]
    if unfinished:
        work = "completed" if settled.outcome is LRAOutcome.CLOSE else "compensated"
        names = _name_participants(lra, unfinished)
        sentences += [f"These participants are not {work}: {names}.", _IN_FLIGHT]
    if any(lra.participants[number].nested for number in unfinished):
        sentences.append("Its nested actions are not ended: end each of them separately.")
    done = SagaFinished(SagaState.FAILED_TO_COMPENSATE, terminated=Termination(by, reason))
    return InterventionResult("has been terminated", done, consequences=tuple(sentences)), events


def _end_participant(
    lra: LongRunningAction, number: int, why: str, *, has_succeeded: bool = False
) -> list[LRAEvent]:
    assert lra.outcome is not None
    status = (SUCCESS_STATUS if has_succeeded else FAILURE_STATUS)[lra.outcome]
    if lra.participants[number].has_ended(lra.outcome):
        status = lra.participants[number].status
    return [
        ParticipantResponded(number, status, why),
        ForgetDelivered(number),
        AfterDelivered(number),
    ]


def _name_participants(lra: LongRunningAction, numbers: list[int]) -> str:
    return join_names([lra.participants[number].name for number in numbers])


async def intervene(
    journal: Journal, run: RunId, decide: Callable[[LongRunningAction], Evaluation]
) -> InterventionResult | None:
    """Append the events that `decide` returns; return None if there is no such action.

    Raises:
        LogUnavailable: The events may or may not be recorded.
        ValueError: The journal cannot be read.
    """
    store = LRAStore(journal)
    state: LRAJournalState | None = LRAJournalState(run)
    while state is not None and (state := await store.read(state)) is not None:
        result, events = decide(state.lra)
        if not events or SagaFinished in state.saga_event_types:
            return result
        entry = _add_operator(state.next_entry(tuple(events)), result)
        data = encode(entry, run, state.entries)
        ended_ms = entry.clock_ms if state.apply(entry).lra.is_finished else None
        if await store.journal.append(run, state.entries, data, ended_ms=ended_ms) == data:
            return result
    return None


def _add_operator(entry: LRAEntry, result: InterventionResult) -> LRAEntry:
    """Record the author and reason of a retry or a termination in the entry's saga events."""
    events = list(entry.events)
    if isinstance(result.event, SagaResumed):
        events.insert(0, result.event)
    elif isinstance(result.event, SagaFinished) and isinstance(last := events[-1], SagaFinished):
        events[-1] = msgspec.structs.replace(last, terminated=result.event.terminated)
    return msgspec.structs.replace(entry, events=tuple(events))
