"""Deliver an event to the saga function with the outcome of its first validation.

Validation may depend on the time or generate values, so a replay does not repeat it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from syncpoint.saga.dialogue import Arrived, Asked, Told
from syncpoint.saga.model import JournalEvent, Sent, SentId, SetAside, Validated


class Arrivals:
    """The validation outcomes that a journal holds, by event."""

    def __init__(self, history: Iterable[JournalEvent] = ()) -> None:
        self._outcomes: dict[SentId, Validated | SetAside] = {
            event.sent: event for event in history if isinstance(event, Validated | SetAside)
        }

    def deliver(self, sent: Sent, awaited_schema: bytes) -> Arrived:
        """Return the response for a saga function that receives `sent`."""
        return Arrived(sent.id, sent.value, awaited_schema, self._outcomes.get(sent.id))


def with_outcome(delivered: Arrived, commands: Sequence[Asked]) -> Arrived:
    """Add the validation outcome that the saga function reported after it received the event."""
    events = (command.remark for command in commands if isinstance(command, Told))
    for event in events:
        if isinstance(event, Validated | SetAside) and event.sent == delivered.sent:
            return msgspec.structs.replace(delivered, outcome=event)
    return delivered
