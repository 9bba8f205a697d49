"""The description of a transaction for operators, and its stored form.

A description is stored in decision records and heartbeats, as a MessagePack array to which later
versions may append fields. It never affects an outcome, so unreadable data counts as empty.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum

import msgspec

from .errors import PayloadCodecError
from .passwords import MASK, is_secret_label, mask_identifier, mask_passwords
from .sql_masking import mask_literals, mask_quoted_statements

MAX_MESSAGE_CHARACTERS = 300
_MASKED_CHARACTERS = 4096
"""The part of a message that is searched for secrets, which may extend beyond the cut."""

NOT_RECORDED = "Any labels and trace id are unknown: its own process did not record them."
NOT_DECODED = "Its labels and abort message are encoded, and this process cannot decode them."

PayloadTransform = Callable[[bytes], bytes]


class AbortCause(StrEnum):
    """The event that made a transaction abort."""

    EXCEPTION = "exception"
    DEADLINE = "deadline"
    DEADLOCK = "deadlock"
    VOTE = "vote"
    CONFLICT = "conflict"
    CANCELLED = "cancelled"
    REQUESTED = "requested"
    OPERATOR = "operator"
    RECOVERY = "recovery"
    CLOSING = "closing"
    NOT_RECORDED = "not recorded"


def label_transaction(transaction: str) -> str:
    """Return a name that starts with a transaction id's timestamp, but does not reveal the id."""
    return f"{transaction[:13]}~{hashlib.sha256(transaction.encode()).hexdigest()[:16]}"


class CycleMember(msgspec.Struct, frozen=True, gc=False):
    """One wait of a deadlock. It waits for the next member, and the last one for the first.

    `function` is empty for a session outside Syncpoint. `participant` is empty for a transaction
    that is suspended by `requires_new`. `statement` may quote user data. `label` identifies a
    transaction's id, which may be private.
    """

    function: str = ""
    participant: str = ""
    statement: str = ""
    label: str = ""


class AbortReason(msgspec.Struct, frozen=True, gc=False):
    """The reason for an abort: its `cause`, the class of any exception, and a message.

    The victim of a deadlock also has the `cycle`, which starts with its own wait.
    """

    cause: str
    error: str = ""
    message: str = ""
    cycle: tuple[CycleMember, ...] = ()

    @property
    def summary(self) -> str:
        """The reason as one phrase, such as `ValueError: no such account`."""
        return ": ".join(filter(None, (self.error or self.cause, self.message)))


class TransactionDescription(msgspec.Struct, frozen=True):
    """The names of a transaction. A field is empty if it does not apply or is unknown.

    `name` is the function or block. `saga` and `step` are set for a transactional step. `encoded`
    is true if the labels and the abort message were stored through a payload codec. `missing`
    explains which fields cannot be shown.
    """

    name: str = ""
    service: str = ""
    key: str = ""
    labels: Mapping[str, str] = {}
    trace_id: str = ""
    saga: str = ""
    step: str = ""
    abort: AbortReason | None = None
    encoded: bool = False
    missing: str = ""

    def matches(self, text: str) -> str:
        """Return the field that equals `text`, or an empty string. A label may be `name=value`."""
        if not text:
            return ""
        fields = {"key": self.key, "saga": self.saga, "name": self.name}
        for field, value in fields.items():
            if value == text:
                return field
        if self.trace_id == text.lower():
            return "trace id"
        for name, value in self.labels.items():
            if text in (value, f"{name}={value}"):
                return f"label {name}"
        return ""

    def summary(self) -> str:
        """Return the name, service, saga, key and labels as one unescaped phrase."""
        parts = [
            f"{self.name} ({self.service})" if self.name and self.service else self.name,
            self.saga and f"saga {self.saga}",
            self.key and f"key {self.key}",
            *(f"{name}={value}" for name, value in self.labels.items()),
        ]
        return ", ".join(filter(None, parts))

    def with_abort(self, reason: AbortReason) -> TransactionDescription:
        """Return a copy with the reason for an abort."""
        return msgspec.structs.replace(self, abort=reason)


UNNAMED = TransactionDescription()


class _StoredDescription(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The stored layout. `payload` holds the labels, the abort message and the cycle."""

    name: str = ""
    service: str = ""
    key: str = ""
    trace_id: bytes = b""
    saga: str = ""
    step: str = ""
    cause: str = ""
    error: str = ""
    payload: bytes = b""
    is_partial: bool = False
    locks: tuple[int, ...] | None = None


class _Payload(msgspec.Struct, array_like=True, frozen=True):
    labels: dict[str, str]
    message: str
    cycle: tuple[CycleMember, ...] = ()


# msgspec passes subclasses of `str`, which keys and labels may be, to the hook.
_encode = msgspec.msgpack.Encoder(enc_hook=str.__str__).encode
_stored_decoder = msgspec.msgpack.Decoder(_StoredDescription)
_payload_decoder = msgspec.msgpack.Decoder(_Payload)


def encode_description(
    description: TransactionDescription,
    encode: PayloadTransform | None = None,
    locks: Sequence[str] = (),
) -> bytes:
    """Return the stored form. If the payload codec `encode` fails, the payload is left out.

    `locks` names the locks that the commit depends on, so that their next holders can find it.
    """
    abort = description.abort
    payload = b""
    is_partial = bool(description.missing)
    message = shorten_message(abort.message) if abort else ""
    if description.labels or message:
        cycle = (abort.cycle,) if abort and abort.cycle else ()
        payload = _encode((description.labels, message, *cycle))
        try:
            payload = payload if encode is None else encode(payload)
        except PayloadCodecError:
            payload = b""
            is_partial = True
    return _encode(
        _StoredDescription(
            description.name,
            description.service,
            description.key,
            bytes.fromhex(description.trace_id),
            description.saga,
            description.step,
            abort.cause if abort else "",
            shorten_message(abort.error) if abort else "",
            payload,
            is_partial,
            tuple(map(checksum_lock, locks)),
        )
    )


def decode_description(
    data: bytes, decode: PayloadTransform | None = None
) -> TransactionDescription:
    """Reverse `encode_description` as far as possible, with the payload codec `decode`."""
    try:
        stored = _stored_decoder.decode(data)
    except ValueError, msgspec.MsgspecError, RecursionError:
        return UNNAMED
    payload = _Payload({}, "")
    plain = stored.payload
    missing = NOT_RECORDED if stored.is_partial else ""
    is_encoded = False
    if plain:
        with suppress(PayloadCodecError):
            plain = plain if decode is None else decode(plain)
        try:
            payload = _payload_decoder.decode(plain)
            is_encoded = plain != stored.payload
        except ValueError, msgspec.MsgspecError, RecursionError:
            is_encoded = True
            missing = NOT_DECODED
    # A stored message may have been masked less.
    message = mask_quoted_statements(mask_passwords(payload.message))
    cycle = tuple(
        msgspec.structs.replace(member, statement=mask_literals(member.statement))
        for member in payload.cycle
    )
    abort = AbortReason(stored.cause, stored.error, message, cycle)
    return TransactionDescription(
        stored.name,
        stored.service,
        stored.key,
        # A label of digits may have been a number.
        {
            name: MASK
            if is_secret_label(name, 0 if text.isdigit() else text)
            else mask_identifier(text)
            for name, text in payload.labels.items()
        },
        stored.trace_id.hex(),
        stored.saga,
        stored.step,
        abort if stored.cause else None,
        is_encoded,
        missing,
    )


def decode_locks(data: bytes) -> tuple[int, ...] | None:
    """Return the checksums of a stored description's locks, or None if it does not list them."""
    try:
        return _stored_decoder.decode(data).locks
    except ValueError, msgspec.MsgspecError, RecursionError:
        return None


def checksum_lock(name: str) -> int:
    """Return the number that represents a lock's name in a description."""
    return zlib.crc32(name.encode())


def shorten_message(
    message: str, limit: int = MAX_MESSAGE_CHARACTERS, mask: Callable[[str], str] = mask_passwords
) -> str:
    """Return a message as valid text on one line, with secrets masked, of bounded length."""
    text = " ".join(mask(message[:_MASKED_CHARACTERS]).split())
    text = text.encode(errors="backslashreplace").decode()
    return text if len(text) <= limit else f"{text[: limit - 1]}…"


def shorten_statement(statement: str, limit: int = MAX_MESSAGE_CHARACTERS) -> str:
    """Return SQL like `shorten_message`, with its literals masked."""
    return shorten_message(mask_literals(statement[:_MASKED_CHARACTERS]), limit)
