"""A read-only view of a saga's journal for operators.

It needs neither the saga function nor the classes of its values, which are shown as the recorded
JSON. There is no clock or I/O. The structs are part of the HTTP API, including their class names.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any

import msgspec

from syncpoint.coordinator.values.stored import SECRET, to_plain
from syncpoint.saga.course import Course
from syncpoint.saga.masking import mask_by_schema
from syncpoint.saga.model import (
    Awaited,
    CancelRequested,
    Cause,
    Compensating,
    CompensationEnded,
    CompensationStarted,
    DeclaredError,
    Done,
    Ended,
    Entry,
    Failed,
    GivenUp,
    JournalEvent,
    Operation,
    Owner,
    Parked,
    Received,
    Result,
    Resumed,
    Sent,
    SentId,
    SetAside,
    Skipped,
    Started,
    State,
    StepAnswer,
    StepFailure,
    Validated,
)
from syncpoint.saga.raised import read_declared

ENCODED = "payloads are encoded: set payload_codec to see them"


class Failure(msgspec.Struct, frozen=True):
    """A failed attempt, with the time at which it was recorded."""

    at_ms: int
    error: str


class Work(msgspec.Struct):
    """A step's forward action or its compensation.

    The `state` of a step is running, succeeded, refused (a declared error), failed or given up.
    That of a compensation is running, parked, compensated, not needed or skipped.
    """

    began_ms: int
    state: str = "running"
    ended_ms: int | None = None
    failures: list[Failure] = msgspec.field(default_factory=list)


class StepLine(Work, kw_only=True):
    """One call of a step. `arguments` and `result` are as they were recorded."""

    step: str
    name: str
    arguments: Any
    result: Any = None
    error: str = ""
    compensation: Work | None = None


class Said(msgspec.Struct, frozen=True):
    """An operator's action on a saga."""

    at_ms: int
    by: str
    what: str
    reason: str


class EventLine(msgspec.Struct):
    """An event that was sent to the saga, with its sender and its delivery state.

    `state` is waiting (not yet requested by the saga function), received, or set aside (its value
    was invalid).
    """

    at_ms: int
    name: str
    key: str
    value: Any
    by: str = ""
    state: str = "waiting"
    error: str = ""


class Timeline(msgspec.Struct):
    """The history and current state of a saga.

    `cause` is the reason for compensation and `parked` the reason why an operator is needed; either
    may be empty. `progress` is the latest value that the saga function published. While no step
    runs, `awaits` lists the events that it waits for and `until_ms` is the time of its next timer.
    """

    state: State = State.RUNNING
    steps: list[StepLine] = msgspec.field(default_factory=list)
    said: list[Said] = msgspec.field(default_factory=list)
    owner: str = ""
    owners: int = 0
    ended_ms: int | None = None
    result: Any = None
    cause: str = ""
    parked: str = ""
    events: list[EventLine] = msgspec.field(default_factory=list)
    progress: Any = None
    awaits: list[str] = msgspec.field(default_factory=list)
    until_ms: int | None = None
    awaited_children: list[str] = msgspec.field(default_factory=list)
    """The child sagas that must end before the compensations begin."""
    encoded: bool = False
    """True if the payload codec is missing here, so that only state and owner are known."""

    def doing(self) -> list[str]:
        """Describe the running operations, their failure counts and what the saga waits for."""
        activities = [ENCODED] if self.encoded else []
        for step in self.steps:
            for label, work in ((step.name, step), (f"undo {step.name}", step.compensation)):
                if work is not None and work.ended_ms is None:
                    failures = len(work.failures)
                    activities.append(f"{label}, failed {failures} times" if failures else label)
        activities += [f"waits for child saga {saga}" for saga in self.awaited_children]
        until = "" if self.until_ms is None else f" until {_shown_time(self.until_ms)}"
        if self.awaits:
            activities.append(f"waits for event {' or '.join(self.awaits)}{until}")
        elif until:
            activities.append(f"sleeps{until}")
        return activities


def _shown_time(at_ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except (OverflowError, ValueError):  # centuries from now
        return "the end of time"


def read_timeline(entries: Iterable[Entry]) -> Timeline:
    """Build the timeline of a whole journal. Raises `ProtocolError` if it is inconsistent."""
    builder = _Reader()
    for entry in entries:
        for event in entry.events:
            builder.take(event, entry.clock_ms)
    return builder.end()


class _Reader:
    """Builds a `Timeline` from journal events."""

    def __init__(self) -> None:
        self.course = Course()
        self.line = Timeline()
        self._steps: dict[str, StepLine] = {}
        self._events: dict[SentId, EventLine] = {}
        self._shapes: dict[str, set[bytes]] = {}

    def take(self, event: JournalEvent, clock_ms: int) -> None:
        self.course.apply(event, standing=True)
        match event:
            case Started(step, name, arguments):
                self._steps[step] = StepLine(
                    clock_ms, step=step, name=name, arguments=_value(arguments)
                )
            case Failed(step, operation, failure):
                self._of(step, operation).failures.append(Failure(clock_ms, _shown(failure)))
            case Ended(step, outcome, ended_ms):
                self._end(step, outcome, ended_ms)
            case CompensationStarted(step, result, answer=outcome):
                happened = GivenUp() if result is None else Result(result)
                self._end(step, outcome or happened, clock_ms)
                self._steps[step].compensation = Work(clock_ms)
            case CompensationEnded(step, needed):
                self._end(step, GivenUp(), clock_ms)
                compensation = self._undo(step, clock_ms)
                compensation.state, compensation.ended_ms = (
                    "compensated" if needed else "not needed",
                    clock_ms,
                )
            case Owner(member):
                self.line.owner, self.line.owners = member, self.line.owners + bool(member)
            case Done():
                self._done(event, clock_ms)
            case Compensating(cause):
                self.line.cause = _why(cause)
            case Parked(reason, str()):
                self.line.parked = reason
            case _:
                self._hear(event, clock_ms)

    def _hear(self, event: JournalEvent, clock_ms: int) -> None:
        match event:
            case CancelRequested(by, reason):
                self.line.said.append(Said(clock_ms, by, "cancel", reason))
            case Resumed(by, reason):
                self.line.said.append(Said(clock_ms, by, "resume", reason))
            case Skipped(step, by, reason):
                self.line.said.append(Said(clock_ms, by, f"skip {step}", reason))
                compensation = self._undo(step, clock_ms)
                compensation.state, compensation.ended_ms = "skipped", clock_ms
            case Sent(name, key, value, by):
                line = EventLine(clock_ms, name, key, _value(value), by)
                self._events.setdefault(event.id, line)
            case Awaited(_, name, schema):
                self._shapes.setdefault(name, set()).add(schema)
            case Validated(sent, value) if SECRET.encode() in value:
                self._events[sent].value = _value(value)  # only this form marks the secrets
            case Received(_, sent):
                self._events[sent].state = "received"
            case SetAside(sent, reason):
                self._events[sent].state, self._events[sent].error = "set aside", reason

    def end(self) -> Timeline:
        timeline, state = self.line, self.course
        timeline.state, timeline.steps = state.state, list(self._steps.values())
        parked = [
            candidate
            for candidate in state.steps.values()
            if candidate.is_parked and not candidate.undone
        ]
        for step in parked:
            compensation = self._steps[step.id].compensation
            if compensation is not None:
                compensation.state = "parked"
        timeline.parked = "" if state.done else state.parked or (timeline.parked if parked else "")
        if state.done is None:
            timeline.parked = timeline.parked or "; ".join(state.children.blocked.values())
        if state.done is None and state.cause is not None:
            attached = state.children.attached.values()
            timeline.awaited_children = [saga for links in attached for saga in links]
        timeline.events = list(self._events.values())
        for event in timeline.events:
            for schema in self._shapes.get(event.name, ()):
                event.value = mask_by_schema(event.value, schema)
        timeline.progress = None if state.progress is None else _value(state.progress)
        if state.resting is not None and not timeline.parked:
            timeline.awaits, timeline.until_ms = list(state.resting.events), state.resting.until_ms
        return timeline

    def _end(self, step: str, outcome: StepAnswer, ended_ms: int) -> None:
        """Set a step's final state, unless it already has one."""
        line = self._steps[step]
        if line.ended_ms is not None:
            return
        line.ended_ms = ended_ms
        match outcome:
            case Result(value):
                line.state, line.result = "succeeded", _value(value)
            case GivenUp():
                line.state = "given up"
            case DeclaredError():
                line.state, line.error = "refused", _shown(outcome)
            case StepFailure():
                line.state, line.error = "failed", _shown(outcome)

    def _of(self, step: str, operation: Operation) -> Work:
        line = self._steps[step]
        return line if operation is Operation.STEP else line.compensation or line

    def _undo(self, step: str, clock_ms: int) -> Work:
        """Return the step's compensation, creating it if it never had to start."""
        line = self._steps[step]
        line.compensation = line.compensation or Work(clock_ms)
        return line.compensation

    def _done(self, done: Done, clock_ms: int) -> None:
        self.line.ended_ms = clock_ms
        if done.state is State.COMPLETED:
            self.line.result = _value(done.result)


def _value(data: bytes) -> Any:
    try:
        return to_plain(data)
    except ValueError:  # only displayed, so an unreadable value is not an error
        return repr(data)


def _shown(failure: StepFailure | DeclaredError) -> str:
    if isinstance(failure, DeclaredError):
        return read_declared(failure.value)
    return f"{failure.error}: {failure.message}" if failure.message else failure.error


def _why(cause: Cause) -> str:
    if cause.error:
        return _shown(StepFailure(cause.error, cause.message))
    return read_declared(cause.value)
