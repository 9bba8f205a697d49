"""The evidence of the saga torture's bookings, and pure checks of it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from syncpoint.saga.core.model import JournalEntry, SagaFinished, SagaParked, SagaState
from tests.faults.crash.bookings import THREAD_START, UNDONE_BY, Script, get_script

COMPLETED, COMPENSATED = SagaState.COMPLETED, SagaState.COMPENSATED
FAILED = SagaState.FAILED_TO_COMPENSATE


class Ending(NamedTuple):
    """A final state, the class of the exception that caused it, and whether the saga had parked.

    In an expectation, `has_parked` is None if it depends on timing.
    """

    state: SagaState | None
    cause: str = ""
    has_parked: bool | None = False


EXPECTED = {
    Script.RESUMED_STEP_BUG: Ending(COMPLETED, has_parked=True),
    Script.CANCELLED_STEP_BUG: Ending(COMPENSATED, "Cancelled", has_parked=True),
    Script.EXPIRED_STEP_BUG: Ending(COMPENSATED, "Cancelled", has_parked=None),
    Script.RESUMED_FUNCTION_BUG: Ending(COMPLETED, has_parked=True),
    Script.CANCELLED_FUNCTION_BUG: Ending(COMPENSATED, "Cancelled", has_parked=True),
    Script.SERVER_ERRORS: Ending(COMPLETED),
    Script.EXHAUSTED_COMPENSATES: Ending(COMPENSATED, "KeyError"),
    Script.UNDECLARED_COMPENSATES: Ending(COMPENSATED, "KeyError"),
    Script.RESUMED_SLOW_THREAD: Ending(COMPLETED, has_parked=True),
    Script.CANCELLED_SLOW_THREAD: Ending(COMPENSATED, "Cancelled", has_parked=True),
    Script.CANCELLED_TO_THREAD: Ending(COMPENSATED, "Cancelled"),
    Script.KEPT_CHILD: Ending(FAILED, "SoldOut", has_parked=True),
    Script.HARMLESS_CHILD: Ending(COMPENSATED, "SoldOut"),
    Script.STEP_IN_FINALLY: Ending(FAILED, "Cancelled", has_parked=None),
}


class Row(NamedTuple):
    """An effect, and the process that applied it."""

    what: str
    process: int


class Booking(msgspec.Struct, frozen=True):
    """One booking at the end of a run. `rows` are its effects and its children's, in order."""

    name: str
    ending: Ending
    rows: tuple[Row, ...]


def read_ending(entries: Iterable[JournalEntry]) -> Ending:
    """Return how a journal ends."""
    events = [event for entry in entries for event in entry.events]
    has_parked = any(isinstance(event, SagaParked) for event in events)
    if not (events and isinstance(last := events[-1], SagaFinished)):
        return Ending(None, has_parked=has_parked)
    return Ending(last.state, last.cause.error if last.cause else "", has_parked)


def check_bookings(bookings: Iterable[Booking]) -> list[str]:
    """Return all violations, each as `<check>: <booking> (<script>): <detail>`."""
    checks = {"ending": _check_ending, "effect": _check_effects, "thread": _check_threads}
    return [
        f"{name}: {booking.name} ({get_script(booking.name)}): {detail}"
        for booking in bookings
        for name, check in checks.items()
        for detail in check(booking)
    ]


def _check_ending(booking: Booking) -> Iterator[str]:
    """Check that the saga is compensated only on purpose, and that a bug parks it."""
    ending, expected = booking.ending, EXPECTED[get_script(booking.name)]
    if expected.has_parked is None:
        ending = ending._replace(has_parked=None)
    if ending != expected:
        yield f"{ending} instead of {expected}"


def _check_effects(booking: Booking) -> Iterator[str]:
    """Check that no effect outlives a compensated saga, and that a completed one undid nothing."""
    names = [row.what for row in booking.rows]
    for effect, undo in UNDONE_BY.items():
        if booking.ending.state is COMPLETED and undo in names:
            yield f"{effect} is undone in a completed saga"
        if booking.ending.state is COMPENSATED and _remains(booking.rows, effect, undo):
            yield f"{effect} outlives the compensated saga: {' '.join(names)}"


def _remains(rows: Sequence[Row], effect: str, undo: str) -> bool:
    """Return whether an effect was never undone, or came after its own process had undone it.

    A process cannot wait for a thread of another one.
    """
    last = {row.process: row.what for row in rows if row.what in (effect, undo)}
    undoers = {row.process for row in rows if row.what == undo}
    return any(last[process] == effect for process in undoers or last)


def _check_threads(booking: Booking) -> Iterator[str]:
    """Check that a process starts no attempt or compensation while a thread of the saga runs."""
    for process in {row.process for row in booking.rows}:
        names = [row.what for row in booking.rows if row.process == process]
        for first, then in pairwise(names):
            if first == THREAD_START and then != "book":
                yield f"{then} overlaps a thread in process {process}"
