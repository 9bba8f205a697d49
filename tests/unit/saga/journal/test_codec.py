"""Journal entry encoding: round trips, corruption detection and forward compatibility."""

from __future__ import annotations

from typing import get_args

import msgspec
import pytest

from syncpoint.coordinator.log.journal import MAX_ENTRY_BYTES
from syncpoint.coordinator.model import MemberId, RunId, TransactionId
from syncpoint.saga.core.model import (
    AttemptFailed,
    AttemptRetried,
    CancellationRaised,
    CancelRequested,
    ChildBlocked,
    ChildEnded,
    ChildLinked,
    CleanupSkipped,
    CompensationCause,
    CompensationEnded,
    CompensationSkipped,
    CompensationStarted,
    DeclaredError,
    EventAwaited,
    EventReceived,
    EventRejected,
    EventSent,
    EventValidated,
    JournalEntry,
    JournalEvent,
    LimitAwaited,
    MarkValidated,
    OldReaderGuard,
    OperationKind,
    OwnerChanged,
    ProgressReported,
    ResultSchemaRecorded,
    SagaCompensating,
    SagaFinished,
    SagaIdle,
    SagaParked,
    SagaResumed,
    SagaState,
    StepAbandoned,
    StepEnded,
    StepFailure,
    StepId,
    StepMarked,
    StepMode,
    StepPolicy,
    StepResult,
    StepStarted,
    TakeoverNoted,
    TimerFired,
    TimerOrigin,
    TimerSpec,
    TimersSet,
    VersionChosen,
    WriterToken,
)
from syncpoint.saga.journal import codec

RUN = "0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a11"
ATTEMPT = TransactionId("0199f3c2-7a10-7cc2-98a4-6c1c2f5d8a12")
STEP = StepId("charge:3f:0")
FAILURE = StepFailure("ValueError", "no such card")
CAUSE = CompensationCause("SoldOut", "no seat left", "reserve", b"[17]")
SKIPPED = CompensationSkipped(STEP, "ada", "refunded by hand")

EVENTS: tuple[JournalEvent, ...] = (
    StepMarked(StepId("charge"), OperationKind.STEP, b"7", "ada", "paid by hand", 1),
    MarkValidated(StepId("charge"), 1, None, "Expected `str`"),
    ResultSchemaRecorded("charge", b'{"type":"string"}'),
    OwnerChanged(MemberId("10" * 8)),
    StepStarted(
        STEP, "charge", b"[1]", StepPolicy(StepMode.BARRIER, pivot=True, resource="db"), ATTEMPT
    ),
    AttemptRetried(STEP, OperationKind.COMPENSATION, ATTEMPT),
    AttemptFailed(STEP, OperationKind.STEP, FAILURE, counts=False),
    AttemptFailed(STEP, OperationKind.STEP, FAILURE, not_before_ms=7),
    AttemptFailed(STEP, OperationKind.STEP, FAILURE, counts=False, is_outage=True),
    StepEnded(STEP, StepResult(b"{}"), 1),
    StepEnded(STEP, DeclaredError(b"[17]"), 2),
    StepEnded(STEP, FAILURE, 3),
    StepEnded(STEP, FAILURE, 3, defers_cancellation=True),
    StepEnded(STEP, StepAbandoned(), 4),
    TimerFired(STEP, 5),
    TimerFired(STEP, 5, TimerOrigin(2, TimerSpec("sleep", 1000), 1)),
    TimersSet(2, (TimerSpec("timeout", 1000),)),
    ProgressReported(b'"packed"'),
    CleanupSkipped("notify"),
    VersionChosen(STEP, "with tax", 2),
    EventAwaited(STEP, "approved", b"{}"),
    EventSent("approved", "7", b"true", "ada"),
    EventRejected(("approved", "7"), "it is no number"),
    EventValidated(("approved", "7"), b"true"),
    EventReceived(STEP, ("approved", "7"), 6),
    ChildLinked(STEP, "shipping-1", RunId(RUN), "shipping"),
    OldReaderGuard(),
    TakeoverNoted(MemberId("10" * 8), "on trial"),
    CancellationRaised(),
    LimitAwaited(STEP, "payments"),
    ChildBlocked(STEP, "shipping-1", "child saga shipping-1 failed to compensate"),
    ChildEnded(STEP, "shipping-1"),
    SagaIdle(("approved",), 7),
    CancelRequested("ada", "customer called"),
    SagaResumed("ada", "mended"),
    SKIPPED,
    SagaParked("the definition has changed"),
    SagaCompensating(CAUSE),
    CompensationStarted(STEP, None),
    CompensationEnded(STEP, needed=False),
    SagaFinished(SagaState.FAILED_TO_COMPENSATE, cause=CAUSE, skipped=(SKIPPED,)),
)
ENTRY = JournalEntry(WriterToken("ab" * 8), 1_760_000_000_000, EVENTS)


def test_examples_cover_every_event_type() -> None:
    kinds = [get_args(member) or (member,) for member in get_args(JournalEvent)]
    assert {type(event) for event in EVENTS} == {kind for member in kinds for kind in member}


def test_entry_round_trips() -> None:
    written = codec.encode_entry(ENTRY, run=RUN, number=3)
    assert codec.decode_entry(written, run=RUN, number=3) == ENTRY


def test_any_flipped_bit_is_detected() -> None:
    written = codec.encode_entry(ENTRY, run=RUN, number=3)
    for offset in range(len(written)):
        changed = bytearray(written)
        changed[offset] ^= 1
        with pytest.raises(ValueError, match="entry 3"):
            codec.decode_entry(bytes(changed), run=RUN, number=3)


def test_entry_under_another_number_fails_checksum() -> None:
    written = codec.encode_entry(ENTRY, run=RUN, number=3)
    with pytest.raises(ValueError, match="checksum"):
        codec.decode_entry(written, run=RUN, number=4)


def _encode_as_newer_version(
    events: list[object], optional_events: list[object] | None = None
) -> bytes:
    optional_events = optional_events or []
    body = msgspec.msgpack.encode(
        [bytes(8), 1, events, [["joined", 1]], optional_events, "a later field"]
    )
    return (
        bytes([codec.FORMAT_VERSION]) + codec._checksum(body, f"entry 0 of saga run {RUN}") + body
    )


def test_unknown_fields_are_ignored() -> None:
    written = _encode_as_newer_version([["owner", "10" * 8, False, "a later field"]])
    assert codec.decode_entry(written, run=RUN, number=0).events == (
        OwnerChanged(MemberId("10" * 8)),
    )


def test_unknown_optional_event_is_skipped() -> None:
    optional_events: list[object] = [
        [0, ["invented later", 1]],
        [2, ["progress", b"7", "a later field"]],
    ]
    written = _encode_as_newer_version([["owner", "10" * 8]], optional_events)
    events = codec.decode_entry(written, run=RUN, number=0).events
    assert events == (OwnerChanged(MemberId("10" * 8)), ProgressReported(b"7"))


def test_unknown_required_event_is_rejected() -> None:
    with pytest.raises(ValueError, match="newer version"):
        codec.decode_entry(_encode_as_newer_version([["invented later"]]), run=RUN, number=0)


def test_oversized_entry_error_names_the_fix() -> None:
    started = StepStarted(STEP, "ship", bytes(MAX_ENTRY_BYTES), StepPolicy())
    with pytest.raises(ValueError, match="return ids"):
        codec.encode_entry(JournalEntry(WriterToken("ab" * 8), 1, (started,)), run=RUN, number=0)


def test_start_record_is_bound_to_its_run() -> None:
    body = codec.SagaStartRecord(b"[42]", "3f" * 6)
    written = codec.encode_start(body, run=RUN)
    assert codec.decode_start(written, run=RUN) == body
    with pytest.raises(ValueError, match=r"start of saga run .* is damaged"):
        codec.decode_start(written, run=ATTEMPT)


def test_stored_records_of_higher_formats_are_read() -> None:
    entry = b"\x02" + _encode_as_newer_version([["format 2"]])[1:]
    assert codec.decode_entry(entry, run=RUN, number=0).events == (OldReaderGuard(),)
    body = codec.SagaStartRecord(b"[42]", "3f" * 6)
    for version in (b"\x02", b"\x03"):
        assert codec.decode_start(version + codec.encode_start(body, run=RUN)[1:], run=RUN) == body
