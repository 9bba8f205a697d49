"""Apply the payload codec to journal entries and start records, between sagas and the log.

An application sets `payload_codec` to transform its stored data, for example to encrypt the
arguments and results of sagas. An *envelope* is the stored form: the encoded data and its outline.

The whole entry is encoded, so a new kind of event cannot leak. An outline without user data stays
readable for processes that lack the key: they display the state and purge ended sagas.
"""

from __future__ import annotations

import asyncio
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
    Sequence,
)
from contextlib import aclosing, suppress

import msgspec
from msgspec.structs import replace

from syncpoint.coordinator.errors import PayloadCodecError
from syncpoint.coordinator.log.journal import (
    Journal,
    RunSearch,
    SagaPage,
    SagaRun,
    ScannedStart,
    TombstoneFactory,
)
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId
from syncpoint.coordinator.runtime.payloads import PREFIX, Payloads, is_encoded

from ..core.model import (
    AttemptFailed,
    ChildLinked,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    JournalEvent,
    OwnerChanged,
    SagaCompensating,
    SagaFinished,
    SagaIdle,
    SagaParked,
    SagaResumed,
    SagaState,
    StepEnded,
    StepFailure,
    StepMarked,
    StepStarted,
)
from ..replay.context_variables import without_values
from . import codec

STARTS_PER_DECODE = 100
"""The start records that a scan passes to the payload codec before other tasks may run."""


class JournalOutline(msgspec.Struct, array_like=True):
    """The readable part of an entry or a journal. None means that a field did not change."""

    owner: str | None = None
    state: SagaState | None = None
    is_parked: bool | None = None
    ended_ms: int | None = None
    is_idle: bool | None = None
    has_progress: bool | None = None
    """True if a step or a compensation has ended, which ends a series of failures."""
    failed_ms: list[int] | None = None
    """The times of the failed attempts since then."""


class _EntryEnvelope(msgspec.Struct, array_like=True, frozen=True):
    outline: JournalOutline
    entry: bytes


class _StartEnvelope(msgspec.Struct, array_like=True, frozen=True):
    """`outline` has no application data. `digests` replaces `body` once the saga is purged."""

    outline: codec.SagaStartRecord
    digests: bytes
    body: bytes = b""


_entry_decoder = msgspec.msgpack.Decoder(_EntryEnvelope)
_start_decoder = msgspec.msgpack.Decoder(_StartEnvelope)


def _pack(envelope: msgspec.Struct) -> bytes:
    if isinstance(envelope, _StartEnvelope):
        envelope = replace(envelope, outline=codec.to_stored_start(envelope.outline))
    return PREFIX + msgspec.msgpack.encode(envelope)


def encode_entry(payloads: Payloads, data: bytes, run: str, number: int) -> bytes:
    """Return the stored form of an entry; raise `PayloadCodecError` if the codec fails."""
    return _pack(_EntryEnvelope(outline_entry(data, run, number), payloads.encode(data)))


def decode_entry(payloads: Payloads, data: bytes) -> bytes:
    """Reverse `encode_entry`. An undecodable entry is returned as is, and `codec` rejects it."""
    try:
        if is_encoded(data):
            return payloads.decode(_entry_decoder.decode(data[len(PREFIX) :]).entry)
    except ValueError:
        pass
    return data


def outline_entry(data: bytes, run: str, number: int) -> JournalOutline:
    """Return the outline of a plain or encoded entry; raise `ValueError` if it is damaged."""
    if is_encoded(data):
        return _entry_decoder.decode(data[len(PREFIX) :]).outline
    entry = codec.decode_entry(data, run=run, number=number)
    outline = JournalOutline()
    for event in entry.events:
        _outline_activity(outline, event, entry.clock_ms)
        match event:
            case OwnerChanged():
                outline.owner = event.member
            case SagaParked():
                outline.is_parked = True
            case SagaResumed() | CompensationSkipped() | StepMarked():
                outline.is_parked = False
            case SagaCompensating():
                outline.state = SagaState.COMPENSATING
                outline.is_parked = False
            case SagaFinished():
                outline.state = event.state
                outline.is_parked = False
                outline.ended_ms = entry.clock_ms
    return outline


def _outline_activity(outline: JournalOutline, event: JournalEvent, clock_ms: int) -> None:
    match event:
        case AttemptFailed(failure=StepFailure()):
            outline.failed_ms = [*(outline.failed_ms or ()), clock_ms]
        case StepEnded() | CompensationStarted() | CompensationEnded() | CompensationSkipped():
            outline.has_progress = True
            outline.failed_ms = None
        case SagaIdle() | ChildLinked(detached=False):
            outline.is_idle = True
        case StepStarted() | SagaCompensating():
            outline.is_idle = False


def merge_outlines(outlines: Iterable[JournalOutline]) -> JournalOutline:
    """Combine the outlines of consecutive entries; the latest value of each field wins."""
    merged = JournalOutline()
    failed_ms: list[int] = []
    for outline in outlines:
        if outline.has_progress:
            failed_ms.clear()
        failed_ms += outline.failed_ms or ()
        for name, value in msgspec.structs.asdict(outline).items():
            if value is not None:
                setattr(merged, name, value)
    merged.failed_ms = failed_ms or None
    return merged


def encode_start(payloads: Payloads, start: SagaStart) -> SagaStart:
    """Return the stored form of a start record; raise `PayloadCodecError` if the codec fails."""
    if payloads.codec is None:
        return start
    body = codec.decode_start(start.body, run=start.run)
    digests = payloads.encode(codec.encode_start(_purged_body(body, ""), run=start.run))
    outline = codec.SagaStartRecord(b"", "", body.service, ahead_ms=body.ahead_ms)
    if body.ahead_ms and body.enqueued:  # the head start hides when it was due
        outline = replace(outline, enqueued=codec.Enqueued(body.at_ms))
    envelope = _StartEnvelope(outline, digests, payloads.encode(start.body))
    return replace(start, body=_pack(envelope))


def decode_start(payloads: Payloads, start: SagaStart) -> SagaStart:
    """Reverse `encode_start` or `purge_start`. An undecodable record is returned as is."""
    if not is_encoded(start.body):
        return start
    try:
        envelope = _start_decoder.decode(start.body[len(PREFIX) :])
        if envelope.body:
            decoded = replace(start, body=payloads.decode(envelope.body))
            after = envelope.outline.after
            return decoded if after is None else name_commit(decoded, after)
        body = codec.decode_start(payloads.decode(envelope.digests), run=start.run)
    except ValueError:
        return start
    body = replace(body, state=envelope.outline.state)
    return replace(start, body=codec.encode_start(body, run=start.run))


def name_commit(start: SagaStart, transaction: TransactionId) -> SagaStart:
    """Return a start whose work waits for a transaction's rows. An opaque one is returned as is.

    An envelope gets the id in its outline, so that the payload codec does not run again.
    """
    try:
        body = replace(outline_start(start), after=transaction)
        if not is_encoded(start.body):
            return replace(start, body=codec.encode_start(body, run=start.run))
    except ValueError:
        return start
    envelope = _start_decoder.decode(start.body[len(PREFIX) :])
    return replace(start, body=_pack(replace(envelope, outline=body)))


def outline_start(start: SagaStart) -> codec.SagaStartRecord:
    """Return the body of a start record, or only its outline if it is encoded.

    Raises:
        ValueError: The record is damaged.
    """
    if is_encoded(start.body):
        return _start_decoder.decode(start.body[len(PREFIX) :]).outline
    return codec.decode_start(start.body, run=start.run)


def purge_start(start: SagaStart, state: str) -> bytes:
    """Return the body to retain with the id of a purged saga; no key is needed.

    Raises:
        ValueError: The record is damaged.
    """
    body = _purged_body(outline_start(start), state)
    if is_encoded(start.body):
        return _pack(_StartEnvelope(body, _start_decoder.decode(start.body[len(PREFIX) :]).digests))
    return codec.encode_start(body, run=start.run)


def _purged_body(body: codec.SagaStartRecord, state: str) -> codec.SagaStartRecord:
    service = body.service and replace(body.service, participants=())
    context = without_values(body.context)
    enqueued = codec.Enqueued(is_input=True) if body.is_input else None  # names the kind of digest
    return codec.SagaStartRecord(b"", body.digest, service, state, context, body.parent, enqueued)


def with_payload_codec(journal: Journal, payloads: Payloads) -> Journal:
    """Return the journal through which sagas are read and written in this process."""
    return journal if payloads.codec is None else EncodedJournal(journal, payloads)


def without_payload_codec(journal: Journal) -> Journal:
    """Reverse `with_payload_codec`."""
    return journal._journal if isinstance(journal, EncodedJournal) else journal


async def write_plain_if_possible[T](
    journal: Journal, write: Callable[[Journal], Awaitable[T]]
) -> T:
    """Write a sender's data without the payload codec, unless it meets encoded data.

    The sender may be another service that lacks this process's codec.
    """
    try:
        return await write(without_payload_codec(journal))
    except PayloadCodecError:
        return await write(journal)


class EncodedJournal:
    """Journal that encodes every write and decodes every read.

    Callers compare decoded bytes, so a retried write is recognized even if the codec's output
    differs each time. A write raises `PayloadCodecError` if the codec fails, and stores nothing.
    """

    def __init__(self, journal: Journal, payloads: Payloads) -> None:
        self._journal = journal
        self._payloads = payloads

    async def start_saga(
        self, start: SagaStart, first: bytes | None = None, *, ended_ms: int | None = None
    ) -> SagaRun:
        if first is not None:
            first = encode_entry(self._payloads, first, start.run, 0)
        encoded = encode_start(self._payloads, start)
        return self._decode_run(await self._journal.start_saga(encoded, first, ended_ms=ended_ms))

    async def append(
        self, run: RunId, number: int, entry: bytes, *, ended_ms: int | None = None
    ) -> bytes | None:
        encoded = encode_entry(self._payloads, entry, run, number)
        stored = await self._journal.append(run, number, encoded, ended_ms=ended_ms)
        if stored == encoded:
            return entry
        return None if stored is None else decode_entry(self._payloads, stored)

    async def entries(self, run: RunId, first: int, limit: int) -> Sequence[bytes]:
        stored = await self._journal.entries(run, first, limit)
        return [decode_entry(self._payloads, entry) for entry in stored]

    async def runs_with_entry(self, runs: Mapping[RunId, int]) -> Sequence[RunId]:
        return await self._journal.runs_with_entry(runs)

    async def find_saga(self, saga: str) -> SagaRun | None:
        run = await self._journal.find_saga(saga)
        return None if run is None else self._decode_run(run)

    async def sagas(
        self, after: RunId | None, limit: int, *, unended_only: bool = True
    ) -> SagaPage:
        page = await self._journal.sagas(after, limit, unended_only=unended_only)
        return SagaPage(tuple(map(self._decode_run, page.runs)), page.after)

    async def search_sagas(self, search: RunSearch, limit: int) -> Sequence[SagaRun]:
        """Search the stored form of the journals, and decode the start records found."""
        return tuple(map(self._decode_run, await self._journal.search_sagas(search, limit)))

    async def scan_starts(self, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
        async with aclosing(self._journal.scan_starts(search)) as batches:
            async for starts in batches:
                for first in range(0, len(starts), STARTS_PER_DECODE):
                    part = starts[first : first + STARTS_PER_DECODE]
                    yield [self._decode_scanned(start) for start in part]
                    await asyncio.sleep(0)

    async def set_due_time(self, run: RunId, entries: int, due_ms: int) -> bool:
        return await self._journal.set_due_time(run, entries, due_ms)

    async def claim_runs(self, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
        return await self._journal.claim_runs(runs)

    async def runnable_sagas(
        self,
        now_ms: int,
        after: SagaRun | None,
        limit: int,
        *,
        definitions: Collection[str] | None = None,
    ) -> Sequence[SagaRun]:
        runs = await self._journal.runnable_sagas(now_ms, after, limit, definitions=definitions)
        return tuple(map(self._decode_run, runs))

    async def count_waiting(self, now_ms: int) -> int:
        return await self._journal.count_waiting(now_ms)

    async def reconcile_due_times(self, after: RunId | None, limit: int) -> RunId | None:
        return await self._journal.reconcile_due_times(after, limit)

    async def oldest_run(self, after: RunId | None = None) -> RunId | None:
        return await self._journal.oldest_run(after)

    async def forget_sagas(
        self,
        limit: int,
        *,
        ended_before_ms: int,
        since_ms: int = 0,
        keep: TombstoneFactory | None = None,
    ) -> int:
        return await self._journal.forget_sagas(
            limit, ended_before_ms=ended_before_ms, since_ms=since_ms, keep=keep
        )

    async def forgotten_saga(self, saga: str) -> SagaRun | None:
        run = await self._journal.forgotten_saga(saga)
        return None if run is None else self._decode_run(run)

    async def forget_ids(self, limit: int, *, ended_before_ms: int, since_ms: int = 0) -> int:
        return await self._journal.forget_ids(
            limit, ended_before_ms=ended_before_ms, since_ms=since_ms
        )

    def _decode_scanned(self, start: ScannedStart) -> ScannedStart:
        if is_encoded(start.body):
            with suppress(ValueError):
                envelope = _start_decoder.decode(start.body[len(PREFIX) :])
                return replace(start, body=self._payloads.decode(envelope.body))
        return start

    def _decode_run(self, run: SagaRun) -> SagaRun:
        return replace(run, start=decode_start(self._payloads, run.start))
