"""Tell what a journal entry means for the owner of its saga."""

from __future__ import annotations

from syncpoint.coordinator.model import MemberId

from .model import (
    EventSent,
    JournalEntry,
    JournalEvent,
    OwnerChanged,
    SagaFinished,
    SagaParked,
    SagaResumed,
    StepMarked,
    TakeoverNoted,
    VersionChosen,
)


def has_only_external_events(entry: JournalEntry) -> bool:
    """Return whether the entry has only sent events or notes, which any process may write."""
    return all(isinstance(event, EventSent | TakeoverNoted) for event in entry.events)


def has_request(entry: JournalEntry) -> bool:
    """Return whether the entry is an operator's mark or retry, which the owner must confirm."""
    return any(
        isinstance(event, StepMarked) or (isinstance(event, SagaResumed) and event.is_retry)
        for event in entry.events
    )


def is_parking_fallback(event: JournalEvent) -> bool:
    """Return whether this is the version check that a stored mark may have. No function made it."""
    return isinstance(event, VersionChosen) and event.key == "operator's mark"


def is_function_park(event: JournalEvent) -> bool:
    """Return whether the event parks the whole saga, and not only a step."""
    return isinstance(event, SagaParked) and event.step is None


def find_new_owner(entry: JournalEntry) -> MemberId | None:
    """Return the owner after an entry, empty if there is none, or None if it is unchanged."""
    for event in reversed(entry.events):
        if isinstance(event, StepMarked):
            break  # the `OwnerChanged` before it does not remove the owner
        if isinstance(event, OwnerChanged):
            return event.member
        if isinstance(event, SagaFinished) or is_function_park(event):
            return MemberId("")
    return None


def get_termination(entry: JournalEntry) -> SagaFinished | None:
    """Return the final event of an entry with which an operator has terminated the saga."""
    last = entry.events[-1] if entry.events else None
    return last if isinstance(last, SagaFinished) and last.terminated is not None else None
