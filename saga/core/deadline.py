"""The deadline at which a saga with a `timeout` is cancelled."""

from __future__ import annotations

from collections.abc import Iterable

from .model import CancelRequested, JournalEvent, StepId
from .state import SagaJournalState
from .timers import to_timeout_ms

DEADLINE = StepId("deadline")
"""The timer key of the saga's deadline, and the `by` of the resulting cancellation."""


class SagaDeadline:
    """The deadline of one saga. An event that was sent before it is still delivered and answered.

    Attributes:
        due_ms: None if there is no deadline, or the journal already says that it has passed.
        has_fired: Its timer has fired.
        follows_timely_event: The function's last response was an event that was sent in time.
    """

    def __init__(self, timeout: float | None) -> None:
        self._timeout = timeout
        self.due_ms: int | None = None
        self.has_fired = False
        self.follows_timely_event = False

    def start(self, started_ms: int, history: Iterable[JournalEvent]) -> int | None:
        """Set `due_ms` unless `history` says that it has passed, and return the timeout in ms."""
        timeout_ms = to_timeout_ms(self._timeout)
        if timeout_ms is not None and not any(
            isinstance(event, CancelRequested) and event.by == DEADLINE for event in history
        ):
            self.due_ms = started_ms + timeout_ms
        return timeout_ms

    def has_passed(self, clock_ms: int) -> bool:
        """Return whether it has passed, and the journal does not say so yet."""
        return self.due_ms is not None and (self.has_fired or clock_ms > self.due_ms)

    def is_timely(self, time_ms: int | None) -> bool:
        """Return whether there is a deadline, and a time that is not after it."""
        return self.due_ms is not None and time_ms is not None and time_ms <= self.due_ms

    def expire(self, state: SagaJournalState) -> CancelRequested:
        """Remove the deadline, and return the cancellation to record."""
        self.due_ms = None
        steps = [step.started.name for step in state.open.values() if not step.has_ended]
        unfinished = f", and {', '.join(dict.fromkeys(steps))} had not ended" if steps else ""
        return CancelRequested(DEADLINE, f"it took longer than {self._timeout:.10g} s{unfinished}")
