"""Deliver an event to the saga function with the outcome of its first validation.

Validation may depend on the time or generate values, so a replay does not repeat it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from .commands import EventDelivered, RecordCommand, SagaCommand
from .model import EventRejected, EventSent, EventValidated, JournalEvent, SentEventId


class EventValidations:
    """The validation outcomes that a journal holds, by event."""

    def __init__(self, history: Iterable[JournalEvent] = ()) -> None:
        self._outcomes: dict[SentEventId, EventValidated | EventRejected] = {
            event.sent: event
            for event in history
            if isinstance(event, EventValidated | EventRejected)
        }

    def deliver(self, sent: EventSent, awaited_schema: bytes) -> EventDelivered:
        """Return the response for a saga function that receives `sent`."""
        return EventDelivered(sent.id, sent.value, awaited_schema, self._outcomes.get(sent.id))


def with_outcome(delivered: EventDelivered, commands: Sequence[SagaCommand]) -> EventDelivered:
    """Add the validation outcome that the saga function reported after it received the event."""
    events = (command.event for command in commands if isinstance(command, RecordCommand))
    for event in events:
        if isinstance(event, EventValidated | EventRejected) and event.sent == delivered.sent:
            return msgspec.structs.replace(delivered, outcome=event)
    return delivered
