"""Match the events that were sent to a saga with the waits of its function."""

from __future__ import annotations

from .deadline import SagaDeadline
from .events import EventDelivered
from .model import EventSent, JournalEntry, SentEventId, StepId
from .next_action import EventValidations
from .state import SagaJournalState


class EventWaits:
    """The waits of one saga function for events. Recorded times order them with its timers.

    Attributes:
        awaited: The name of each event that the function waits for.
        sent_ms: The time of the entry that holds each sent event.
        is_last_response: The function's last response was an event.
    """

    def __init__(self, state: SagaJournalState) -> None:
        self._state = state
        self.awaited: dict[StepId, str] = {}
        self.sent_ms: dict[SentEventId, int] = {}
        self.validations = EventValidations()
        self.is_last_response = False

    def read_times(self, entry: JournalEntry) -> None:
        """Note when the events in an entry were sent."""
        for event in entry.events:
            if isinstance(event, EventSent):
                self.sent_ms.setdefault(event.id, entry.clock_ms)

    def find_next(self, timer_due_ms: int | None) -> tuple[StepId, EventSent] | None:
        """Return the earliest awaited event and its wait, unless a timer was due before it."""
        for sent in self._state.undelivered.values():
            for key, name in self.awaited.items():
                if sent.name == name:
                    is_first = timer_due_ms is None or self.sent_ms[sent.id] <= timer_due_ms
                    return (key, sent) if is_first else None
        return None

    def has_timely_event(self, deadline: SagaDeadline, timer_due_ms: int | None) -> bool:
        """Return whether an event that was sent in time is awaited, or may be after a timer."""
        undelivered = self._state.undelivered.values()
        timely = {sent.name for sent in undelivered if deadline.is_timely(self.sent_ms[sent.id])}
        if deadline.is_timely(timer_due_ms):
            return bool(timely)
        return not timely.isdisjoint(self.awaited.values())

    def create_response(self, sent: EventSent) -> EventDelivered:
        """Return the response that gives an event to the function."""
        return self.validations.deliver(sent, self._state.event_schemas.get(sent.name, b""))
