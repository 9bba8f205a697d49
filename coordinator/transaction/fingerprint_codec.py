"""Encoding of a call's fingerprint, appended to the attachment of its idempotency key.

The fingerprint is encoded as whitespace, four characters per byte, because older releases parse the
attachment as a JSON result and ignore trailing whitespace. The last characters encode the
function's name, which those releases check.
"""

from __future__ import annotations

import functools
import zlib

import msgspec

MAX_FINGERPRINT_BYTES = 0xFFFF
KEY_PLACEHOLDER = "key"
"""Stored instead of an argument's text if the key was derived from that argument."""
_WHITESPACE = b" \t\n\r"
_ENCODED_BYTES = [
    bytes(_WHITESPACE[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(256)
]
_MARKER_LENGTH = 32
_SIZE_LENGTH = 8
"""The lengths of the function marker and of the size field that precedes it, in characters."""


class CallFingerprint(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fingerprint of a call: the function's name, and a short text for each compared argument.

    An empty text marks an argument that cannot be compared, and is not stored. For each argument
    with pydantic models, `nulls` has a digest of the fields that were set to None; 0.2.0 ignores
    it. `unsaved` has a second text for each argument with unsaved SQLAlchemy objects, which
    includes them; 0.3.0 ignores it.
    """

    function: str
    arguments: dict[str, str] = {}
    nulls: dict[str, str] = {}
    unsaved: dict[str, str] = {}

    def __str__(self) -> str:
        visible = (
            (name, text)
            for name, text in (self.arguments | self.unsaved).items()
            if text not in ("", KEY_PLACEHOLDER)
        )
        formatted = (f"{name}={text}" for name, text in visible)
        name = self.function.removesuffix("()").rpartition("<locals>.")[2]
        return f"{name}({', '.join(formatted)})"


@functools.lru_cache(1024)
def function_marker(function: str) -> bytes:
    """Return the whitespace that encodes a checksum of a function's name."""
    bits = format(zlib.crc32(function.encode()), f"0{_MARKER_LENGTH}b")
    return bits.replace("0", " ").replace("1", "\t").encode()


def encode_fingerprint(fingerprint: CallFingerprint) -> bytes:
    """Return the suffix to append to an attachment, or nothing if it would be too long."""
    comparable = {name: text for name, text in fingerprint.arguments.items() if text}
    data = msgspec.msgpack.encode(msgspec.structs.replace(fingerprint, arguments=comparable))
    if len(data) > MAX_FINGERPRINT_BYTES:
        return b""
    return (
        _encode_whitespace(data)
        + _encode_whitespace(len(data).to_bytes(2, "big"))
        + function_marker(fingerprint.function)
    )


def split_attachment(data: bytes) -> tuple[bytes, CallFingerprint | None]:
    """Return the attachment and its fingerprint, which is None if an older release wrote it."""
    end = len(data) - _MARKER_LENGTH - _SIZE_LENGTH
    size = _decode_whitespace(data[end : end + _SIZE_LENGTH]) if end > 0 else None
    if size is None:
        return data, None
    start = end - 4 * int.from_bytes(size, "big")
    payload = _decode_whitespace(data[start:end]) if start >= 0 else None
    try:
        return data[:start], msgspec.msgpack.decode(payload or b"", type=CallFingerprint)
    except msgspec.MsgspecError:
        return data, None


def _encode_whitespace(data: bytes) -> bytes:
    return b"".join([_ENCODED_BYTES[byte] for byte in data])


def _decode_whitespace(encoded: bytes) -> bytes | None:
    """Invert `_encode_whitespace`. Return None if the input is not such an encoding."""
    if not encoded or encoded.strip(_WHITESPACE):
        return None
    digits = encoded.translate(bytes.maketrans(_WHITESPACE, b"0123"))
    return int(digits, 4).to_bytes(len(encoded) // 4, "big")
