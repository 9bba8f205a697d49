"""Encoding of a call's fingerprint, appended to the attachment of its idempotency key.

The fingerprint is encoded as whitespace, four characters per byte, because older releases parse the
attachment as a JSON result and ignore trailing whitespace. The last characters encode the
function's name, which those releases check.
"""

from __future__ import annotations

import functools
import zlib

import msgspec

BYTES_MOST = 0xFFFF
THE_KEY = "key"
"""Stored instead of an argument's text if the key was derived from that argument."""
_BLANKS = b" \t\n\r"
_FOUR = [bytes(_BLANKS[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(256)]
_MARK = 32
_SIZE = 8
"""The lengths of the function marker and of the size field that precedes it, in characters."""


class Asked(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fingerprint of a call: the function's name, and a short text for each compared argument.

    An empty text marks an argument that cannot be compared, and is not stored. For each argument
    with pydantic models, `nulls` has a digest of the fields that were set to None; 0.2.0 ignores
    it.
    """

    function: str
    arguments: dict[str, str] = {}
    nulls: dict[str, str] = {}

    def __str__(self) -> str:
        visible = (
            (name, text) for name, text in self.arguments.items() if text not in ("", THE_KEY)
        )
        formatted = (f"{name}={text}" for name, text in visible)
        name = self.function.removesuffix("()").rpartition("<locals>.")[2]
        return f"{name}({', '.join(formatted)})"


@functools.lru_cache(1024)
def mark_of(function: str) -> bytes:
    """Return the whitespace that encodes a checksum of a function's name."""
    bits = format(zlib.crc32(function.encode()), f"0{_MARK}b")
    return bits.replace("0", " ").replace("1", "\t").encode()


def behind(fingerprint: Asked) -> bytes:
    """Return the suffix to append to an attachment, or nothing if it would be too long."""
    comparable = {name: text for name, text in fingerprint.arguments.items() if text}
    data = msgspec.msgpack.encode(Asked(fingerprint.function, comparable, fingerprint.nulls))
    if len(data) > BYTES_MOST:
        return b""
    return (
        _in_blanks(data) + _in_blanks(len(data).to_bytes(2, "big")) + mark_of(fingerprint.function)
    )


def split(data: bytes) -> tuple[bytes, Asked | None]:
    """Return the attachment and its fingerprint, which is None if an older release wrote it."""
    end = len(data) - _MARK - _SIZE
    size = _read(data[end : end + _SIZE]) if end > 0 else None
    if size is None:
        return data, None
    start = end - 4 * int.from_bytes(size, "big")
    payload = _read(data[start:end]) if start >= 0 else None
    try:
        return data[:start], msgspec.msgpack.decode(payload or b"", type=Asked)
    except msgspec.MsgspecError:
        return data, None


def _in_blanks(data: bytes) -> bytes:
    return b"".join([_FOUR[byte] for byte in data])


def _read(encoded: bytes) -> bytes | None:
    """Invert `_encode_whitespace`. Return None if the input is not such an encoding."""
    if not encoded or encoded.strip(_BLANKS):
        return None
    digits = encoded.translate(bytes.maketrans(_BLANKS, b"0123"))
    return int(digits, 4).to_bytes(len(encoded) // 4, "big")
