"""A read-only view of a saga's journal for operators.

The CLI and the dashboard show this timeline: the saga's steps with their attempts, its waits and
events, and the reason if it is *parked* (stopped until an operator acts).

It needs neither the saga function nor the classes of its values, which are shown as the recorded
JSON. There is no clock or I/O. The structs are part of the HTTP API, including their class names.
The API declares the states of steps, waits and events as plain strings, so compare them with `==`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from enum import StrEnum
from typing import Any

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.passwords import SecretMasker, mask_by_schema
from syncpoint.coordinator.values.stored import SECRET, learn_secrets, to_plain

from ..serialization.exceptions import format_declared_error
from .failing import THREAD_STILL_RUNNING, FailingOperation, FailureKind, find_undoing_failure
from .model import (
    MARKED_AS_FAILED,
    THREAD_WAIT,
    UNLOADED,
    AttemptFailed,
    CancelRequested,
    ChildBlocked,
    ChildEnded,
    CompensationCause,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    DeclaredError,
    EventAwaited,
    EventReceived,
    EventRejected,
    EventSent,
    EventValidated,
    JournalEntry,
    JournalEvent,
    LimitAwaited,
    OperationKind,
    OwnerChanged,
    SagaCompensating,
    SagaFinished,
    SagaParked,
    SagaResumed,
    SagaState,
    SentEventId,
    StepAbandoned,
    StepEnded,
    StepFailure,
    StepMarked,
    StepOutcome,
    StepResult,
    StepStarted,
    names_limit,
)
from .state import SagaJournalState, StepState

ENCODED_NOTICE = "payloads are encoded: set payload_codec to see them"

_MAY_UNPARK = (SagaResumed, SagaCompensating, CancelRequested, StepMarked, CompensationSkipped)
_MAY_UNBLOCK = (SagaResumed, StepMarked, CompensationSkipped, ChildEnded)
_MAY_BLOCK = (SagaParked, ChildBlocked, StepEnded, CompensationEnded, CompensationSkipped)
"""The events after which a saga can have become FAILED_TO_COMPENSATE."""


class WorkState(StrEnum):
    """The values of `Work.state`."""

    RUNNING = "running"
    SUCCEEDED = "succeeded"
    REFUSED = "refused"
    FAILED = "failed"
    GIVEN_UP = "given up"
    PARKED = "parked"
    COMPENSATED = "compensated"
    NOT_NEEDED = "not needed"
    SKIPPED = "skipped"
    TERMINATED = "terminated"


class WaitKind(StrEnum):
    """The values of `WaitLine.kind`."""

    SLEEP = "sleep"
    EVENT = "event"
    CHILD = "child"
    LIMIT = "limit"
    OPERATOR = "operator"
    TAKEOVER = "takeover"


class WaitState(StrEnum):
    """The values of `WaitLine.state`."""

    WAITING = "waiting"
    ENDED = "ended"
    RECEIVED = "received"
    TIMED_OUT = "timed out"
    CANCELLED = "cancelled"


class DeliveryState(StrEnum):
    """The values of `EventLine.state`."""

    WAITING = "waiting"
    RECEIVED = "received"
    SET_ASIDE = "set aside"


class Failure(msgspec.Struct, frozen=True):
    """A failed attempt, recorded at `at_ms`. `retry_ms` is the end of its backoff, if known."""

    at_ms: int
    error: str
    retry_ms: int | None = None


class FailureGroup(msgspec.Struct, frozen=True, kw_only=True):
    """Failed attempts with the same error or, unless `is_identical`, with similar ones.

    `error` is that of the last of them. Attempts are numbered from 1.
    """

    error: str
    count: int
    first_attempt: int
    last_attempt: int
    first_ms: int
    last_ms: int
    is_identical: bool


class WaitLine(msgspec.Struct):
    """A period in which the saga waited.

    `kind` is sleep, event, child, limit or operator, or takeover for the moment at which the member
    `name` took the saga over. `state` is waiting, ended, received, timed out or cancelled.
    """

    kind: str
    name: str
    began_ms: int
    state: str
    ended_ms: int | None = None
    until_ms: int | None = None


class Work(msgspec.Struct):
    """A step's forward action or its compensation.

    The `state` of a step is running, succeeded, refused (a declared error), failed or given up.
    That of a compensation is running, parked, compensated, not needed or skipped. Either is
    terminated if it was in progress when the saga was. `marked_by` is the operator who ended it.
    """

    began_ms: int
    state: str = WorkState.RUNNING
    ended_ms: int | None = None
    failures: list[Failure] = msgspec.field(default_factory=list)
    marked_by: str = ""
    failure_groups: list[FailureGroup] = msgspec.field(default_factory=list)
    next_retry_ms: int | None = None
    max_attempts: int = 0
    """While it is in progress, the number of failures that end it; 0 if there is no limit."""
    traceback: str = ""
    """The traceback of its last failure."""
    awaited_limit: str = ""
    """The limit for which its next attempt waits."""


class StepLine(Work, kw_only=True):
    """One call of a step. `arguments` and `result` are as they were recorded."""

    step: str
    name: str
    arguments: Any
    result: Any = None
    error: str = ""
    compensation: Work | None = None
    pivot: bool = False
    children: list[str] = msgspec.field(default_factory=list)
    """The ids of the child sagas that it has started, or was about to."""


class Said(msgspec.Struct, frozen=True):
    """An operator's action on a saga.

    For a mark, `operation` is "step" or "compensation", and `outcome` says why it has not been
    applied, if so.
    """

    at_ms: int
    by: str
    what: str
    reason: str
    operation: str = ""
    outcome: str = ""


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
    state: str = DeliveryState.WAITING
    error: str = ""


class Timeline(msgspec.Struct):
    """The history and current state of a saga.

    `cause` is the reason for compensation and `parked` the reason why an operator is needed; either
    may be empty. `progress` is the latest value that the saga function published. While no step
    runs, `awaits` lists the events that it waits for and `until_ms` is the time of its next timer.
    """

    state: SagaState = SagaState.RUNNING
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
    terminated: bool = False
    """True if an operator ended the saga; its `cause` names the operator and the reason."""
    is_idle: bool = False
    """True if the journal is encoded and the saga sleeps or waits for an event."""
    failing_operations: list[FailingOperation] | None = None
    """The failing operations of an LRA or an encoded journal, which `steps` does not show."""
    arguments: Any = None
    waits: list[WaitLine] = msgspec.field(default_factory=list)
    parked_ms: int | None = None
    traceback: str = ""
    """The traceback of the exception with which the saga function was parked or compensated."""
    unloaded: bool = False
    """True if its owner gave it up because it only waits, and nothing has happened since."""
    queued_ms: int | None = None
    """If it is enqueued and no worker has picked it up, the time from which one may."""
    undone_by: FailureKind | None = None
    """The class of `cause` and, if it is a step's undeclared error, that step."""
    skipped_cleanup: list[str] = msgspec.field(default_factory=list)
    """The steps that were not run because the function called them after its cancellation."""
    state_ms: int | None = None
    """When it entered `state`. None while it is RUNNING, or if its journal is encoded."""
    woken_ms: int | None = None
    """When it last stopped being idle or parked, and so needed a worker again."""

    def needs_owner(self, now_ms: int) -> bool:
        """Return False if it is enqueued, or unloaded and not yet due."""
        if self.queued_ms is not None:
            return False
        return not self.unloaded or (self.until_ms is not None and self.until_ms <= now_ms)

    @property
    def retrying(self) -> list[FailingOperation]:
        """The operations that have not ended, and have failed or wait for a thread."""
        if self.ended_ms is not None or self.failing_operations is not None:
            return [] if self.ended_ms is not None else self.failing_operations or []
        return [
            _to_failing_operation(step, operation, work)
            for step in self.steps
            for operation, work in (("step", step), ("compensation", step.compensation))
            if work is not None and work.ended_ms is None
            if work.failures or work.awaited_limit == THREAD_WAIT
        ]

    def doing(self) -> list[str]:
        """Describe the running operations, their failure counts and what the saga waits for."""
        activities = [ENCODED_NOTICE] if self.encoded else []
        for step in self.steps:
            for label, work in ((step.name, step), (f"undo {step.name}", step.compensation)):
                if work is not None and work.ended_ms is None:
                    failures = len(work.failures)
                    if names_limit(work.awaited_limit):
                        label += f" waits for limit {work.awaited_limit}"
                    elif work.awaited_limit:
                        label += f" waits for {work.awaited_limit}"
                    activities.append(f"{label}, failed {failures} times" if failures else label)
        activities += [f"waits for child saga {saga}" for saga in self.awaited_children]
        until = "" if self.until_ms is None else f" until {_format_time(self.until_ms)}"
        if self.queued_ms is not None:
            activities.append(f"waits for its start time{until}" if until else "waits for a worker")
        elif self.awaits:
            activities.append(f"waits for event {' or '.join(self.awaits)}{until}")
        elif until:
            activities.append(f"sleeps{until}")
        return activities


def _to_failing_operation(step: StepLine, operation: str, work: Work) -> FailingOperation:
    times = [failure.at_ms for failure in work.failures] or [work.began_ms]
    error = THREAD_STILL_RUNNING if work.awaited_limit == THREAD_WAIT else work.failures[-1].error
    attempts = len(work.failures)
    return FailingOperation(step.step, step.name, operation, attempts, error, times[0], times[-1])


def _format_time(at_ms: int) -> str:
    try:
        return f"{datetime.fromtimestamp(at_ms / 1000, UTC):%Y-%m-%d %H:%M:%S} UTC"
    except OverflowError, ValueError:  # centuries from now
        return "the end of time"


def read_timeline(entries: Iterable[JournalEntry]) -> Timeline:
    """Build the timeline of a whole journal. Raises `ProtocolError` if it is inconsistent."""
    builder = _TimelineBuilder()
    for entry in entries:
        for event in entry.events:
            builder.apply(event, entry.clock_ms)
    return builder.build()


class _TimelineBuilder:
    """Builds a `Timeline` from journal events."""

    def __init__(self) -> None:
        self.state = SagaJournalState()
        self.timeline = Timeline()
        self._steps: dict[str, StepLine] = {}
        self._events: dict[SentEventId, EventLine] = {}
        self._schemas: dict[str, set[bytes]] = {}
        self._marks: dict[int, StepMarked] = {}
        """The operators' marks, by their index in `Timeline.said`."""
        self._previous_owner = ""
        self._queued: dict[str, Work] = {}
        self._awaits_load = False
        self._blocked_ms: int | None = None

    def apply(self, event: JournalEvent, clock_ms: int) -> None:
        self._apply_to_state(event, clock_ms)
        self.timeline.unloaded = event == UNLOADED
        match event:
            case StepStarted(step, name, arguments):
                self._steps[step] = StepLine(
                    clock_ms, step=step, name=name, arguments=_decode_for_display(arguments)
                )
            case AttemptFailed(step, operation, failure):
                retry_ms = None if event.backoff_ms is None else clock_ms + event.backoff_ms
                retry_ms = retry_ms and max(retry_ms, event.not_before_ms)
                self._get_operation(step, operation).failures.append(
                    Failure(clock_ms, _format_failure(failure), retry_ms)
                )
            case LimitAwaited(step, limit, has_ended):
                work = self._get_operation(step, OperationKind.COMPENSATION)
                work.awaited_limit = "" if has_ended else limit
                self._queued[step] = work
            case StepEnded(step, outcome, ended_ms):
                self._end_step(step, outcome, ended_ms)
            case CompensationStarted(step, result, outcome=outcome):
                happened = StepAbandoned() if result is None else StepResult(result)
                self._end_step(step, outcome or happened, clock_ms)
                self._steps[step].compensation = Work(clock_ms)
            case CompensationEnded(step, needed):
                self._end_step(step, StepAbandoned(), clock_ms)
                compensation = self._get_compensation(step, clock_ms)
                compensation.state = WorkState.COMPENSATED if needed else WorkState.NOT_NEEDED
                compensation.ended_ms = clock_ms
            case OwnerChanged(member, is_renewal):
                self._previous_owner = self.timeline.owner
                while self._queued and not is_renewal:
                    self._queued.popitem()[1].awaited_limit = ""
                self.timeline.owner = member
                if member and not is_renewal:
                    self.timeline.owners += not self._awaits_load  # a load is not a takeover
                    self._awaits_load = False
                self._awaits_load |= self.timeline.unloaded
            case SagaFinished():
                self._finish(event, clock_ms)
            case SagaCompensating(cause):
                self.timeline.cause = _format_cause(cause)
            case SagaParked(reason, step):
                self.timeline.parked = reason if step else self.timeline.parked
                self.timeline.parked_ms = clock_ms
            case _:
                self._apply_external(event, clock_ms)

    def _apply_to_state(self, event: JournalEvent, clock_ms: int) -> None:
        """Apply an event to the state, and note the times of its transitions."""
        state = self.state
        timeline = self.timeline
        was_idle = state.idle is not None
        was_running = state.cause is None
        was_parked = timeline.parked_ms is not None
        # Computing the state takes time for each step, so only the events that matter do it.
        was_blocked = (
            isinstance(event, _MAY_UNBLOCK)
            and (was_parked or bool(state.children.blocked))
            and state.state is SagaState.FAILED_TO_COMPENSATE
        )
        state.apply(event, durable=True)
        if (was_idle and state.idle is None) or (was_parked and isinstance(event, _MAY_UNPARK)):
            timeline.woken_ms = clock_ms
        if was_running and state.cause is not None:
            timeline.state_ms = self._blocked_ms = clock_ms
        elif was_blocked and state.state is SagaState.COMPENSATING:
            timeline.state_ms = clock_ms
        elif not was_blocked and isinstance(event, _MAY_BLOCK):
            self._blocked_ms = clock_ms

    def _apply_external(self, event: JournalEvent, clock_ms: int) -> None:
        match event:
            case CancelRequested(by, reason):
                self.timeline.said.append(Said(clock_ms, by, "cancel", reason))
            case SagaResumed(by, reason, is_retry):
                verb = "retry" if is_retry else "resume"
                self.timeline.said.append(Said(clock_ms, by, verb, reason))
            case StepMarked():
                self._add_mark(event, clock_ms)
            case CompensationSkipped(step, by, reason):
                mark = self.state.steps[step].current.mark
                if mark is None or (mark.by, mark.reason) != (by, reason):
                    self.timeline.said.append(Said(clock_ms, by, f"skip {step}", reason))
                compensation = self._get_compensation(step, clock_ms)
                compensation.state = WorkState.SKIPPED
                compensation.ended_ms = clock_ms
            case EventSent(name, key, value, by):
                line = EventLine(clock_ms, name, key, _decode_for_display(value), by)
                self._events.setdefault(event.id, line)
            case EventAwaited(_, name, schema):
                self._schemas.setdefault(name, set()).add(schema)
            case EventValidated(sent, value) if SECRET.encode() in value and sent in self._events:
                # Only this form marks the secrets.
                self._events[sent].value = _decode_for_display(value)
            case EventReceived(_, sent):
                self._events[sent].state = DeliveryState.RECEIVED
            case EventRejected(sent, reason):
                self._events[sent].state = DeliveryState.SET_ASIDE
                self._events[sent].error = reason

    def _add_mark(self, mark: StepMarked, clock_ms: int) -> None:
        """Show a mark in place of the other events of its entry."""
        said = self.timeline.said
        line = self._steps[mark.step]
        self.timeline.owner = self._previous_owner
        if mark.result is None and mark.operation is OperationKind.STEP:
            del line.failures[-1:]
        elif said and said[-1] == Said(clock_ms, mark.by, f"skip {mark.step}", mark.reason):
            said.pop()
        verb = "fail" if mark.result is None else "succeed"
        self._marks[len(said)] = mark
        said.append(Said(clock_ms, mark.by, f"{verb} {mark.step}", mark.reason, mark.operation))

    def _resolve_marks(self) -> None:
        said = self.timeline.said
        for index, mark in self._marks.items():
            if outcome := explain_unapplied_mark(self.state, mark):
                said[index] = msgspec.structs.replace(said[index], outcome=outcome)
                continue
            work = self._get_operation(mark.step, mark.operation)
            work.marked_by = mark.by
            if work.state == WorkState.REFUSED:
                work.state = WorkState.FAILED

    def build(self) -> Timeline:
        self._resolve_marks()
        timeline = self.timeline
        state = self.state
        timeline.state = state.state
        if state.done is not None:
            timeline.state_ms = timeline.ended_ms
        elif timeline.state is SagaState.FAILED_TO_COMPENSATE:
            timeline.state_ms = self._blocked_ms
        timeline.skipped_cleanup = state.skipped_cleanup
        timeline.steps = list(self._steps.values())
        for work in self._queued.values():
            if work.ended_ms is not None or state.parked:
                work.awaited_limit = ""
        parked = [
            candidate
            for candidate in state.steps.values()
            if candidate.is_parked and not candidate.undone and not timeline.terminated
        ]
        for step in parked:
            compensation = self._steps[step.id].compensation
            if compensation is not None:
                compensation.state = WorkState.PARKED
            elif step.awaits_resume:
                self._steps[step.id].state = WorkState.PARKED
        timeline.parked = "" if state.done else state.parked or (timeline.parked if parked else "")
        if state.done is None:
            timeline.parked = timeline.parked or "; ".join(state.children.blocked.values())
        if state.done is None and state.cause is not None:
            attached = state.children.attached.values()
            timeline.awaited_children = [saga for links in attached for saga in links]
        for link in state.children.links.values():
            self._steps[link.step].children.append(link.saga)
        if state.cause is not None:
            error = _format_cause(state.cause).partition(": ")[0]
            timeline.undone_by = find_undoing_failure(state) or FailureKind(error=error)
        timeline.events = list(self._events.values())
        for event in timeline.events:
            for schema in self._schemas.get(event.name, ()):
                event.value = mask_by_schema(event.value, schema)
        timeline.progress = None if state.progress is None else _decode_for_display(state.progress)
        if state.idle is not None and not timeline.parked:
            timeline.awaits = list(state.idle.events)
            timeline.until_ms = state.idle.until_ms
        return timeline

    def _end_step(self, step: str, outcome: StepOutcome, ended_ms: int) -> None:
        """Set a step's final state, unless it already has one."""
        line = self._steps[step]
        if line.ended_ms is not None:
            return
        line.ended_ms = ended_ms
        line.awaited_limit = ""
        match outcome:
            case StepResult(value):
                line.state = WorkState.SUCCEEDED
                line.result = _decode_for_display(value)
            case StepAbandoned():
                line.state = WorkState.GIVEN_UP
            case DeclaredError():
                line.state = WorkState.REFUSED
                line.error = _format_failure(outcome)
            case StepFailure():
                line.state = WorkState.FAILED
                line.error = _format_failure(outcome)

    def _get_operation(self, step: str, operation: OperationKind) -> Work:
        line = self._steps[step]
        return line if operation is OperationKind.STEP else line.compensation or line

    def _get_compensation(self, step: str, clock_ms: int) -> Work:
        """Return the step's compensation, creating it if it never had to start."""
        line = self._steps[step]
        line.compensation = line.compensation or Work(clock_ms)
        return line.compensation

    def _finish(self, done: SagaFinished, clock_ms: int) -> None:
        self.timeline.ended_ms = clock_ms
        if done.terminated is not None:
            by = done.terminated.by
            reason = done.terminated.reason
            self.timeline.terminated = True
            self.timeline.cause = f"Terminated: {by}: {reason}"
            self.timeline.said.append(Said(clock_ms, by, "terminate", reason))
            for line in self._steps.values():
                for work in filter(None, (line, line.compensation)):
                    if work.ended_ms is None:
                        work.state = WorkState.TERMINATED
                        work.ended_ms = clock_ms
        if done.state is SagaState.COMPLETED:
            self.timeline.result = _decode_for_display(done.result)


def _decode_for_display(data: bytes) -> Any:
    try:
        return to_plain(data)
    except ValueError:  # only displayed, so an unreadable value is not an error
        return repr(data)


def _format_failure(failure: StepFailure | DeclaredError) -> str:
    if isinstance(failure, DeclaredError):
        return format_declared_error(failure.value)
    return f"{failure.error}: {failure.message}" if failure.message else failure.error


def _format_cause(cause: CompensationCause) -> str:
    if cause.error:
        return _format_failure(StepFailure(cause.error, cause.message))
    return format_declared_error(cause.value)


def explain_unapplied_mark(state: SagaJournalState, mark: StepMarked) -> str:
    """Return why a mark has not determined its operation's outcome, or an empty string."""
    step = state.steps[mark.step]
    operation = step.get_operation(mark.operation)
    if operation is None or operation.mark is not mark:
        return "A later action replaced this mark."
    if operation.mark_error:
        return f"The result was rejected: {operation.mark_error}"
    is_forward = mark.operation is OperationKind.STEP
    if not (step.undone or (is_forward and (step.has_ended or step.compensation))):
        return "The saga ended first." if state.done else "Waiting for a worker to apply it."
    if is_forward:
        return _explain_forward_mark(step, mark)
    is_skipped = any(skipped.step == step.id for skipped in state.skipped)
    if mark.result is None and not is_skipped:
        return "Not applied: an attempt had already succeeded."
    return "Not applied: the compensation was skipped." if mark.result and is_skipped else ""


def _explain_forward_mark(step: StepState, mark: StepMarked) -> str:
    if step.result is not None:
        is_applied = step.result == step.forward.marked_result
        return "" if is_applied else "Not applied: an attempt had already succeeded."
    outcome = step.outcome
    is_own_error = isinstance(outcome, DeclaredError) and MARKED_AS_FAILED.encode() in outcome.value
    if mark.result is None and (is_own_error or outcome is None):
        return ""
    return "Not applied: the step had already ended."


def mask_timeline(
    timeline: Timeline, entries: Sequence[JournalEntry], arguments: bytes
) -> SecretMasker:
    """Mask the secrets in a timeline, in place, before it is shown to an operator.

    Args:
        timeline: The timeline of a saga or an LRA.
        entries: Its journal, in which values are marked as secrets by their type.
        arguments: The stored arguments of the saga function, which are added to the timeline.

    Returns:
        A masker that knows the saga's secrets.
    """
    with suppress(ValueError):
        timeline.arguments = to_plain(arguments)
    masker = _create_masker(timeline, entries, arguments)
    value = masker.mask_value
    message = masker.mask_message
    timeline.arguments = value(timeline.arguments)
    timeline.result = value(timeline.result)
    timeline.progress = value(timeline.progress)
    timeline.traceback = message(timeline.traceback)
    timeline.cause = message(timeline.cause)
    timeline.parked = message(timeline.parked)
    for step in timeline.steps:
        step.arguments = value(step.arguments)
        step.result = value(step.result)
        step.error = message(step.error)
        for work in filter(None, (step, step.compensation)):
            work.traceback = message(work.traceback)
            work.failures = [replace(item, error=message(item.error)) for item in work.failures]
    for event in timeline.events:
        event.value = value(event.value)
        event.error = message(event.error)
    if timeline.failing_operations:
        timeline.failing_operations = [
            replace(item, error=message(item.error)) for item in timeline.failing_operations
        ]
    timeline.said = [replace(item, outcome=message(item.outcome)) for item in timeline.said]
    return masker


def _create_masker(
    timeline: Timeline, entries: Sequence[JournalEntry], arguments: bytes
) -> SecretMasker:
    masker = SecretMasker()
    learn_secrets(masker, arguments)
    events = {(line.name, line.key): line for line in timeline.events}
    for entry in entries:
        for event in entry.events:
            for data in _iter_payloads(event):
                learn_secrets(masker, data)
            if isinstance(event, EventSent) and event.id in events:
                with suppress(ValueError):  # its schema may have masked parts of it
                    masker.learn_masked(to_plain(event.value), events[event.id].value)
    for value in (timeline.arguments, timeline.result, timeline.progress):
        masker.learn(value)
    for step in timeline.steps:
        masker.learn(step.arguments)
        masker.learn(step.result)
    for line in timeline.events:
        masker.learn(line.value)
    return masker


def _iter_payloads(record: msgspec.Struct) -> Iterator[bytes]:
    for field in msgspec.structs.astuple(record):
        if isinstance(field, bytes):
            yield field
        elif isinstance(field, msgspec.Struct):
            yield from _iter_payloads(field)
