"""Encode long running actions (LRAs), and store them in the log's saga journals.

The stored events let any daemon continue an LRA. Updates use compare-and-set.

An entry is a saga journal entry with one extra field, which readers that do not know LRAs ignore.
They see a saga that they cannot run, either with a pivot step `close` or compensating. Operator
actions that they append are translated into LRA events here.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import reduce

import msgspec

from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.model import RunId, SagaStart
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.participants.lra.protocol import ActionStatus
from syncpoint.saga.core.model import (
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
from syncpoint.saga.journal import codec
from syncpoint.saga.journal.codec import LRA_TAG, is_lra
from syncpoint.saga.journal.envelopes import without_payload_codec

from .model import (
    FailureAcknowledged,
    LongRunningAction,
    LRAEvent,
    LRAOutcome,
    LRAStarted,
    OutcomeRequested,
)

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
    body = codec.encode_start(codec.SagaStartRecord(b"", LRA_TAG), run=run)
    return SagaStart(run, run, f"{LRA_TAG} {client:.200}".strip(), body)


def extract_lra_id(text: str) -> str:
    """Return the run id in an LRA's URL, or any other text unchanged."""
    match = _URL.search(text)
    return text if match is None else match[1].lower()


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
    if lra.outcome is LRAOutcome.CANCEL and SagaCompensating not in written:
        events.append(SagaCompensating(CompensationCause("Cancelled", lra.cause)))
    is_closing = lra.outcome is LRAOutcome.CLOSE and lra.is_settled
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
        f"{', '.join(failed)} failed and will not be called again. Repair its data manually, "
        "then resume the action, which ends it"
    )


_SAGA_STATES = {
    ActionStatus.CLOSED: SagaState.COMPLETED,
    ActionStatus.CANCELLED: SagaState.COMPENSATED,
    ActionStatus.FAILED_TO_CLOSE: SagaState.FAILED_TO_COMPENSATE,
    ActionStatus.FAILED_TO_CANCEL: SagaState.FAILED_TO_COMPENSATE,
}


ENTRY_PAGE_SIZE = 500


class LRAJournalState(msgspec.Struct, frozen=True):
    """An LRA's state after the first `entries` entries, with the saga event types among them."""

    run: RunId
    lra: LongRunningAction = LongRunningAction()
    entries: int = 0
    saga_event_types: frozenset[type[JournalEvent]] = frozenset()
    token: bytes = b""
    """The random token of the last entry."""

    def next_entry(self, events: tuple[LRAEvent, ...]) -> LRAEntry:
        """Build the next journal entry for `events`."""
        clock_ms = now_ms()
        saga = to_saga_events(self.lra.apply(events), self.saga_event_types, clock_ms)
        return LRAEntry(secrets.token_bytes(8), clock_ms, saga, events)

    def apply(self, entry: LRAEntry) -> LRAJournalState:
        """Return the state after one more entry."""
        event_types = self.saga_event_types | {type(event) for event in entry.events}
        lra = self.lra.apply(entry.actions)
        return LRAJournalState(self.run, lra, self.entries + 1, event_types, entry.token)


Decide = Callable[[LongRunningAction], Sequence[LRAEvent]]


async def select_journal(journal: Journal, saga: str) -> Journal:
    """Return the journal through which to append to a saga or an action.

    Daemons read actions without the payload codec, so they could not read an encoded entry.
    """
    run = await journal.find_saga(saga)
    is_plain = run is not None and is_lra(run.start)
    return without_payload_codec(journal) if is_plain else journal


class LRAStore:
    """Reads and updates the LRAs in one decision log.

    Every method raises `LogUnavailable` if the log does not respond. A change may then have been
    applied or not; retrying is safe.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = without_payload_codec(journal)

    async def begin(
        self, run: RunId, began: LRAStarted, *events: LRAEvent
    ) -> LRAJournalState | None:
        """Start an LRA; return None if another one already has this id."""
        empty = LRAJournalState(run)
        entry = empty.next_entry((began, *events))
        updated = empty.apply(entry)
        data = encode(entry, run, 0)
        ended_ms = entry.clock_ms if updated.lra.is_finished else None
        await self.journal.start_saga(
            build_start_record(run, began.client), data, ended_ms=ended_ms
        )
        # A parent that ends can start its nested LRA concurrently; the stored entry decides.
        first = await self.journal.entries(run, 0, 1)
        return updated if first and first[0] == data else None

    async def entries(self, run: RunId, first: int = 0) -> list[LRAEntry]:
        """Return the entries from number `first` on; none if there is no such run.

        Raises:
            ValueError: This version cannot read an entry.
        """
        decoded: list[LRAEntry] = []
        while True:
            page = await self.journal.entries(run, first + len(decoded), ENTRY_PAGE_SIZE)
            for data in page:
                decoded.append(decode(data, run, first + len(decoded)))
            if len(page) < ENTRY_PAGE_SIZE:
                return decoded

    async def read(self, state: LRAJournalState) -> LRAJournalState | None:
        """Apply the entries that follow `state`; return None if the run is purged or not an LRA."""
        updated = state
        for entry in await self.entries(state.run, state.entries):
            updated = updated.apply(entry)
        return updated if updated.lra.id else None

    async def refresh(self, cached: LRAJournalState) -> LRAJournalState | None:
        """Like `read`, but start over if the journal was purged or restored since it was cached."""
        if cached.entries:
            entries = await self.entries(cached.run, cached.entries - 1)
            if entries and entries[0].token == cached.token:
                return reduce(LRAJournalState.apply, entries[1:], cached)
        return await self.read(LRAJournalState(cached.run))

    async def change(self, state: LRAJournalState, decide: Decide) -> LRAJournalState | None:
        """Append the events that `decide` returns; return None if the LRA has been purged.

        After a concurrent write, `decide` is called again with the new state. If it raises, nothing
        is written.
        """
        while True:
            events = tuple(decide(state.lra))
            if not events or SagaFinished in state.saga_event_types:
                return state
            entry = state.next_entry(events)
            updated = state.apply(entry)
            data = encode(entry, state.run, state.entries)
            ended_ms = entry.clock_ms if updated.lra.is_finished else None
            stored = await self.journal.append(state.run, state.entries, data, ended_ms=ended_ms)
            if stored is None:
                return None
            if stored == data:
                return updated
            state = state.apply(decode(stored, state.run, state.entries))
