"""Write saga journals into a log file entry by entry, for tests of the code that reads them."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import uuid_utils

from syncpoint.coordinator.log.sqlite import SQLiteLog
from syncpoint.coordinator.model import MemberId, RunId, SagaStart, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.core.model import (
    JournalEntry,
    JournalEvent,
    OwnerChanged,
    SagaFinished,
    StepId,
    StepPolicy,
    StepResult,
    StepStarted,
    WriterToken,
)
from syncpoint.saga.journal import codec

OWNER = MemberId("a" * 16)

Events = JournalEvent | tuple[JournalEvent, ...]


class JournalFile:
    """A SQLite log with saga journals, and its configuration file."""

    def __init__(self, directory: Path) -> None:
        self.log = directory / "syncpoint.db"
        self.config = directory / "syncpoint.toml"
        self.config.write_text(f'cluster = "shop"\nlog = "sqlite:///{self.log}"\n')

    def write(self, saga: str, *events: Events) -> RunId:
        """Write an owned saga with one entry for each event or tuple of events."""
        run = RunId(str(uuid_utils.uuid7()))
        entries = [(0, entry) for entry in (OwnerChanged(OWNER), *events)]
        asyncio.run(self._write(SagaStart(saga, run, "place_order"), entries))
        return run

    def write_past(self, saga: str, *entries: tuple[int, Events]) -> None:
        """Write a saga whose entries each have an age in seconds. It began with the first one."""
        age = entries[0][0]
        run = RunId(id_floor(now_ms() - age * 1000)[:-12] + uuid_utils.uuid7().hex[-12:])
        start = SagaStart(saga, run, "place_order")
        asyncio.run(self._write(start, [(age, OwnerChanged(OWNER)), *entries]))

    async def _write(self, start: SagaStart, entries: Sequence[tuple[int, Events]]) -> None:
        log = SQLiteLog(str(self.log))
        await log.open()
        try:
            await log.start_saga(start)
            for number, (age, events) in enumerate(entries):
                entry = JournalEntry(
                    WriterToken("b" * 16),
                    now_ms() - age * 1000,
                    events if isinstance(events, tuple) else (events,),
                )
                last = isinstance(entry.events[-1], SagaFinished)
                data = codec.encode_entry(entry, run=start.run, number=number)
                ended_ms = entry.clock_ms if last else None
                assert await log.append(start.run, number, data, ended_ms=ended_ms) == data
        finally:
            await log.close()

    def events(self, saga: str) -> list[JournalEvent]:
        """Return the journal's events in order."""
        return asyncio.run(self._events(saga))

    async def _events(self, saga: str) -> list[JournalEvent]:
        log = SQLiteLog(str(self.log))
        await log.open()
        try:
            saga_run = await log.find_saga(saga)
            assert saga_run is not None
            run = saga_run.start.run
            data = await log.entries(run, 0, 1000)
            entries = [
                codec.decode_entry(encoded, run=run, number=n) for n, encoded in enumerate(data)
            ]
            return [event for entry in entries for event in entry.events]
        finally:
            await log.close()


def started(name: str, arguments: bytes = b'{"order":"42"}', **kind: bool) -> StepStarted:
    """Return a step's start event. `kind` sets its `StepPolicy`; the default is compensatable."""
    return StepStarted(
        StepId(f"{name}:1:0"), name, arguments, StepPolicy(**(kind or {"compensatable": True}))
    )


def returned(value: bytes = b'"r-1"') -> StepResult:
    return StepResult(value)
