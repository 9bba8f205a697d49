"""Present a long running action (LRA) as a saga timeline, so that the saga views can show it.

Each participating service appears as a step, with the callbacks to it that keep failing. This
module does no I/O and reads no clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from syncpoint.saga.core.failing import FailingOperation
from syncpoint.saga.core.model import JournalEntry, SagaResumed, WriterToken
from syncpoint.saga.core.timeline import (
    Failure,
    Said,
    StepLine,
    Timeline,
    Work,
    WorkState,
    read_timeline,
)

from .journal import LRAEntry
from .model import (
    AfterDelivered,
    FailureAcknowledged,
    ForgetDelivered,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    LRAParticipantState,
    ParticipantLeft,
    ParticipantMoved,
    ParticipantResponded,
)
from .rules import MARKED, SKIPPED


def should_record_repeat(attempts: int, threshold: int) -> bool:
    """Return whether a repeated failure is journaled, so that the journal grows logarithmically."""
    return attempts == threshold or (attempts > 2 and attempts.bit_count() == 1)


class CallbackFailures:
    """Folds an LRA's events into the current series of failures of each participant."""

    def __init__(self) -> None:
        self._series: dict[int, tuple[int, int, int]] = {}
        """By participant, the attempts and the times of the first and the last recorded one."""

    def apply(self, events: Iterable[LRAEvent], clock_ms: int) -> None:
        """Fold the events of the next journal entry."""
        for event in events:
            if isinstance(event, ParticipantResponded) and event.why:
                attempts, since_ms, _ = self._series.get(event.number, (0, clock_ms, 0))
                self._series[event.number] = max(attempts + 1, event.attempts), since_ms, clock_ms
            elif isinstance(event, ParticipantResponded | ForgetDelivered | AfterDelivered):
                self._series.pop(event.number, None)

    def list_operations(self, lra: LongRunningAction) -> list[FailingOperation]:
        """Return the failing callbacks that are still due."""
        operations = []
        for number, (attempts, since_ms, last_ms) in self._series.items():
            callback = lra.next_callback(number)
            participant = lra.participants[number]
            if callback is not None:
                operations.append(
                    FailingOperation(
                        str(number),
                        participant.name,
                        callback,
                        attempts,
                        participant.why,
                        since_ms,
                        last_ms,
                        is_exact=False,
                    )
                )
        return operations


def read_lra_timeline(entries: Sequence[LRAEntry]) -> Timeline:
    """Build the timeline of an LRA's journal; raise `ProtocolError` if it is inconsistent."""
    timeline = read_timeline(
        JournalEntry(WriterToken(lra_entry.token.hex()), lra_entry.clock_ms, lra_entry.events)
        for lra_entry in entries
    )
    lra = LongRunningAction()
    steps: list[StepLine] = []
    requested_ms = 0
    failures = CallbackFailures()
    for entry in entries:
        failures.apply(entry.actions, entry.clock_ms)
        before = lra
        lra = lra.apply(entry.actions)
        changed = list(range(len(steps), len(lra.participants)))
        steps += [
            _participant_step(number, lra.participants[number], entry.clock_ms)
            for number in changed
        ]
        for event in entry.actions:
            if isinstance(event, ParticipantResponded | ParticipantLeft | ParticipantMoved):
                changed.append(event.number)
            if isinstance(event, ParticipantResponded) and event.why.startswith(SKIPPED):
                by, _, reason = event.why.removeprefix(SKIPPED).partition(": ")
                timeline.said.append(Said(entry.clock_ms, by, f"skip {event.number}", reason))
            elif isinstance(event, ParticipantResponded) and event.why.startswith(MARKED):
                by, _, reason = event.why.removeprefix(MARKED).partition(": ")
                timeline.said.append(Said(entry.clock_ms, by, f"succeed {event.number}", reason))
                (steps[event.number].compensation or steps[event.number]).marked_by = by
            elif isinstance(event, ParticipantResponded) and event.why:
                work = steps[event.number].compensation or steps[event.number]
                work.failures.append(Failure(entry.clock_ms, event.why))
            elif isinstance(event, FailureAcknowledged) and not _is_resume(entry):
                timeline.said.append(Said(entry.clock_ms, event.by, "acknowledge", ""))
        if lra.outcome is not before.outcome:
            requested_ms = entry.clock_ms
            changed = list(range(len(steps)))
        if lra.outcome is not None:
            for number in changed:
                _update_step(
                    steps[number],
                    lra.participants[number],
                    lra.outcome,
                    requested_ms,
                    entry.clock_ms,
                )
    timeline.failing_operations = failures.list_operations(lra)
    timeline.said.sort(key=lambda action: action.at_ms)
    timeline.steps = steps
    timeline.owner = lra.owner
    timeline.cause = lra.cause or timeline.cause
    return timeline


def _is_resume(entry: LRAEntry) -> bool:
    return any(isinstance(event, SagaResumed) for event in entry.events)


def _participant_step(number: int, participant: LRAParticipantState, clock_ms: int) -> StepLine:
    # Readers see names but not arguments, and a query string may hold business data.
    query = "" if participant.nested else participant.url.partition("?")[2]
    fields = {"data": participant.data, "query": query}
    arguments = {name: value for name, value in fields.items() if value}
    return StepLine(
        clock_ms, WorkState.SUCCEEDED, clock_ms, step=str(number), name=participant.name,
        arguments=arguments, result=str(participant.status),
    )  # fmt: skip


def _update_step(
    step: StepLine,
    participant: LRAParticipantState,
    outcome: LRAOutcome,
    requested_ms: int,
    clock_ms: int,
) -> None:
    """Update a participant's step after an outcome has been requested."""
    has_ended = participant.has_ended(outcome)
    if outcome is LRAOutcome.CANCEL:
        if step.compensation is None:
            step.compensation = Work(requested_ms)
        work = step.compensation
        ended = WorkState.COMPENSATED
    else:
        work = step
        ended = WorkState.SUCCEEDED
        step.result = str(participant.status)
    if not has_ended:
        work.state = WorkState.RUNNING
        work.ended_ms = None
    elif work.state == WorkState.RUNNING or work.ended_ms is None:
        work.state = WorkState.FAILED if participant.has_failed else ended
        work.ended_ms = clock_ms
        if participant.has_failed:
            step.error = str(participant.status)
