"""Count the sagas that this process runs, for metrics. `census` counts those in the log."""

from __future__ import annotations

from syncpoint.coordinator.engine.statistics.stats import SagaStats, StepStats

from ..core.events import CallCompleted, EntryRecorded, HeartbeatDue, JournalLoaded, SagaInput
from ..core.failing import FailureKind
from ..core.model import (
    AttemptFailed,
    CompensationEnded,
    CompensationStarted,
    JournalEntry,
    OperationKind,
    OwnerChanged,
    SagaFinished,
    StepEnded,
    StepFailure,
    StepId,
    StepStarted,
    WriterToken,
)

_Operation = tuple[StepId, OperationKind]


class SagaRecorder:
    """Updates the counters for one driver. An entry counts only in the process that wrote it."""

    def __init__(
        self, stats: SagaStats, function: str, token: WriterToken, started_ms: int
    ) -> None:
        self._stats = stats
        self._function = stats.labels.function(function)
        self._token = token
        self._started_ms = started_ms
        self._next_entry = 0
        self._has_had_owner = False
        self._is_undone = False
        self._names: dict[StepId, str] = {}
        self._running: dict[_Operation, tuple[int, StepStats]] = {}
        """The start time and the counters of each operation that has not ended."""
        self._failed: set[_Operation] = set()

    def observe(self, event: SagaInput) -> None:
        """Count an input of the saga's state machine."""
        if isinstance(event, EntryRecorded):
            if event.number == self._next_entry:
                self._read_entry(event.entry)
        elif isinstance(event, CallCompleted):
            operation = event.step, event.operation
            if operation in self._failed:
                self._get_step(operation).retries += 1
            elif isinstance(event.outcome, StepFailure) and event.step in self._names:
                self._failed.add(operation)
        elif isinstance(event, HeartbeatDue) and event.step in self._names:
            self._get_step((event.step, event.operation)).heartbeats += 1
        elif isinstance(event, JournalLoaded):
            for entry in event.entries:
                self._read_entry(entry)

    def count_undeclared_error(self) -> None:
        """Count an exception that the saga function does not declare."""
        counts = self._stats.totals.undeclared
        counts[self._function] = counts.get(self._function, 0) + 1

    def count_undone(self, failure: FailureKind) -> None:
        """Count the saga as compensated because of a step's undeclared error."""
        if not self._is_undone:  # both a write and a poll may report the entry
            self._is_undone = True
            key = self._stats.labels.step_error(self._function, failure.step, failure.error)
            counts = self._stats.totals.undone
            counts[key] = counts.get(key, 0) + 1

    def _read_entry(self, entry: JournalEntry) -> None:
        is_own = entry.token == self._token
        clock_ms = entry.clock_ms
        if is_own and not self._has_had_owner:
            self._stats.functions[self._function].started += 1
        self._next_entry += 1
        for event in entry.events:
            if isinstance(event, OwnerChanged):
                self._has_had_owner = True
            elif isinstance(event, StepStarted):
                self._names[event.step] = event.name
                self._begin((event.step, OperationKind.STEP), clock_ms)
            elif isinstance(event, StepEnded):
                self._end((event.step, OperationKind.STEP), event.clock_ms, is_own)
            elif isinstance(event, CompensationStarted) and event.step in self._names:
                self._end((event.step, OperationKind.STEP), clock_ms, is_own)
                self._begin((event.step, OperationKind.COMPENSATION), clock_ms)
            elif isinstance(event, CompensationEnded):
                self._end((event.step, OperationKind.STEP), clock_ms, is_own)
                self._end((event.step, OperationKind.COMPENSATION), clock_ms, is_own)
            elif isinstance(event, AttemptFailed) and event.step in self._names:
                self._fail(event, is_own)
            elif isinstance(event, SagaFinished) and is_own:
                self._finish(event.state.lower(), max(clock_ms - self._started_ms, 0) / 1000)

    def _get_step(self, operation: _Operation) -> StepStats:
        step = self._stats.labels.step(self._function, self._names[operation[0]])
        return self._stats.steps[self._function, step, operation[1]]

    def _begin(self, operation: _Operation, clock_ms: int) -> None:
        self._running[operation] = clock_ms, self._get_step(operation)  # `rate()` needs the zeros

    def _end(self, operation: _Operation, clock_ms: int, is_own: bool) -> None:
        running = self._running.pop(operation, None)
        if is_own and running is not None:
            began_ms, counters = running
            counters.durations.add(max(clock_ms - began_ms, 0) / 1000)

    def _fail(self, event: AttemptFailed, is_own: bool) -> None:
        if not isinstance(event.failure, StepFailure):
            return  # a declared error is an ordinary outcome
        self._failed.add((event.step, event.operation))
        if is_own:
            step = self._get_step((event.step, event.operation))
            step.failures += 1
            step.postponements += event.not_before_ms > 0
            failures = self._stats.totals.failures
            operation = str(event.operation)
            failures[operation] = failures.get(operation, 0) + 1

    def _finish(self, ending: str, seconds: float) -> None:
        function = self._stats.functions[self._function]
        function.finished[ending] += 1
        function.durations.add(seconds)
        self._stats.totals.finished[ending] = self._stats.totals.finished.get(ending, 0) + 1
        self._stats.durations.add(seconds)
        if ending == "completed":
            self._stats.totals.completed[self._function] = function.finished[ending]
