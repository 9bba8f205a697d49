"""Storage of LRAs in the decision log's saga journals, with compare-and-set updates."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from functools import reduce

import msgspec

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.lra import codec
from syncpoint.coordinator.lra.codec import LRAEntry
from syncpoint.coordinator.lra.model import LongRunningAction, LRAEvent, LRAStarted
from syncpoint.coordinator.model import RunId
from syncpoint.saga.encoded_journal import without_payload_codec
from syncpoint.saga.model import JournalEvent, SagaFinished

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
        saga = codec.to_saga_events(self.lra.apply(events), self.saga_event_types, clock_ms)
        return LRAEntry(secrets.token_bytes(8), clock_ms, saga, events)

    def apply(self, entry: LRAEntry) -> LRAJournalState:
        """Return the state after one more entry."""
        event_types = self.saga_event_types | {type(event) for event in entry.events}
        lra = self.lra.apply(entry.actions)
        return LRAJournalState(self.run, lra, self.entries + 1, event_types, entry.token)


Decide = Callable[[LongRunningAction], Sequence[LRAEvent]]


async def select_journal(journal: Journal, saga: str) -> Journal:
    """Return the journal through which to append to a saga or an action.

    Daemons read actions without the payload codec, so an encoded entry would strand the action.
    """
    run = await journal.find_saga(saga)
    is_plain = run is not None and codec.is_lra(run.start)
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
        data = codec.encode(entry, run, 0)
        ended_ms = entry.clock_ms if updated.lra.is_finished else None
        await self.journal.start_saga(
            codec.build_start_record(run, began.client), data, ended_ms=ended_ms
        )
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
                decoded.append(codec.decode(data, run, first + len(decoded)))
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
            data = codec.encode(entry, state.run, state.entries)
            ended_ms = entry.clock_ms if updated.lra.is_finished else None
            stored = await self.journal.append(state.run, state.entries, data, ended_ms=ended_ms)
            if stored is None:
                return None
            if stored == data:
                return updated
            state = state.apply(codec.decode(stored, state.run, state.entries))
