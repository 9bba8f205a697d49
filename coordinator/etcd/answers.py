"""Direct protobuf decoding of etcd's responses; `requests` explains why no library is used.

Unknown fields are skipped. Malformed input raises `ValueError`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import msgspec

from syncpoint.coordinator.etcd.status import MemberStatus
from syncpoint.coordinator.stores.operations import (
    Deleted,
    Found,
    Pair,
    Performed,
    Reply,
    Written,
)

# A field begins with its number and its wire type.
_NUMBER, _COUNTED = 0, 2
# Wire types that no known field has, with their sizes in bytes.
_SKIPPED = {1: 8, 5: 4}


class Header(msgspec.Struct, frozen=True):
    """The header of every response: the responding member, and the store's revision."""

    cluster: int = 0
    member: int = 0
    revision: int = 0
    term: int = 0


def header(content: bytes) -> Header:
    """Decode the header of any response."""
    for number, value in _fields(content):
        if number == 1:
            return Header(*_numbers(value, 1, 2, 3, 4))
    return Header()


def step_answer(content: bytes) -> Performed:
    """Decode a `TxnResponse`."""
    return _done(content, header(content).revision)


def _done(content: bytes, revision: int = 0) -> Performed:
    """Decode a `TxnResponse` without its header."""
    succeeded = False
    results: list[Reply] = []
    # In a batch of small operations, most results are byte-for-byte equal.
    cache: dict[bytes, Reply] = {}
    for number, value in _fields(content):
        if number == 2:
            succeeded = bool(value)
        elif number == 3:
            result = cache.get(value)
            if result is None:
                result = cache[value] = _answer(value)
            results.append(result)
    return Performed(succeeded, tuple(results), revision)


def get_answer(content: bytes) -> Found:
    """Decode a `RangeResponse`."""
    pairs: list[Pair] = []
    byte, count = False, 0
    for number, value in _fields(content):
        if number == 2:
            pairs.append(_pair(value))
        elif number == 3:
            byte = bool(value)
        elif number == 4:
            count = value
    return Found(tuple(pairs), count, byte)


def token_answer(content: bytes) -> str:
    """Return the token in an `AuthenticateResponse`."""
    return str(dict(_fields(content)).get(2, b""), "ascii")


def status_answer(endpoint: str, content: bytes) -> MemberStatus:
    """Decode a `StatusResponse`."""
    fields = dict(_fields(content))
    response_header = header(content)
    return MemberStatus(
        endpoint=endpoint,
        version=str(fields.get(2, b""), "utf-8"),
        cluster=response_header.cluster,
        member=response_header.member,
        leader=fields.get(4, 0),
        term=fields.get(6, 0),
        size=fields.get(3, 0),
        quota=fields.get(12),
        errors=tuple(str(value, "utf-8") for number, value in _fields(content) if number == 8),
        surplus=fields.get(7, 0) - response_header.revision,
    )


def voters_answer(content: bytes) -> int:
    """Count the members in a `MemberListResponse` that are not learners."""
    members = (dict(_fields(value)) for number, value in _fields(content) if number == 2)
    return sum(not member.get(5) for member in members)


def _answer(content: bytes) -> Reply:
    """Decode a `ResponseOp`, whose single field identifies the type of result by its number."""
    for number, value in _fields(content):
        if number in _ANSWERS:
            return _ANSWERS[number](value)
    raise ValueError("etcd's response has an unknown type of operation result")


def _written(_: bytes) -> Written:
    return Written()


def _deleted(content: bytes) -> Deleted:
    return Deleted(*_numbers(content, 2))


_ANSWERS: dict[int, Callable[[bytes], Reply]] = {
    1: get_answer,
    2: _written,
    3: _deleted,
    4: _done,
}


def _pair(content: bytes) -> Pair:
    fields = dict(_fields(content))
    return Pair(
        key=fields.get(1, b""),
        value=fields.get(5, b""),
        created=fields.get(2, 0),
        modified=fields.get(3, 0),
        version=fields.get(4, 0),
    )


def _numbers(content: bytes, *field_numbers: int) -> list[int]:
    """Return the values of these integer fields; an absent field is 0."""
    fields = dict(_fields(content))
    return [fields.get(number, 0) for number in field_numbers]


def _fields(content: bytes) -> Iterator[tuple[int, Any]]:
    """Yield the number and value of each field. A value is bytes or an unsigned integer."""
    if not isinstance(content, bytes):
        raise ValueError("etcd's response has a number where fields were expected")
    offset, end = 0, len(content)
    try:
        while offset < end:
            tag = content[offset]
            offset += 1
            if tag > 127:
                tag, offset = _rest(content, offset, tag)
            wire_type = tag & 7
            if wire_type in (_NUMBER, _COUNTED):
                value: Any = content[offset]
                offset += 1
                if value > 127:
                    value, offset = _rest(content, offset, value)
                if wire_type == _COUNTED:
                    first, offset = offset, offset + value
                    value = content[first:offset]
                yield tag >> 3, value
            elif wire_type in _SKIPPED:
                offset += _SKIPPED[wire_type]
            else:
                raise ValueError(
                    f"etcd's response has a field of the unknown wire type {wire_type}"
                )
    except IndexError:
        offset = end + 1
    if offset != end:
        raise ValueError("etcd's response is truncated")


def _rest(content: bytes, offset: int, first: int) -> tuple[int, int]:
    """Decode a multi-byte varint whose `first` byte has been read; return it and its end offset."""
    number, shift = first & 127, 7
    while (byte := content[offset]) > 127:
        number |= (byte & 127) << shift
        shift += 7
        offset += 1
    return number | byte << shift, offset + 1
