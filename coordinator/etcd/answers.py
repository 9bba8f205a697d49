"""Direct protobuf decoding of etcd's responses; `requests` explains why no library is used.

Unknown fields are skipped. Malformed input raises `ValueError`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from syncpoint.coordinator.etcd.status import EtcdMemberStatus
from syncpoint.coordinator.stores.operations import (
    DeleteResult,
    GetResult,
    KeyValue,
    KVTransactionResult,
    OperationResult,
    PutResult,
)

# A field begins with its number and its wire type.
_VARINT, _LENGTH_DELIMITED = 0, 2
# Wire types that no known field has, with their sizes in bytes.
_FIXED_SIZES = {1: 8, 5: 4}


class ResponseHeader(msgspec.Struct, frozen=True):
    """The header of every response: the responding member, and the store's revision."""

    cluster: int = 0
    member: int = 0
    revision: int = 0
    term: int = 0


def decode_header(content: bytes) -> ResponseHeader:
    """Decode the header of any response."""
    for number, value in _iter_fields(content):
        if number == 1:
            return ResponseHeader(*_decode_integers(value, 1, 2, 3, 4))
    return ResponseHeader()


def decode_txn(content: bytes) -> KVTransactionResult:
    """Decode a `TxnResponse`."""
    return _decode_nested_txn(content, decode_header(content).revision)


def _decode_nested_txn(content: bytes, revision: int = 0) -> KVTransactionResult:
    """Decode a `TxnResponse` without its header."""
    succeeded = False
    results: list[OperationResult] = []
    # In a batch of small operations, most results are byte-for-byte equal.
    cache: dict[bytes, OperationResult] = {}
    for number, value in _iter_fields(content):
        if number == 2:
            succeeded = bool(value)
        elif number == 3:
            result = cache.get(value)
            if result is None:
                result = cache[value] = _decode_operation(value)
            results.append(result)
    return KVTransactionResult(succeeded, tuple(results), revision)


def decode_get(content: bytes) -> GetResult:
    """Decode a `RangeResponse`."""
    pairs: list[KeyValue] = []
    byte, count = False, 0
    for number, value in _iter_fields(content):
        if number == 2:
            pairs.append(_decode_key_value(value))
        elif number == 3:
            byte = bool(value)
        elif number == 4:
            count = value
    return GetResult(tuple(pairs), count, byte)


def decode_token(content: bytes) -> str:
    """Return the token in an `AuthenticateResponse`."""
    return str(dict(_iter_fields(content)).get(2, b""), "ascii")


def decode_status(endpoint: str, content: bytes) -> EtcdMemberStatus:
    """Decode a `StatusResponse`."""
    fields = dict(_iter_fields(content))
    response_header = decode_header(content)
    return EtcdMemberStatus(
        endpoint=endpoint,
        version=str(fields.get(2, b""), "utf-8"),
        cluster=response_header.cluster,
        member=response_header.member,
        leader=fields.get(4, 0),
        term=fields.get(6, 0),
        size=fields.get(3, 0),
        quota=fields.get(12),
        errors=tuple(str(value, "utf-8") for number, value in _iter_fields(content) if number == 8),
        surplus=fields.get(7, 0) - response_header.revision,
    )


def decode_voter_count(content: bytes) -> int:
    """Count the members in a `MemberListResponse` that are not learners."""
    members = (dict(_iter_fields(value)) for number, value in _iter_fields(content) if number == 2)
    return sum(not member.get(5) for member in members)


def _decode_operation(content: bytes) -> OperationResult:
    """Decode a `ResponseOp`, whose single field identifies the type of result by its number."""
    for number, value in _iter_fields(content):
        if number in _DECODERS:
            return _DECODERS[number](value)
    raise ValueError("etcd's response has an unknown type of operation result")


def _decode_put(_: bytes) -> PutResult:
    return PutResult()


def _decode_delete(content: bytes) -> DeleteResult:
    return DeleteResult(*_decode_integers(content, 2))


_DECODERS: dict[int, Callable[[bytes], OperationResult]] = {
    1: decode_get,
    2: _decode_put,
    3: _decode_delete,
    4: _decode_nested_txn,
}


def _decode_key_value(content: bytes) -> KeyValue:
    fields = dict(_iter_fields(content))
    return KeyValue(
        key=fields.get(1, b""),
        value=fields.get(5, b""),
        created=fields.get(2, 0),
        modified=fields.get(3, 0),
        version=fields.get(4, 0),
    )


def _decode_integers(content: bytes, *field_numbers: int) -> list[int]:
    """Return the values of these integer fields; an absent field is 0."""
    fields = dict(_iter_fields(content))
    return [fields.get(number, 0) for number in field_numbers]


def _iter_fields(content: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and value of each field. A value is bytes or an unsigned integer."""
    if not isinstance(content, bytes):
        raise ValueError("etcd's response has a number where fields were expected")
    offset, end = 0, len(content)
    try:
        while offset < end:
            tag = content[offset]
            offset += 1
            if tag > 127:
                tag, offset = _finish_varint(content, offset, tag)
            wire_type = tag & 7
            if wire_type in (_VARINT, _LENGTH_DELIMITED):
                value: Any = content[offset]
                offset += 1
                if value > 127:
                    value, offset = _finish_varint(content, offset, value)
                if wire_type == _LENGTH_DELIMITED:
                    first, offset = offset, offset + value
                    value = content[first:offset]
                yield tag >> 3, value
            elif wire_type in _FIXED_SIZES:
                offset += _FIXED_SIZES[wire_type]
            else:
                raise ValueError(
                    f"etcd's response has a field of the unknown wire type {wire_type}"
                )
    except IndexError:
        offset = end + 1
    if offset != end:
        raise ValueError("etcd's response is truncated")


def _finish_varint(content: bytes, offset: int, first: int) -> tuple[int, int]:
    """Decode a multi-byte varint whose `first` byte has been read; return it and its end offset."""
    number, shift = first & 127, 7
    while (byte := content[offset]) > 127:
        number |= (byte & 127) << shift
        shift += 7
        offset += 1
    return number | byte << shift, offset + 1
