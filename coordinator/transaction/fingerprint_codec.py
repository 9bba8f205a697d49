"""Encoding of a call's fingerprint, appended to the attachment of its idempotency key.

A *fingerprint* summarizes a call's function and arguments, so that a key that is reused for a
different request can be rejected. The *attachment* is the value that the log stores with a commit,
such as the call's result. `contents` encodes the fingerprint, and `idempotency` reads it back.

The fingerprint is encoded as whitespace, four characters per byte, so that the attachment remains a
valid JSON result. The last characters encode the function's name.

It also carries the key's origin; see `key_origin`. A block has only that, and no function.
"""

from __future__ import annotations

import functools
import re
import zlib
from hashlib import blake2b
from typing import Any, NamedTuple

import msgspec

from ..passwords import is_secret, iter_items, mask_in_text

RowIdentities = list[tuple[int, str]]
"""For each ORM object, a checksum of its path, and its identity, which is empty if unsaved."""

MAX_FINGERPRINT_BYTES = 0xFFFF
MAX_UNSAVED_PATHS = 1000
"""The rows of an argument with more unsaved objects are not compared, to bound the size."""
KEY_PLACEHOLDER = "key"
"""Stored instead of an argument's text if the key was derived from that argument."""
to_json = msgspec.json.Encoder(order="deterministic", decimal_format="number").encode
_MASKED = b"\xc1"
"""A prefix that a stored fingerprint with `masked` arguments may have."""
_BLOCK = _MASKED * 2
"""Makes 0.9.0 skip the fingerprint of a block, which it would take for another function's."""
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


class KeyOrigin(msgspec.Struct, frozen=True, array_like=True):
    """The service that committed a key.

    Attributes:
        service: Its name, which `is_named` if the application chose it.
        used: Checksums of the commit's databases, or else of its brokers.
        available: Checksums of all resources of its process.
        brokers: The brokers among those.
    """

    service: str
    is_named: bool
    used: frozenset[int]
    available: frozenset[int]
    brokers: frozenset[int]


class RowsDigest(msgspec.Struct, frozen=True, array_like=True):
    """A digest of an argument's saved ORM rows, and checksums of the paths of its unsaved ones."""

    digest: bytes
    unsaved: frozenset[int]


class CallFingerprint(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The fingerprint of a call: the function's name, and a short text for each compared argument.

    An empty text marks an argument that cannot be compared, and is not stored. For each argument
    with pydantic models, `nulls` has a digest of the fields that were set to None. `unsaved` has
    a second text for each argument with unsaved SQLAlchemy objects, which includes them. `untimed`
    has the texts of `unsaved` with a placeholder for each column that is the time of the call,
    which a truncated text would hide.

    A stored fingerprint may lack any field after `arguments`, and may have some of its arguments in
    `masked`. `unused` keeps the positions of the later fields.

    0.9.0 ignores `rows` and `origin`, which exist only in the stored form. `rows` is made from
    `found_rows`, which has the path's checksum and the identity of each ORM object by argument.
    """

    function: str
    arguments: dict[str, str] = {}
    nulls: dict[str, str] = {}
    unsaved: dict[str, str] = {}
    masked: dict[str, str] = {}
    unused: frozenset[str] = frozenset()
    untimed: dict[str, str] = {}
    rows: dict[str, RowsDigest] = {}
    origin: KeyOrigin | None = None
    found_rows: dict[str, RowIdentities] = {}

    def __str__(self) -> str:
        visible = (
            (name, text)
            for name, text in _mask_texts(self.arguments | self.unsaved).items()
            if text not in ("", KEY_PLACEHOLDER)
        )
        formatted = (f"{name}={text}" for name, text in visible)
        name = self.function.removesuffix("()").rpartition("<locals>.")[2]
        return f"{name}({', '.join(formatted)})"


BLOCK_FINGERPRINT = CallFingerprint("")


class SplitAttachment(NamedTuple):
    """The parts of a key's stored attachment. That of a block, or an old one, lacks some."""

    result: bytes
    fingerprint: CallFingerprint | None = None
    origin: KeyOrigin | None = None


def digest_rows(rows: RowIdentities, ignored: frozenset[int]) -> bytes:
    """Return a digest of the rows whose paths are not `ignored`."""
    compared = sorted(row for row in rows if row[0] not in ignored)
    return blake2b(to_json(compared), digest_size=8).digest()


def _summarize_rows(found_rows: dict[str, RowIdentities]) -> dict[str, RowsDigest]:
    """Return the stored form of each argument that has saved rows."""
    summaries = {}
    for name, rows in found_rows.items():
        unsaved = frozenset(path for path, identity in rows if not identity)
        if len(unsaved) <= MAX_UNSAVED_PATHS and any(identity for _, identity in rows):
            summaries[name] = RowsDigest(digest_rows(rows, unsaved), unsaved)
    return summaries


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


def encode_fingerprint(fingerprint: CallFingerprint, origin: KeyOrigin | None = None) -> bytes:
    """Return the suffix to append to an attachment, or nothing if it would be too long."""
    comparable = {name: text for name, text in fingerprint.arguments.items() if text}
    stored = CallFingerprint(
        fingerprint.function,
        _mask_texts(comparable),
        fingerprint.nulls,
        _mask_texts(fingerprint.unsaved),
        untimed=_mask_texts(fingerprint.untimed),
        rows=_summarize_rows(fingerprint.found_rows),
        origin=origin,
    )
    data = (b"" if fingerprint.function else _BLOCK) + msgspec.msgpack.encode(stored)
    if len(data) > MAX_FINGERPRINT_BYTES:
        return b""
    return (
        _encode_whitespace(data)
        + _encode_whitespace(len(data).to_bytes(2, "big"))
        + name_checksum(fingerprint.function)
    )


def split_attachment(data: bytes) -> SplitAttachment:
    """Separate a stored attachment from the suffix that `encode_fingerprint` returned."""
    end = len(data) - _CHECKSUM_LENGTH - _SIZE_LENGTH
    size = _decode_whitespace(data[end : end + _SIZE_LENGTH]) if end > 0 else None
    if size is None:
        return SplitAttachment(data)
    start = end - 4 * int.from_bytes(size, "big")
    payload = ((start >= 0 and _decode_whitespace(data[start:end])) or b"").lstrip(_MASKED)
    try:
        stored = msgspec.msgpack.decode(payload, type=CallFingerprint)
    except msgspec.MsgspecError:
        return SplitAttachment(data)
    arguments = stored.arguments | stored.masked
    fingerprint = msgspec.structs.replace(stored, arguments=arguments, masked={})
    return SplitAttachment(data[:start], fingerprint if stored.function else None, stored.origin)


def _encode_whitespace(data: bytes) -> bytes:
    return b"".join([_ENCODED_BYTES[byte] for byte in data])


def _decode_whitespace(encoded: bytes) -> bytes | None:
    """Invert `_encode_whitespace`. Return None if the input is not such an encoding."""
    if not encoded or encoded.strip(_WHITESPACE):
        return None
    digits = encoded.translate(bytes.maketrans(_WHITESPACE, b"0123"))
    return int(digits, 4).to_bytes(len(encoded) // 4, "big")
