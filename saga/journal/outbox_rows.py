"""Encode starts and events as rows of the saga outbox; see `coordinator.saga_outbox`. No I/O.

A row has all that identifies a repeat: the saga's id, and an event's key. It has no run id, since
barriers reject an old one, and a row may wait for long.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace
from uuid_utils import uuid7

from syncpoint.coordinator.errors import invalid_data_error
from syncpoint.coordinator.model import TransactionId
from syncpoint.coordinator.runtime.payloads import Payloads
from syncpoint.coordinator.saga_outbox import RowKind, SagaOutboxRow

from ..core.model import EventSent
from . import codec
from .starts import validate_saga_id

_LOCATION = "a row of the saga outbox"


class OutboxEvent(msgspec.Struct, array_like=True, frozen=True):
    """The payload of an event's row. `after` is the global transaction that stored it, if any."""

    sent: EventSent
    after: TransactionId | None = None


_start_decoder = msgspec.msgpack.Decoder(codec.SagaStartRecord)
_event_decoder = msgspec.msgpack.Decoder(OutboxEvent)


def encode_start(
    payloads: Payloads,
    cluster: str,
    service: str,
    name: str,
    saga_id: str | None,
    body: codec.SagaStartRecord,
) -> SagaOutboxRow:
    """Return the row with which `service` enqueues a saga, with a generated id if there is none.

    Raises:
        ConfigurationError: The id is invalid.
        PayloadCodecError: The codec failed.
        ValueError: The record is too large.
    """
    saga = str(uuid7()) if saga_id is None else _validate_id(saga_id)
    body = replace(body, enqueued=body.enqueued or codec.Enqueued(), key_base=body.key_base or "")
    kind = RowKind.START_BY_NAME if body.is_input else RowKind.START
    target = body.service.name if body.service else ""
    payload = payloads.encode(codec.frame(codec.to_stored_start(body), _LOCATION))
    return SagaOutboxRow(cluster, service, target, saga, kind, name, payload, body.at_ms)


def encode_event(
    payloads: Payloads,
    cluster: str,
    service: str,
    saga_id: str,
    sent: EventSent,
    after: TransactionId | None = None,
) -> SagaOutboxRow:
    """Return the row with which `service` sends an event. Raises as `encode_start` does."""
    saga = _validate_id(saga_id)
    _, separator, suffix = saga.rpartition("@")
    target = suffix if separator else service
    payload = payloads.encode(codec.frame(OutboxEvent(sent, after), _LOCATION))
    return SagaOutboxRow(cluster, service, target, saga, RowKind.EVENT, sent.name, payload)


def decode_start(payloads: Payloads, row: SagaOutboxRow) -> codec.SagaStartRecord:
    """Return a start's record. Raises `PayloadCodecError`, or `JournalUnreadable` if damaged."""
    return codec.unframe(payloads.decode(row.payload, "the row"), _start_decoder, _LOCATION)


def decode_event(payloads: Payloads, row: SagaOutboxRow) -> OutboxEvent:
    """Return a row's event. Raises as `decode_start` does."""
    return codec.unframe(payloads.decode(row.payload, "the row"), _event_decoder, _LOCATION)


def check_row(payloads: Payloads, row: SagaOutboxRow) -> None:
    """Raise `ValueError` if this process cannot read a row."""
    decode = decode_event if RowKind(row.kind) is RowKind.EVENT else decode_start
    decode(payloads, row)


def _validate_id(saga_id: str) -> str:
    if "\0" in validate_saga_id(saga_id):
        raise invalid_data_error(
            f"the saga's id {saga_id!r:.80} has a NUL character, which the saga outbox cannot "
            "store: choose another id"
        )
    return str(saga_id)
