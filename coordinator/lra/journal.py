"""Storage of LRAs in the decision log's saga journals, with compare-and-set updates."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from functools import reduce

import msgspec

from syncpoint.coordinator.engine.engine import now_ms
from syncpoint.coordinator.log.journal import Journal
from syncpoint.coordinator.lra import codec
from syncpoint.coordinator.lra.codec import Entry
from syncpoint.coordinator.lra.model import Began, Event, LongRunningAction
from syncpoint.coordinator.model import RunId
from syncpoint.saga.encoded_journal import without_payload_codec
from syncpoint.saga.model import Done, JournalEvent

ENTRIES_A_READ = 500


class Standing(msgspec.Struct, frozen=True):
    """An LRA's state after the first `entries` entries, with the saga event types among them."""

    run: RunId
    lra: LongRunningAction = LongRunningAction()
    entries: int = 0
    said: frozenset[type[JournalEvent]] = frozenset()
    token: bytes = b""
    """The random token of the last entry."""

    def entry(self, events: tuple[Event, ...]) -> Entry:
        """Build the next journal entry for `events`."""
        clock_ms = now_ms()
        saga = codec.as_saga(self.lra.after(events), self.said, clock_ms)
        return Entry(secrets.token_bytes(8), clock_ms, saga, events)

    def after(self, entry: Entry) -> Standing:
        """Return the state after one more entry."""
        event_types = self.said | {type(event) for event in entry.events}
        lra = self.lra.after(entry.actions)
        return Standing(self.run, lra, self.entries + 1, event_types, entry.token)


Decide = Callable[[LongRunningAction], Sequence[Event]]


async def select_journal(journal: Journal, saga: str) -> Journal:
    """Return the journal through which to append to a saga or an action.

    Daemons read actions without the payload codec, so an encoded entry would strand the action.
    """
    run = await journal.find_saga(saga)
    is_plain = run is not None and codec.is_action(run.start)
    return without_payload_codec(journal) if is_plain else journal


class Actions:
    """Reads and updates the LRAs in one decision log.

    Every method raises `LogUnavailable` if the log does not respond. A change may then have been
    applied or not; retrying is safe.
    """

    def __init__(self, journal: Journal) -> None:
        self.journal = without_payload_codec(journal)

    async def begin(self, run: RunId, began: Began, *events: Event) -> Standing | None:
        """Start an LRA; return None if another one already has this id."""
        empty = Standing(run)
        entry = empty.entry((began, *events))
        updated = empty.after(entry)
        data = codec.encode(entry, run, 0)
        ended_ms = entry.clock_ms if updated.lra.is_over else None
        await self.journal.start_saga(codec.start_of(run, began.client), data, ended_ms=ended_ms)
        first = await self.journal.entries(run, 0, 1)
        return updated if first and first[0] == data else None

    async def entries(self, run: RunId, first: int = 0) -> list[Entry]:
        """Return the entries from number `first` on; none if there is no such run.

        Raises:
            ValueError: This version cannot read an entry.
        """
        decoded: list[Entry] = []
        while True:
            page = await self.journal.entries(run, first + len(decoded), ENTRIES_A_READ)
            for data in page:
                decoded.append(codec.decode(data, run, first + len(decoded)))
            if len(page) < ENTRIES_A_READ:
                return decoded

    async def read(self, state: Standing) -> Standing | None:
        """Apply the entries that follow `state`; return None if the run is purged or not an LRA."""
        updated = state
        for entry in await self.entries(state.run, state.entries):
            updated = updated.after(entry)
        return updated if updated.lra.id else None

    async def refresh(self, cached: Standing) -> Standing | None:
        """Like `read`, but start over if the journal was purged or restored since it was cached."""
        if cached.entries:
            entries = await self.entries(cached.run, cached.entries - 1)
            if entries and entries[0].token == cached.token:
                return reduce(Standing.after, entries[1:], cached)
        return await self.read(Standing(cached.run))

    async def change(self, state: Standing, decide: Decide) -> Standing | None:
        """Append the events that `decide` returns; return None if the LRA has been purged.

        After a concurrent write, `decide` is called again with the new state. If it raises, nothing
        is written.
        """
        while True:
            events = tuple(decide(state.lra))
            if not events or Done in state.said:
                return state
            entry = state.entry(events)
            updated = state.after(entry)
            data = codec.encode(entry, state.run, state.entries)
            ended_ms = entry.clock_ms if updated.lra.is_over else None
            stored = await self.journal.append(state.run, state.entries, data, ended_ms=ended_ms)
            if stored is None:
                return None
            if stored == data:
                return updated
            state = state.after(codec.decode(stored, state.run, state.entries))
