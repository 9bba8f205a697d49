"""Binary encoding of journal entries and of saga start records.

Both consist of a format version byte, a checksum and a MessagePack array. The checksum covers the
content and its location in the log; without it, a flipped bit could compensate a step that never
ran.

A later version may append fields to any event, and decoding ignores them. An unknown required event
is an error, because the saga cannot be continued without understanding it. Optional events are
stored after the required ones, each with its position, and a reader skips those that it does not
know. Every encoding or decoding failure raises `ValueError`.

Each failed attempt adds one event with the exception's class and message. Its appended fields
`backoff_ms`, `traceback` and `not_before_ms` do not affect a replay. `core.tracebacks` and
`serialization.tracebacks` limit the stored text.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from typing import Any, get_args

import msgspec

from syncpoint.coordinator.errors import PayloadCodecError
from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES
from syncpoint.coordinator.model import SagaStart, TransactionId
from syncpoint.coordinator.runtime.payloads import NOT_DECODED, is_encoded

from ..core.model import (
    ContextValue,
    JournalEntry,
    JournalEvent,
    OptionalEvent,
    ParentLink,
    RequiredEvent,
    WriterToken,
)
from ..core.service import ServiceIdentity
from .stored_events import omit_defaults_after, restore_arguments, to_stored_event

LRA_TAG = "LRA"
"""Stored in the start record of an LRA in place of a saga's argument digest."""

DELIVERY_FUNCTION = "syncpoint:send"
"""The function name of a run that holds the events of a transaction; see `event_delivery`."""

FORMAT_VERSION = 1
MAX_START_VERSION = 3
"""The highest format of a stored start record. All its formats have the same layout."""
MAX_ENTRY_VERSION = 2
"""The highest format of a stored entry. Both formats have the same layout."""

_CHECKSUM_BYTES = 4


class Enqueued(msgspec.Struct, array_like=True, frozen=True):
    """The request that a worker start a saga.

    Attributes:
        at_ms: The earliest start, or 0.
        is_input: The arguments are JSON from a caller that lacks the function's annotations.
    """

    at_ms: int = 0
    is_input: bool = False


class SagaStartRecord(msgspec.Struct, array_like=True, frozen=True):
    """The body of a saga's start record.

    Attributes:
        arguments: The encoded arguments of the saga function.
        digest: The digest of those arguments.
        service: The service that owns the saga.
        state: The final state, set once the journal has been purged.
        context: The declared context variables by name.
    """

    arguments: bytes
    digest: str
    service: ServiceIdentity | None = None
    state: str = ""
    context: dict[str, ContextValue] = {}
    parent: ParentLink | None = None
    """The step that started this saga, if it is a child."""
    enqueued: Enqueued | None = None
    key_base: str | None = None
    """Replaces the run's id in idempotency keys, unless empty. None: steps record no keys."""
    optional_arguments: tuple[str, ...] = ()
    """The arguments that a remote call's declaration gives a default; see `InputArguments`."""
    trace: dict[str, str] = {}
    """The headers of the trace that the saga's spans continue."""
    ahead_ms: int = 0
    """The head start; see `worker.concurrency.priority`."""
    after: TransactionId | None = None
    """The commit that started it and left a branch prepared."""

    @property
    def at_ms(self) -> int:
        """The earliest start, or 0."""
        return self.enqueued.at_ms if self.enqueued else 0

    @property
    def is_input(self) -> bool:
        """True if the arguments have yet to be validated."""
        return self.enqueued is not None and self.enqueued.is_input


class _StartArguments(msgspec.Struct, array_like=True, frozen=True, gc=False):
    arguments: bytes


class _StoredEntry(msgspec.Struct, array_like=True, frozen=True):
    token: bytes
    clock_ms: int
    required: tuple[RequiredEvent, ...]


class _StoredEntryWithOptionalEvents(_StoredEntry, array_like=True, frozen=True):
    actions: Any = ()
    """Used only in the journals of long running actions (LRAs)."""
    optional: tuple[tuple[int, msgspec.Raw], ...] = ()


_OPTIONAL_EVENTS = frozenset(get_args(OptionalEvent))
_encoder = msgspec.msgpack.Encoder()
_optional_event_decoder = msgspec.msgpack.Decoder(OptionalEvent)
_entry_decoder = msgspec.msgpack.Decoder(_StoredEntryWithOptionalEvents)
_start_decoder = msgspec.msgpack.Decoder(SagaStartRecord)
_arguments_decoder = msgspec.msgpack.Decoder(_StartArguments)


def encode_entry(entry: JournalEntry, *, run: str, number: int) -> bytes:
    """Encode entry `number` of a run. Raises `ValueError` if it exceeds the size limit."""
    return frame(_to_stored_entry(entry), f"entry {number} of saga run {run}")


def _to_stored_entry(entry: JournalEntry) -> _StoredEntry:
    token = bytes.fromhex(entry.token)
    events: tuple[Any, ...] = tuple(map(to_stored_event, entry.events))
    if _OPTIONAL_EVENTS.isdisjoint(map(type, entry.events)):
        return _StoredEntry(token, entry.clock_ms, events)
    is_optional = [type(event) in _OPTIONAL_EVENTS for event in entry.events]
    required = tuple(event for position, event in enumerate(events) if not is_optional[position])
    optional = tuple(
        (position, msgspec.Raw(_encoder.encode(event)))
        for position, event in enumerate(events)
        if is_optional[position]
    )
    return _StoredEntryWithOptionalEvents(token, entry.clock_ms, required, (), optional)


def decode_entry(data: bytes, *, run: str, number: int) -> JournalEntry:
    """Decode entry `number` of a run. Raises `ValueError` if it is damaged or too new."""
    stored = unframe(data, _entry_decoder, f"entry {number} of saga run {run}", MAX_ENTRY_VERSION)
    events = _merge_events(stored.required, stored.optional) if stored.optional else stored.required
    events = tuple(map(restore_arguments, events))
    return JournalEntry(WriterToken(stored.token.hex()), stored.clock_ms, events)


def _merge_events(
    required: Sequence[RequiredEvent], optional: Sequence[tuple[int, msgspec.Raw]]
) -> tuple[JournalEvent, ...]:
    """Merge required and optional events in order, skipping unknown optional ones."""
    events: list[JournalEvent] = list(required)
    skipped = 0
    for position, raw_event in optional:
        try:
            events.insert(position - skipped, _optional_event_decoder.decode(raw_event))
        except msgspec.ValidationError:
            skipped += 1
    return tuple(events)


def encode_start(body: SagaStartRecord, *, run: str) -> bytes:
    """Encode the body of a run's start record. Raises `ValueError` if it is too large."""
    return frame(to_stored_start(body), f"the start of saga run {run}")


def to_stored_start(body: SagaStartRecord) -> Any:
    """Omit the unused fields at the end."""
    # `optional_arguments` and `trace` are omitted only together.
    for last_field in ("key_base", "trace", "ahead_ms"):
        if (stored := omit_defaults_after(body, last_field)) is not body:
            return stored
    return body


def decode_start(data: bytes, *, run: str) -> SagaStartRecord:
    """Decode the body of a run's start record. Raises `ValueError` if it is damaged or too new."""
    return unframe(data, _start_decoder, f"the start of saga run {run}", MAX_START_VERSION)


def peek_arguments(data: bytes) -> bytes:
    """Return the arguments in a start record's body without verifying it. Raises `ValueError`."""
    return _arguments_decoder.decode(data[1 + _CHECKSUM_BYTES :]).arguments


def is_lra(start: SagaStart) -> bool:
    """Return whether a start record belongs to an LRA rather than a saga."""
    if start.saga != start.run or not start.definition.startswith(LRA_TAG):
        return False
    try:
        return decode_start(start.body, run=start.run).digest == LRA_TAG
    except ValueError:
        return False


def frame(value: msgspec.Struct, location: str) -> bytes:
    """Encode a value with its version and checksum.

    `location` names the value in messages and is part of the checksum, so its text must never
    change.
    """
    body = _encoder.encode(value)
    data = bytes([FORMAT_VERSION]) + _checksum(body, location) + body
    if len(data) > MAX_ENTRY_BYTES:
        raise ValueError(
            f"{location} has {len(data)} bytes, more than the log's limit of "
            f"{MAX_ENTRY_BYTES}: pass "
            "and return ids instead of the data"
        )
    return data


class JournalUnreadable(ValueError):
    """A journal is damaged, or a newer version of Syncpoint wrote it."""


def unframe[T](
    data: bytes, decoder: msgspec.msgpack.Decoder[T], location: str, newest: int = FORMAT_VERSION
) -> T:
    """Verify and decode the output of `frame`. Raises `ValueError` if it is damaged or too new."""
    if is_encoded(data):
        raise PayloadCodecError(f"{location} {NOT_DECODED}")
    if not data or not FORMAT_VERSION <= data[0] <= newest:
        actual = f"format {data[0]}" if data else "no bytes"
        raise JournalUnreadable(
            f"{location} has {actual}, and this version of Syncpoint reads format {newest}: it "
            "is damaged, or a newer version wrote it"
        )
    body = memoryview(data)[1 + _CHECKSUM_BYTES :]
    if data[1 : 1 + _CHECKSUM_BYTES] != _checksum(body, location):
        raise JournalUnreadable(f"{location} is damaged: its checksum is wrong")
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, RecursionError) as error:
        raise JournalUnreadable(
            f"{location} cannot be read here ({error}): a newer version of Syncpoint wrote it, so "
            "let a process of that version continue the saga"
        ) from error


def _checksum(body: bytes | memoryview, location: str) -> bytes:
    return zlib.crc32(body, zlib.crc32(location.encode())).to_bytes(_CHECKSUM_BYTES, "big")
