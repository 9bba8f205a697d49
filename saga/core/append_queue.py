"""The journal events that a saga's owner has recorded, but that are not durable yet."""

from __future__ import annotations

from collections.abc import Callable

from .events import AppendEntry
from .model import JournalEvent, SagaFinished, StepStarted

MAX_EVENTS_PER_ENTRY = 12
"""Each event can hold a value of 64 KiB, and an entry is limited to a megabyte."""


class AppendQueue:
    """Batches events into entries, of which one is in flight at a time.

    Attributes:
        next_entry: The number of the first journal entry that has not been seen yet.
        pending: The events that wait for the next append.
        appending: The events of the append in flight.
        recorded_count: The number of events that this owner has recorded.
        durable_count: How many of those are durable, or were withdrawn.
    """

    def __init__(self) -> None:
        self.next_entry = 0
        self.pending: list[JournalEvent] = []
        self.appending: tuple[JournalEvent, ...] = ()
        self.recorded_count = 0
        self.durable_count = 0

    @property
    def is_ending(self) -> bool:
        """True if the saga's final event is in flight, so it may already be durable."""
        return bool(self.appending) and isinstance(self.appending[-1], SagaFinished)

    def add(self, event: JournalEvent) -> None:
        """Buffer an event for the next append."""
        self.pending.append(event)
        self.recorded_count += 1

    def begin_append(self, final_event: Callable[[], SagaFinished | None]) -> AppendEntry | None:
        """Return the append of as many events as fit in an entry, unless one is in flight."""
        if self.appending:
            return None
        events = self.pending[:MAX_EVENTS_PER_ENTRY]
        self.pending = self.pending[MAX_EVENTS_PER_ENTRY:]
        # The final event is never buffered or applied early: a cancellation may overtake it.
        if not self.pending and (done := final_event()) is not None:
            events.append(done)
        self.appending = tuple(events)
        return AppendEntry(self.next_entry, self.appending) if events else None

    def end_append(self) -> tuple[JournalEvent, ...]:
        """Count the next entry, whoever wrote it, and return the events that were in flight."""
        self.next_entry += 1
        appended = self.appending
        self.appending = ()
        return appended

    def withdraw_starts(self) -> list[StepStarted]:
        """Remove and return the buffered starts of steps."""
        starts = [event for event in self.pending if isinstance(event, StepStarted)]
        self.pending = [event for event in self.pending if not isinstance(event, StepStarted)]
        self.durable_count += len(starts)  # never written, so later events must not wait for them
        return starts
