"""Apply the payload codec to a handler's message or traceback, which is stored as text. No I/O."""

from __future__ import annotations

from base64 import b64decode, b64encode

from syncpoint.coordinator.errors import PayloadCodecError
from syncpoint.coordinator.runtime.payloads import NOT_DECODED, PREFIX, Payloads

NO_CODEC = Payloads()
UNREADABLE = f"(the message {NOT_DECODED})"
NOT_STORED = "(the message was not stored, because the payload codec failed)"

_LABEL = "encoded by payload_codec: "
"""Explains the text to an operator whose release does not decode it."""
_MARKER = _LABEL + b64encode(PREFIX[:6]).decode()  # base64 encodes groups of three bytes


def encode_error(payloads: Payloads, text: str) -> str:
    """Return the stored form of an error's text. A failure of the codec loses only the text."""
    if payloads.codec is None or not text:
        return text
    try:
        return _LABEL + b64encode(payloads.encode(text.encode())).decode()
    except PayloadCodecError:
        return NOT_STORED


def decode_error(payloads: Payloads, stored: str) -> str:
    """Reverse `encode_error`, or return `UNREADABLE`. Plain text is returned as it is."""
    if not stored.startswith(_MARKER):
        return stored
    try:
        return payloads.decode(b64decode(stored.removeprefix(_LABEL))).decode()
    except PayloadCodecError, ValueError:
        return UNREADABLE
