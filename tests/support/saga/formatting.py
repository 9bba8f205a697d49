"""Format saga events and actions for traces and transcripts."""

from __future__ import annotations

from typing import Any

from syncpoint.saga.core.events import (
    ActivationCompleted,
    AppendEntry,
    CallCompleted,
    CallDeferred,
    CallStep,
    CancelOperation,
    EntryRecorded,
    EventCommand,
    EventDelivered,
    FenceStep,
    FunctionRaised,
    FunctionReturned,
    JournalLoaded,
    ReleaseSaga,
    ReportOutcome,
    ResumeFunction,
    StartFunction,
    StepCommand,
    StepFenced,
    StopChild,
    TimerCommand,
    TimerElapsed,
    VersionCommand,
)
from syncpoint.saga.core.model import (
    AttemptFailed,
    AttemptRetried,
    ChildEnded,
    ChildLinked,
    CompensationEnded,
    CompensationStarted,
    DeclaredError,
    EventAwaited,
    EventReceived,
    EventSent,
    OperationKind,
    OwnerChanged,
    SagaCompensating,
    SagaFinished,
    SagaIdle,
    SagaParked,
    SagaResumed,
    StepAbandoned,
    StepEnded,
    StepFailure,
    StepResult,
    StepStarted,
    TimerFired,
    TimersSet,
)

EPOCH_MS = 1_760_000_000_000
"""The start time of simulations and transcripts."""


def format_saga_value(value: Any) -> str:
    """Format an event, an action, or a part of one."""
    match value:
        case OwnerChanged(member, False):
            return f"OwnerChanged {member}"
        case SagaResumed(by, reason, False):
            return f"SagaResumed {by} {reason}"
        case CancelOperation(key, False):
            return f"CancelOperation {key}"
        case StepStarted(step, attempt=attempt):
            return f"Started {step}" + _format_attempt(attempt)
        case AttemptRetried(step, operation, attempt):
            return f"Retried {_format_operation(step, operation)}" + _format_attempt(attempt)
        case AttemptFailed(step, operation, failure, counts):
            is_outage = isinstance(failure, StepFailure) and not counts
            return (
                f"Failed {_format_operation(step, operation)} "
                f"{format_saga_value(failure)}{', an outage' * is_outage}"
            )
        case StepEnded(step, response):
            return f"Ended {step} {format_saga_value(response)}"
        case SagaCompensating(cause):
            return f"Compensating for {cause.error or cause.step} {cause.message}".rstrip()
        case CompensationStarted(step, result, attempt):
            return f"CompensationStarted {step} {_format_result(result)}" + _format_attempt(attempt)
        case CompensationEnded(step, needed):
            return f"CompensationEnded {step}" + ("" if needed else ", it never happened")
        case EventAwaited(event, name):
            return f"Awaited {event}, for {name}"
        case EventSent(name, key, value, by):
            return f"Sent {name} {key} {value.decode()} by {by}"
        case EventReceived(event, sent):
            return f"Received {event}, {' '.join(sent)}"
        case EventDelivered(sent, value):
            return f"{' '.join(sent)} arrived: {value.decode()}"
        case SagaIdle(events, until_ms):
            until = [] if until_ms is None else [f"{(until_ms - EPOCH_MS) / 1000:g} s"]
            return f"Resting until {' or '.join([*events, *until])}"
        case SagaParked(reason):
            return f"Parked: {reason}"
        case SagaFinished(state, result, cause, skipped):
            skips = [f", {item.step} skipped by {item.by}: {item.reason}" for item in skipped]
            cause_text = "" if cause is None else f"for {cause.error or cause.step}"
            return f"Done {state} {result.decode()}{cause_text}{''.join(skips)}".rstrip()
        case StepResult(result):
            return result.decode()
        case DeclaredError(error):
            return f"declares {error.decode()}"
        case StepFailure(error, message):
            return f"raises {error} {message}".rstrip()
        case StepAbandoned():
            return "given up"
        case FunctionReturned(result):
            return f"returns {result.decode()}".rstrip()
        case FunctionRaised(cause):
            return f"raises {cause.error or cause.step} {cause.message}".rstrip()
        case StepCommand(step):
            return f"step {step}"
        case TimerCommand(sleep, seconds):
            return f"{sleep} for {seconds:g} s"
        case EventCommand(event, name):
            return f"{event} for {name}"
        case VersionCommand(_, name, newest):
            return f"version {name}, newest {newest}"
    return _format_protocol_value(value)


def _format_protocol_value(value: Any) -> str:
    match value:
        case TimerFired(sleep, clock_ms):
            return f"Slept {sleep} {clock_ms}"
        case TimersSet(turn, timers):
            durations = ", ".join(
                f"{timer.kind} {timer.duration_ms / 1000:g} s" for timer in timers
            )
            return f"TimersSet in turn {turn}: {durations}"
        case TimerElapsed(is_early):
            return "Woken early" if is_early else "Woken"
        case JournalLoaded(entries):
            return f"Opened with {len(entries)} entries"
        case ActivationCompleted(commands, outcome):
            parts = [format_saga_value(item) for item in commands] + (
                [format_saga_value(outcome)] if outcome else []
            )
            return f"Turned: {', '.join(parts) or 'waits'}"
        case CallCompleted(step, operation, response, _, counts):
            outage = "" if counts else ", an outage"
            return (
                f"Answered {_format_operation(step, operation)} "
                f"{format_saga_value(response)}{outage}"
            )
        case CallDeferred(step, operation):
            return f"Not now {_format_operation(step, operation)}"
        case StepFenced(step, operation, result):
            return (
                f"Closed {_format_operation(step, operation)} "
                f"{_format_result(result, 'never happened')}"
            )
        case EntryRecorded(number, entry):
            return f"Stands {number} by {entry.token[-4:]}"
        case AppendEntry(number, events):
            return f"Append {number}: {' · '.join(map(format_saga_value, events))}"
        case CallStep(started, operation, attempt, result, failures):
            known = f" {_format_result(result)}" if operation is OperationKind.COMPENSATION else ""
            again = f", failed {failures} times" if failures else ""
            return (
                "Call "
                f"{_format_operation(started.step, operation)}{known}"
                f"{_format_attempt(attempt)}{again}"
            )
        case FenceStep(started, operation, attempt):
            return f"Close {_format_operation(started.step, operation)}{_format_attempt(attempt)}"
        case ResumeFunction(key, response):
            return f"Reply {key} {format_saga_value(response)}"
        case ChildLinked(step, child) | ChildEnded(step, child):
            return f"{type(value).__name__} {child} of {step}"
        case StopChild(link):
            return f"StopChild {link.saga}"
        case ReportOutcome(done):
            return f"Tell {format_saga_value(done)}"
        case ReleaseSaga(is_still_owner=True):
            return "ReleaseSaga to load it again"
        case ReleaseSaga(parked):
            return f"ReleaseSaga {parked}" if parked else "ReleaseSaga"
        case StartFunction():
            return "Begin"
    fields = (str(getattr(value, name)) for name in value.__struct_fields__)
    return " ".join([type(value).__name__, *(text for text in fields if text)])


def _format_operation(step: str, operation: OperationKind) -> str:
    return step if operation is OperationKind.STEP else f"compensation of {step}"


def _format_attempt(attempt: str | None) -> str:
    return f" in {attempt[-4:]}" if attempt else ""


def _format_result(result: bytes | None, unknown: str = "unknown") -> str:
    return unknown if result is None else result.decode()
