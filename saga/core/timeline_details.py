"""Add waits, retry times, tracebacks and failure groups to the timeline of a single saga."""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Callable, Sequence

from msgspec.structs import replace

from .model import (
    UNLOADED,
    AttemptFailed,
    ChildEnded,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    EventAwaited,
    EventReceived,
    JournalEntry,
    JournalEvent,
    LimitAwaited,
    OperationKind,
    OwnerChanged,
    RecordedTraceback,
    SagaCompensating,
    SagaFinished,
    SagaIdle,
    SagaParked,
    SagaResumed,
    StepEnded,
    StepFailure,
    StepId,
    StepStarted,
    TimerFired,
)
from .next_action import next_action
from .state import SagaJournalState, StepState
from .timeline import Failure, FailureGroup, Timeline, WaitKind, WaitLine, WaitState, Work

SIMILAR_NOTICE = "[the messages of the causes are from an earlier failure at the same place]"


def add_details(
    timeline: Timeline, entries: Sequence[JournalEntry], state: SagaJournalState, began_ms: int
) -> None:
    """Complete the timeline of a saga that started at `began_ms`, given its folded journal."""
    waits = _WaitReader(began_ms)
    failures = _FailureReader(timeline, state)
    for entry in entries:
        for event in entry.events:
            waits.apply(event, entry.clock_ms)
            failures.apply(event, entry.clock_ms)
    timeline.waits = waits.finish(timeline)
    lines = {line.step: line for line in timeline.steps}
    for step in state.steps.values():
        line = lines[step.id]
        line.pivot = step.started.kind.pivot
        work = line.compensation or line
        if work.ended_ms is None:
            work.max_attempts = _get_attempt_limit(step, state)
            is_retried = next_action(state, step)[1] is None and not step.is_parked
            if work.failures and is_retried and not state.parked:
                work.next_retry_ms = work.failures[-1].retry_ms
    if not timeline.parked:
        timeline.parked_ms = None
        if not timeline.cause:
            timeline.traceback = ""


def _get_attempt_limit(step: StepState, state: SagaJournalState) -> int:
    """Return the number of failures that end the step's current operation; 0 if none does."""
    kind = step.started.kind
    if step.compensation is not None:
        return kind.compensation_attempts
    return 0 if state.is_past_pivot else kind.attempts or kind.parks_after


class _FailureReader:
    """Reads the tracebacks, and moves the retries that a takeover or an operator rescheduled."""

    def __init__(self, timeline: Timeline, state: SagaJournalState) -> None:
        self._timeline = timeline
        self._texts = state.tracebacks.texts
        self._lines = {line.step: line for line in timeline.steps}
        self._backoffs: dict[StepId, tuple[Work, int, int]] = {}

    def apply(self, event: JournalEvent, clock_ms: int) -> None:
        match event:
            case AttemptFailed(step, operation, StepFailure(error, message)):
                line = self._lines[step]
                work = line if operation is OperationKind.STEP else line.compensation or line
                last_line = ": ".join(filter(None, (error, message)))
                work.traceback = self._format(event.traceback, last_line)
                if event.backoff_ms is not None:
                    self._backoffs[step] = work, event.backoff_ms, event.not_before_ms
            case SagaParked(step=None) | SagaCompensating():
                if event.traceback is not None or isinstance(event, SagaParked):
                    self._timeline.traceback = self._format(event.traceback)
            case OwnerChanged(member) if member and not event.is_renewal:
                self._reschedule(clock_ms, restarts_backoff=True)
            case SagaResumed():
                self._reschedule(clock_ms, restarts_backoff=False)

    def _format(self, recorded: RecordedTraceback | None, last_line: str = "") -> str:
        if recorded is None or recorded.id not in self._texts:
            return ""
        notice = "" if recorded.is_exact else SIMILAR_NOTICE
        return "\n".join(filter(None, (notice, self._texts[recorded.id], last_line)))

    def _reschedule(self, clock_ms: int, *, restarts_backoff: bool) -> None:
        for step, (work, *_) in list(self._backoffs.items()):
            index = bisect_right(work.failures, clock_ms, key=lambda failure: failure.at_ms) - 1
            if work.ended_ms is not None and work.ended_ms < clock_ms:
                del self._backoffs[step]
            elif index >= 0:
                if not restarts_backoff:
                    self._backoffs[step] = work, 0, 0
                _, backoff_ms, not_before_ms = self._backoffs[step]
                retry_ms = max(clock_ms + backoff_ms, not_before_ms)
                work.failures[index] = replace(work.failures[index], retry_ms=retry_ms)


class _WaitReader:
    """Reads the periods in which a saga slept, or waited for an event, a child or an operator.

    The journal does not record that a wait was abandoned. A wait for an event is taken to end with
    a timeout, unless the journal shows later that it went on.
    """

    def __init__(self, began_ms: int) -> None:
        self._waits: list[WaitLine] = []
        self._turns = [began_ms]
        """The time of each response that the saga function received."""
        self._events: dict[StepId, WaitLine] = {}
        self._latest: dict[str, StepId] = {}
        self._open: dict[StepId, WaitLine] = {}
        self._parked: dict[StepId | None, WaitLine] = {}
        self._limits: dict[StepId, WaitLine] = {}
        self._sleep_until_ms: int | None = None
        self._compensating_ms: int | None = None
        self._has_had_owner = False

    def apply(self, event: JournalEvent, clock_ms: int) -> None:
        match event:
            case EventAwaited(key, name):
                wait = self._add(WaitKind.EVENT, name, self._turns[-1])
                self._events[key] = self._open[key] = wait
                self._latest[name] = key
            case EventReceived(key, _, at_ms) if key in self._events:
                self._open.pop(key, None)
                self._events[key].state = WaitState.RECEIVED
                self._events[key].ended_ms = at_ms
            case TimerFired():
                self._apply_firing(event)
            case SagaIdle():
                self._apply_idle(event)
            case SagaCompensating() | SagaFinished():
                if self._sleep_until_ms is not None:
                    self._add(WaitKind.SLEEP, "", self._turns[-1], clock_ms, WaitState.CANCELLED)
                self._end_event_waits(clock_ms, WaitState.CANCELLED)
                self._sleep_until_ms = None
                self._compensating_ms = clock_ms
            case ChildEnded(_, saga) if self._compensating_ms is not None:
                self._add(WaitKind.CHILD, saga, self._compensating_ms, clock_ms, WaitState.ENDED)
        if isinstance(event, StepEnded | TimerFired | EventReceived):
            self._turns.append(event.clock_ms)
        if isinstance(event, StepStarted | TimerFired | EventReceived):
            self._sleep_until_ms = None
        self._apply_ownership(event, clock_ms)
        self._apply_limit(event, clock_ms)

    def _apply_limit(self, event: JournalEvent, clock_ms: int) -> None:
        ended: list[StepId] = []
        match event:
            case LimitAwaited(step, limit, False) if limit and step not in self._limits:
                self._limits[step] = self._add(WaitKind.LIMIT, limit, clock_ms)
            case LimitAwaited(has_ended=True) | StepEnded() | CompensationStarted():
                ended = [event.step]
            case CompensationEnded(step) | CompensationSkipped(step):
                ended = [step]
            case OwnerChanged(is_renewal=False) | SagaParked(step=None) | SagaFinished():
                ended = list(self._limits)
        for key in ended:
            if wait := self._limits.pop(key, None):
                wait.state = WaitState.ENDED
                wait.ended_ms = clock_ms

    def finish(self, timeline: Timeline) -> list[WaitLine]:
        """Return all waits, including those in progress."""
        if self._sleep_until_ms is not None and not timeline.parked:
            self._add(WaitKind.SLEEP, "", self._turns[-1]).until_ms = self._sleep_until_ms
        for saga in timeline.awaited_children:
            self._add(WaitKind.CHILD, saga, self._compensating_ms or self._turns[-1])
        for step in timeline.steps if self._parked else ():
            wait = self._parked.get(StepId(step.step))
            if wait is not None and (ended_ms := (step.compensation or step).ended_ms):
                wait.state = WaitState.ENDED
                wait.ended_ms = ended_ms
        return sorted(self._waits, key=lambda wait: wait.began_ms)

    def _apply_firing(self, firing: TimerFired) -> None:
        origin = firing.origin
        is_timeout = bool(self._open) if origin is None else origin.timer.kind != "sleep"
        if is_timeout:
            self._end_event_waits(firing.clock_ms, WaitState.TIMED_OUT)
        else:
            turn = -1 if origin is None else min(origin.turn, len(self._turns) - 1)
            self._add(WaitKind.SLEEP, "", self._turns[turn], firing.clock_ms, WaitState.ENDED)

    def _apply_idle(self, idle: SagaIdle) -> None:
        self._sleep_until_ms = None if idle.events else idle.until_ms
        keys = {self._latest[name] for name in idle.events if name in self._latest}
        self._end_event_waits(self._turns[-1], WaitState.CANCELLED)
        for key in keys:
            wait = self._events[key]
            if wait.state != WaitState.RECEIVED:
                wait.state = WaitState.WAITING
                wait.ended_ms = None
                wait.until_ms = idle.until_ms
                self._open[key] = wait

    def _apply_ownership(self, event: JournalEvent, clock_ms: int) -> None:
        ended: list[StepId | None] = []
        match event:
            case SagaParked(_, step) if step not in self._parked:
                self._parked[step] = self._add(WaitKind.OPERATOR, "", clock_ms)
            case SagaResumed() | SagaFinished():
                ended = list(self._parked)
            case SagaCompensating():
                ended = [None]
            case OwnerChanged(member):
                ended = [None]
                if event == UNLOADED:  # a load is not a takeover
                    self._has_had_owner = False
                elif member and not event.is_renewal:
                    if self._has_had_owner:
                        self._add(WaitKind.TAKEOVER, member, clock_ms, clock_ms, WaitState.ENDED)
                    self._has_had_owner = True
        for key in ended:
            if wait := self._parked.pop(key, None):
                wait.state = WaitState.ENDED
                wait.ended_ms = clock_ms

    def _end_event_waits(self, at_ms: int, state: WaitState) -> None:
        for wait in self._open.values():
            wait.state = state
            wait.ended_ms = at_ms
        self._open.clear()

    def _add(
        self,
        kind: WaitKind,
        name: str,
        began_ms: int,
        ended_ms: int | None = None,
        state: WaitState = WaitState.WAITING,
    ) -> WaitLine:
        self._waits.append(WaitLine(kind, name, began_ms, state, ended_ms))
        return self._waits[-1]


# Groups of failed attempts.

MAX_GROUPS = 5

_WORD = re.compile(r"[\w-]+")
_STATUS_OR_TEXT = re.compile(r"[45]\d\d|\D+")


def _without_ids(error: str) -> str:
    """Remove the words with digits, such as request ids, but keep HTTP statuses."""
    return _WORD.sub(lambda word: word[0] if _STATUS_OR_TEXT.fullmatch(word[0]) else "", error)


_KEYS: tuple[Callable[[str], str], ...] = (
    lambda error: error,
    _without_ids,
    lambda error: error.partition(":")[0],
    lambda error: "",
)
"""Ever coarser ways to compare errors."""


def add_failure_groups(timeline: Timeline) -> None:
    """Fill in `failure_groups` for all steps and compensations."""
    for step in timeline.steps:
        for work in (step, step.compensation):
            if work is not None and work.failures:
                work.failure_groups = group_failures(work.failures)


def group_failures(failures: Sequence[Failure]) -> list[FailureGroup]:
    """Group equal errors, or similar ones if there are many. The latest failure is in the last."""
    groups: dict[str, list[int]] = {}
    for get_key in _KEYS:
        groups = {}
        for index, failure in enumerate(failures):
            groups.setdefault(get_key(failure.error), []).append(index)
            if len(groups) > MAX_GROUPS:
                break
        else:
            break
    return [
        FailureGroup(
            error=failures[indexes[-1]].error,
            count=len(indexes),
            first_attempt=indexes[0] + 1,
            last_attempt=indexes[-1] + 1,
            first_ms=failures[indexes[0]].at_ms,
            last_ms=failures[indexes[-1]].at_ms,
            is_identical=len({failures[index].error for index in indexes}) == 1,
        )
        for indexes in sorted(groups.values(), key=lambda indexes: indexes[-1])
    ]
