"""Describe failures, calls and journal events in the reason for which a saga is parked."""

from __future__ import annotations

from syncpoint.coordinator.values.stored import to_text

from .events import StepCommand
from .model import (
    CompensationCause,
    EventAwaited,
    EventReceived,
    JournalEvent,
    StepEnded,
    StepStarted,
    TimerFired,
    VersionChosen,
)

MAX_ARGUMENT_CHARACTERS = 200
"""Limit for a step's arguments in messages."""


def format_cause(cause: CompensationCause) -> str:
    """Return the error or the failed step of a cause, with its message."""
    return ": ".join(filter(None, (cause.error or cause.step, cause.message)))


def format_call(step: StepStarted | StepCommand) -> str:
    """Return a step's name and the start of its arguments."""
    return f"step {step.name} with {to_text(step.arguments):.{MAX_ARGUMENT_CHARACTERS}}"


def format_event(event: JournalEvent) -> str:
    """Describe the event that a replay has expected."""
    match event:
        case StepStarted():
            return format_call(event)
        case StepEnded(step, response):
            return f"{type(response).__name__} of step {step}"
        case TimerFired(sleep):
            return f"the end of sleep {sleep}"
        case VersionChosen(_, name):
            return f"the version check {name!r}"
        case EventAwaited(_, name):
            return f"the wait for event {name}"
        case EventReceived(_, (name, _)):
            return f"event {name}"
    return type(event).__name__
