"""Build codecs from declarative message schemas, for requests outside the hot path.

As in Kafka's protocol guide, a struct is a dict of its fields in order. An array is a list of one
type:

    {"error_code": INT16, "topics": [{"name": TEXT, "partitions": [INT32]}]}

Structs are decoded to named tuples. Flexible versions (KIP-482) use varint lengths and end each
struct with tagged fields; none are sent, and those received are skipped.
"""

from __future__ import annotations

import struct
from collections import namedtuple
from collections.abc import Callable, Iterable, Mapping, Sequence
from io import BytesIO
from typing import Any, NamedTuple

from .codec import MessageCodec

INT8, INT16, INT32, INT64 = map(struct.Struct, (">b", ">h", ">i", ">q"))
BOOLEAN = struct.Struct(">?")
UUID = struct.Struct("16s")
BYTES = bytes
TEXT = str
"""A string, nullable wherever the protocol allows."""

FieldType = Any
"""One of the primitive types above, a dict of field types, or a list of one field type."""


class _FieldCodec(NamedTuple):
    write: Callable[[Any], bytes]
    read: Callable[[BytesIO], Any]


def define_message(
    key: int,
    version: int,
    request_fields: Mapping[str, FieldType],
    response_fields: Mapping[str, FieldType],
    *,
    is_flexible: bool = True,
) -> MessageCodec:
    """Build the codec of one API version. Its `write` takes fields by position, None for null."""
    write = _struct_codec(request_fields, is_flexible).write
    read = _struct_codec(response_fields, is_flexible).read

    def read_whole(response: bytes) -> Any:
        stream = BytesIO(response)
        stream.seek(INT32.size)  # correlation id
        if is_flexible:
            skip_tags(stream)
        return read(stream)

    has_throttle_time = next(iter(response_fields), "") == "throttle_time_ms"
    throttle = INT32.size + is_flexible if has_throttle_time else None  # 1 byte for the empty tags
    return MessageCodec(
        key, version, lambda *fields: write(fields), read_whole, is_flexible, throttle
    )


def _field_codec(field_type: FieldType, is_flexible: bool) -> _FieldCodec:
    if isinstance(field_type, struct.Struct):
        return _FieldCodec(
            field_type.pack, lambda stream: field_type.unpack(stream.read(field_type.size))[0]
        )
    if field_type is TEXT:
        return _string_codec(_length_codec(INT16, is_flexible))
    if field_type is BYTES:
        size = _length_codec(INT32, is_flexible)
        return _FieldCodec(
            lambda data: size.write(len(data)) + data,
            lambda stream: stream.read(max(size.read(stream), 0)),
        )
    if isinstance(field_type, list):
        (element,) = field_type
        return _array_codec(_field_codec(element, is_flexible), _length_codec(INT32, is_flexible))
    return _struct_codec(field_type, is_flexible)


def _struct_codec(fields: Mapping[str, FieldType], is_flexible: bool) -> _FieldCodec:
    codecs = [_field_codec(field_type, is_flexible) for field_type in fields.values()]
    tuple_class = _make_tuple_class(fields)

    def write(values: Sequence[Any]) -> bytes:
        parts = [codec.write(value) for codec, value in zip(codecs, values, strict=True)]
        return b"".join(parts) + (b"\0" if is_flexible else b"")

    def read(stream: BytesIO) -> Any:
        decoded = tuple_class(*[codec.read(stream) for codec in codecs])
        if is_flexible:
            skip_tags(stream)
        return decoded

    return _FieldCodec(write, read)


def _make_tuple_class(fields: Iterable[str]) -> Any:
    return namedtuple("Structure", fields)


def _string_codec(length: _FieldCodec) -> _FieldCodec:
    def write(text: str | None) -> bytes:
        if text is None:
            return length.write(-1)
        encoded = text.encode()
        return length.write(len(encoded)) + encoded

    def read(stream: BytesIO) -> str | None:
        size = length.read(stream)
        return None if size < 0 else stream.read(size).decode()

    return _FieldCodec(write, read)


def _array_codec(element: _FieldCodec, length: _FieldCodec) -> _FieldCodec:
    def write(values: Sequence[Any] | None) -> bytes:
        if values is None:
            return length.write(-1)
        return length.write(len(values)) + b"".join(map(element.write, values))

    def read(stream: BytesIO) -> list[Any] | None:
        count = length.read(stream)
        return None if count < 0 else [element.read(stream) for _ in range(count)]

    return _FieldCodec(write, read)


def _length_codec(fixed: struct.Struct, is_flexible: bool) -> _FieldCodec:
    """Return the codec of a length prefix. Null is -1; flexible versions store length + 1."""
    if is_flexible:
        return _FieldCodec(
            lambda size: _write_varint(size + 1), lambda stream: read_varint(stream) - 1
        )
    return _field_codec(fixed, is_flexible)


def _write_varint(number: int) -> bytes:
    written = bytearray()
    while number >= 0x80:
        written.append(number & 0x7F | 0x80)
        number >>= 7
    written.append(number)
    return bytes(written)


def read_varint(stream: BytesIO) -> int:
    number = shift = 0
    while True:
        (byte,) = stream.read(1)
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number
        shift += 7


def skip_tags(stream: BytesIO) -> None:
    for _ in range(read_varint(stream)):
        read_varint(stream)  # tag number
        stream.seek(read_varint(stream), 1)
