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
    FailureAcknowledged,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    OutcomeRequested,
)
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.participants.lra.wire import ActionStatus
from syncpoint.saga import codec
from syncpoint.saga.model import (
    CancelRequested,
    CompensationCause,
    JournalEvent,
    SagaCompensating,
    SagaFinished,
    SagaParked,
    SagaResumed,
    SagaState,
    StepEnded,
    StepId,
    StepPolicy,
    StepResult,
    StepStarted,
)

LRA_MARKER = "LRA"
"""Stored in the start record in place of a saga's argument digest."""

_CLOSE = StepId("close")
_URL = re.compile(
    r"^https?://.*/lra-coordinator/([0-9A-Fa-f]{8}(?:-[0-9A-Fa-f]{4}){3}-[0-9A-Fa-f]{12})"
)


class LRAEntry(msgspec.Struct, array_like=True, frozen=True):
    """One journal entry. `actions` are the LRA events, and `events` their saga equivalents."""

    token: bytes
    clock_ms: int
    events: tuple[JournalEvent, ...] = ()
    actions: tuple[LRAEvent, ...] = ()


_decoder = msgspec.msgpack.Decoder(LRAEntry)


def build_start_record(run: RunId, client: str) -> SagaStart:
    """Build an LRA's start record. Its saga id is its run id."""
    body = codec.encode_start(codec.SagaStartRecord(b"", LRA_MARKER), run=run)
    return SagaStart(run, run, f"{LRA_MARKER} {client:.200}".strip(), body)


def extract_lra_id(text: str) -> str:
    """Return the run id in an LRA's URL, or any other text unchanged."""
    match = _URL.search(text)
    return text if match is None else match[1].lower()


def is_lra(start: SagaStart) -> bool:
    """Return whether a start record belongs to an LRA rather than a saga."""
    if start.saga != start.run or not start.definition.startswith(LRA_MARKER):
        return False
    try:
        return codec.decode_start(start.body, run=start.run).digest == LRA_MARKER
    except ValueError:
        return False


def encode(entry: LRAEntry, run: RunId, number: int) -> bytes:
    """Encode entry `number`; raise `ValueError` if it is too large."""
    return codec.frame(entry, _entry_label(run, number))


def decode(data: bytes, run: RunId, number: int) -> LRAEntry:
    """Decode an entry, translating operator actions on the equivalent saga into LRA events.

    Raises:
        ValueError: This version cannot read the entry.
    """
    entry = codec.unframe(data, _decoder, _entry_label(run, number))
    operator_events = () if entry.actions else tuple(_operator_events(entry.events))
    return msgspec.structs.replace(entry, actions=entry.actions or operator_events)


def _entry_label(run: RunId, number: int) -> str:
    return f"entry {number} of saga run {run}"


def _operator_events(events: Sequence[JournalEvent]) -> Iterator[LRAEvent]:
    for event in events:
        match event:
            case CancelRequested(by, reason):
                yield OutcomeRequested(LRAOutcome.CANCEL, cause=f"{by}: {reason}")
            case SagaResumed(by):
                yield FailureAcknowledged(by)


def to_saga_events(
    lra: LongRunningAction, written: Collection[type[JournalEvent]], clock_ms: int
) -> tuple[JournalEvent, ...]:
    """Return the saga events that mirror the LRA's state, except for types already `written`."""
    events: list[JournalEvent] = []
    if lra.way is LRAOutcome.CANCEL and SagaCompensating not in written:
        events.append(SagaCompensating(CompensationCause("Cancelled", lra.cause)))
    is_closing = lra.way is LRAOutcome.CLOSE and lra.is_settled
    if is_closing and StepStarted not in written:
        events.append(StepStarted(_CLOSE, _CLOSE, b"null", StepPolicy(pivot=True)))
    if lra.is_finished:
        if is_closing:
            events.append(StepEnded(_CLOSE, StepResult(b"null"), clock_ms))
        events.append(SagaFinished(_SAGA_STATES[lra.status], b"null"))
    elif lra.has_failed and not lra.has_pending_callbacks and SagaParked not in written:
        events.append(SagaParked(f"it is {lra.status}: {_describe_failures(lra)}"))
    return tuple(events)


def _describe_failures(lra: LongRunningAction) -> str:
    failed = [participant.name for participant in lra.participants if participant.has_failed]
    return (
        f"{', '.join(failed)} could not do it, and will not be asked again. Mend by hand what it "
        "has left behind, then let the action go on, which ends it"
    )


_SAGA_STATES = {
    ActionStatus.CLOSED: SagaState.COMPLETED,
    ActionStatus.CANCELLED: SagaState.COMPENSATED,
    ActionStatus.FAILED_TO_CLOSE: SagaState.FAILED_TO_COMPENSATE,
    ActionStatus.FAILED_TO_CANCEL: SagaState.FAILED_TO_COMPENSATE,
}
