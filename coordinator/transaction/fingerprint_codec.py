"""Encoding of a call's fingerprint, appended to the attachment of its idempotency key.

A *fingerprint* summarizes a call's function and arguments, so that a key that is reused for a
different request can be rejected. The *attachment* is the value that the log stores with a commit,
such as the call's result. `scope` encodes the fingerprint, and `idempotency` reads it back.

The fingerprint is encoded as whitespace, four characters per byte, because older releases parse the
attachment as a JSON result and ignore trailing whitespace. The last characters encode the
function's name, which those releases check.
"""

from __future__ import annotations

import functools
import re
import zlib
from hashlib import blake2b
from typing import Any

import msgspec

from ..passwords import is_secret, iter_items, mask_in_text

MAX_FINGERPRINT_BYTES = 0xFFFF
KEY_PLACEHOLDER = "key"
"""Stored instead of an argument's text if the key was derived from that argument."""
to_json = msgspec.json.Encoder(order="deterministic", decimal_format="number").encode
_MASKED = b"\xc1"
"""Invalid MessagePack, which makes 0.3.0 skip a fingerprint that it would find to differ."""
_DIGEST = re.compile("…[0-9a-f]{4,12}")
_may_have_secret = re.compile(r"[:=,\[]|[Bb]earer |Basic |syncpoint_").search
_NAME_IN_JSON = re.compile(r'"([^"]+)"[:,](?!"…)')
_WHITESPACE = b" \t\n\r"
_ENCODED_BYTES = [
    bytes(_WHITESPACE[byte >> shift & 3] for shift in (6, 4, 2, 0)) for byte in range(256)
]
_CHECKSUM_LENGTH = 32
_SIZE_LENGTH = 8
"""The lengths of the name checksum and of the size field that precedes it, in characters."""


class CallFingerprint(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fingerprint of a call: the function's name, and a short text for each compared argument.

    An empty text marks an argument that cannot be compared, and is not stored. For each argument
    with pydantic models, `nulls` has a digest of the fields that were set to None; 0.2.0 ignores
    it. `unsaved` has a second text for each argument with unsaved SQLAlchemy objects, which
    includes them; 0.3.0 ignores it. `masked` exists only in the stored form, where it has the
    arguments with secrets that 0.3.0 does not mask. `required` names the parameters without a
    default, and is not stored. `untimed` has the texts of `unsaved` with a placeholder for each
    column that is the time of the call, which a truncated text would hide; 0.4.0 ignores it.
    """

    function: str
    arguments: dict[str, str] = {}
    nulls: dict[str, str] = {}
    unsaved: dict[str, str] = {}
    masked: dict[str, str] = {}
    required: frozenset[str] = frozenset()
    untimed: dict[str, str] = {}

    def __str__(self) -> str:
        visible = (
            (name, text)
            for name, text in _mask_texts(self.arguments | self.unsaved).items()
            if text not in ("", KEY_PLACEHOLDER)
        )
        formatted = (f"{name}={text}" for name, text in visible)
        name = self.function.removesuffix("()").rpartition("<locals>.")[2]
        return f"{name}({', '.join(formatted)})"


def from_json(text: str) -> Any:
    """Decode an argument's JSON text, or return the text itself if it was truncated."""
    try:
        return msgspec.json.decode(text)
    except msgspec.MsgspecError:
        return text


def to_digest(plain: object, size: int = 2) -> str:
    """Return a digest that distinguishes most secrets, but is too short to reveal them."""
    return f"…{blake2b(to_json(plain), digest_size=size).hexdigest()}"


def _mask_texts(texts: dict[str, str]) -> dict[str, str]:
    """Return the texts of arguments with a digest in place of each secret."""
    masked = dict(texts)
    for name, text in texts.items():
        if text in ("", KEY_PLACEHOLDER) or not (_may_have_secret(text) or is_secret(name)):
            continue
        plain = from_json(text)
        names = [name, *_NAME_IN_JSON.findall(text)] if plain is text else [name]  # if truncated
        is_named = any(is_secret(each, plain) for each in names)
        if (shown := _mask(plain, is_named, 6 if plain is text else 2)) != plain:
            masked[name] = to_json(shown).decode()
    return masked


def _mask(plain: Any, is_named: bool, size: int = 2) -> Any:
    text = _DIGEST.sub("…", plain) if isinstance(plain, str) else ""
    if (is_named and text != "…") or mask_in_text(text, "…") != text:
        return to_digest(plain, size)
    if not isinstance(plain, dict | list):
        return plain
    items = {key: _mask(item, named) for key, item, named in iter_items(plain)}
    return items if isinstance(plain, dict) else list(items.values())


@functools.lru_cache(1024)
def name_checksum(function: str) -> bytes:
    """Return the whitespace that encodes a checksum of a function's name."""
    bits = format(zlib.crc32(function.encode()), f"0{_CHECKSUM_LENGTH}b")
    return bits.replace("0", " ").replace("1", "\t").encode()


def encode_fingerprint(fingerprint: CallFingerprint) -> bytes:
    """Return the suffix to append to an attachment, or nothing if it would be too long."""
    comparable = {name: text for name, text in fingerprint.arguments.items() if text}
    masked = {n: text for n, text in _mask_texts(comparable).items() if text != comparable[n]}
    arguments = {name: text for name, text in comparable.items() if name not in masked}
    unsaved = _mask_texts(fingerprint.unsaved)
    untimed = _mask_texts(fingerprint.untimed)
    stored = CallFingerprint(
        fingerprint.function, arguments, fingerprint.nulls, unsaved, masked, untimed=untimed
    )
    # 0.3.0 takes a missing argument for a new parameter, or for the default if there is one.
    prefix = b"" if masked.keys() <= fingerprint.required else _MASKED
    data = prefix + msgspec.msgpack.encode(stored)
    if len(data) > MAX_FINGERPRINT_BYTES:
        return b""
    return (
        _encode_whitespace(data)
        + _encode_whitespace(len(data).to_bytes(2, "big"))
        + name_checksum(fingerprint.function)
    )


def split_attachment(data: bytes) -> tuple[bytes, CallFingerprint | None]:
    """Return the attachment and its fingerprint, which is None if an older release wrote it."""
    end = len(data) - _CHECKSUM_LENGTH - _SIZE_LENGTH
    size = _decode_whitespace(data[end : end + _SIZE_LENGTH]) if end > 0 else None
    if size is None:
        return data, None
    start = end - 4 * int.from_bytes(size, "big")
    payload = ((start >= 0 and _decode_whitespace(data[start:end])) or b"").removeprefix(_MASKED)
    try:
        stored = msgspec.msgpack.decode(payload, type=CallFingerprint)
    except msgspec.MsgspecError:
        return data, None
    arguments = stored.arguments | stored.masked
    return data[:start], msgspec.structs.replace(stored, arguments=arguments, masked={})


def _encode_whitespace(data: bytes) -> bytes:
    return b"".join([_ENCODED_BYTES[byte] for byte in data])


def _decode_whitespace(encoded: bytes) -> bytes | None:
    """Invert `_encode_whitespace`. Return None if the input is not such an encoding."""
    if not encoded or encoded.strip(_WHITESPACE):
        return None
    digits = encoded.translate(bytes.maketrans(_WHITESPACE, b"0123"))
    return int(digits, 4).to_bytes(len(encoded) // 4, "big")
