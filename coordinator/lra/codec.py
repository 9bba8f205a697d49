"""Binary encoding of an LRA's journal entries.

An entry is a saga journal entry with one extra field, which readers that do not know LRAs ignore.
They see a saga that they cannot run, either with a pivot step `close` or compensating. Operator
actions that they append are translated into LRA events here.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Sequence

import msgspec

from syncpoint.coordinator.lra.model import (
    Acknowledged,
    Event,
    LongRunningAction,
    Told,
    Way,
)
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.participants.lra.wire import ActionStatus
from syncpoint.saga import codec
from syncpoint.saga.model import (
    CancelRequested,
    Cause,
    Compensating,
    Done,
    Ended,
    JournalEvent,
    Kind,
    Parked,
    Result,
    Resumed,
    Started,
    State,
    StepId,
)

KIND = "LRA"
"""Stored in the start record in place of a saga's argument digest."""

_CLOSE = StepId("close")
_URL = re.compile(
    r"^https?://.*/lra-coordinator/([0-9A-Fa-f]{8}(?:-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12})"
)


class Entry(msgspec.Struct, array_like=True, frozen=True):
    """One journal entry. `actions` are the LRA events, and `events` their saga equivalents."""

    token: bytes
    clock_ms: int
    events: tuple[JournalEvent, ...] = ()
    actions: tuple[Event, ...] = ()


_entries = msgspec.msgpack.Decoder(Entry)


def start_of(run: RunId, client: str) -> SagaStart:
    """Build an LRA's start record. Its saga id is its run id."""
    body = codec.encode_start(codec.Body(b"", KIND), run=run)
    return SagaStart(run, run, f"{KIND} {client:.200}".strip(), body)


def named_in(text: str) -> str:
    """Return the run id in an LRA's URL, or any other text unchanged."""
    match = _URL.search(text)
    return text if match is None else match[1].lower()


def is_action(start: SagaStart) -> bool:
    """Return whether a start record belongs to an LRA rather than a saga."""
    if start.saga != start.run or not start.definition.startswith(KIND):
        return False
    try:
        return codec.decode_start(start.body, run=start.run).digest == KIND
    except ValueError:
        return False


def encode(entry: Entry, run: RunId, number: int) -> bytes:
    """Encode entry `number`; raise `ValueError` if it is too large."""
    return codec.frame(entry, _place(run, number))


def decode(data: bytes, run: RunId, number: int) -> Entry:
    """Decode an entry, translating operator actions on the equivalent saga into LRA events.

    Raises:
        ValueError: This version cannot read the entry.
    """
    entry = codec.unframe(data, _entries, _place(run, number))
    operator_events = () if entry.actions else tuple(_asked(entry.events))
    return msgspec.structs.replace(entry, actions=entry.actions or operator_events)


def _place(run: RunId, number: int) -> str:
    return f"entry {number} of saga run {run}"


def _asked(events: Sequence[JournalEvent]) -> Iterator[Event]:
    for event in events:
        match event:
            case CancelRequested(by, reason):
                yield Told(Way.CANCEL, cause=f"{by}: {reason}")
            case Resumed(by):
                yield Acknowledged(by)


def as_saga(
    lra: LongRunningAction, written: Collection[type[JournalEvent]], clock_ms: int
) -> tuple[JournalEvent, ...]:
    """Return the saga events that mirror the LRA's state, except for types already `written`."""
    events: list[JournalEvent] = []
    if lra.way is Way.CANCEL and Compensating not in written:
        events.append(Compensating(Cause("Cancelled", lra.cause)))
    is_closing = lra.way is Way.CLOSE and lra.is_settled
    if is_closing and Started not in written:
        events.append(Started(_CLOSE, _CLOSE, b"null", Kind(pivot=True)))
    if lra.is_over:
        if is_closing:
            events.append(Ended(_CLOSE, Result(b"null"), clock_ms))
        events.append(Done(_DONE[lra.status], b"null"))
    elif lra.has_failed and not lra.has_tasks and Parked not in written:
        events.append(Parked(f"it is {lra.status}: {_failures(lra)}"))
    return tuple(events)


def _failures(lra: LongRunningAction) -> str:
    failed = [participant.name for participant in lra.participants if participant.has_failed]
    return (
        f"{', '.join(failed)} could not do it, and will not be asked again. Mend by hand what it "
        "has left behind, then let the action go on, which ends it"
    )


_DONE = {
    ActionStatus.CLOSED: State.COMPLETED,
    ActionStatus.CANCELLED: State.COMPENSATED,
    ActionStatus.FAILED_TO_CLOSE: State.FAILED_TO_COMPENSATE,
    ActionStatus.FAILED_TO_CANCEL: State.FAILED_TO_COMPENSATE,
}
