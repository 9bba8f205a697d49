"""Direct protobuf encoding of the few etcd requests that the log needs.

The protobuf library creates an object for every field. A decision log sends transactions of
hundreds of small operations, for which that costs ten times as much as these functions. Also, two
packages that both bundle etcd's definitions cannot be imported together. Field numbers are from
`api/etcdserverpb/rpc.proto` in etcd's repository.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Delete,
    Get,
    Put,
    Register,
    Target,
)

_UNSIGNED = (1 << 64) - 1
_KEPT = range(1 << 16)


class _Numbers(dict[int, bytes]):
    """Maps integers to protobuf varints, and caches the small ones, which are mostly lengths."""

    def __missing__(self, number: int) -> bytes:
        encoded, remaining = bytearray(), number & _UNSIGNED
        while remaining > 127:
            encoded.append(remaining & 127 | 128)
            remaining >>= 7
        encoded.append(remaining)
        if number in _KEPT:
            self[number] = bytes(encoded)
        return bytes(encoded)


_NUMBERS = _Numbers()


def step_request(txn: Conditional) -> bytes:
    """Encode a `TxnRequest`."""
    parts: list[bytes] = []
    for compare in txn.compares:
        content = _compare(compare)
        parts += (b"\x0a", _NUMBERS[len(content)], content)
    for branch_tag, operations in ((b"\x12", txn.then), (b"\x1a", txn.otherwise)):
        for operation in operations:
            tag, encode = _OPERATIONS[type(operation)]
            content = encode(operation)
            size = _NUMBERS[len(content)]
            parts += (branch_tag, _NUMBERS[1 + len(size) + len(content)], tag, size, content)
    return b"".join(parts)


def get_request(get: Get) -> bytes:
    """Encode a `RangeRequest`, which is linearizable by default."""
    request = b"\x0a%b%b" % (_NUMBERS[len(get.key)], get.key)
    if get.end:
        request += b"\x12%b%b" % (_NUMBERS[len(get.end)], get.end)
    if get.limit:
        request += b"\x18" + _NUMBERS[get.limit]
    if get.revision:
        request += b"\x20" + _NUMBERS[get.revision]
    if get.keys_only:
        request += b"\x40\x01"
    if get.count_only:
        request += b"\x48\x01"
    return request


def compaction_request(revision: int) -> bytes:
    """Encode a `CompactionRequest`."""
    return b"\x08" + _NUMBERS[revision]


def authentication_request(user: str, password: str) -> bytes:
    """Encode an `AuthenticateRequest`."""
    name, secret = user.encode(), password.encode()
    return b"\x0a%b%b\x12%b%b" % (_NUMBERS[len(name)], name, _NUMBERS[len(secret)], secret)


def _put(put: Put) -> bytes:
    key, value = put.key, put.value
    request = b"\x0a%b%b\x12%b%b" % (_NUMBERS[len(key)], key, _NUMBERS[len(value)], value)
    return request + b"\x18" + _NUMBERS[put.lease] if put.lease else request


def _register(put: Register) -> bytes:
    """Encode a `PutIfAbsent` to the same bytes as the equivalent `KVTransaction`."""
    key = b"%b%b" % (_NUMBERS[len(put.key)], put.key)
    compare = b"\x08\x00\x10\x01\x1a%b\x28\x00" % key  # create_revision == 0
    request = b"\x0a%b%b%b" % (_NUMBERS[len(compare)], compare, _put_of(key, put.value))
    if not put.rest:
        return request
    return request + _put_of(b"%b%b" % (_NUMBERS[len(put.beside)], put.beside), put.rest)


def _put_of(key: bytes, value: bytes) -> bytes:
    """Encode a put in the success branch of a transaction. `key` includes its length prefix."""
    put = b"\x0a%b\x12%b%b" % (key, _NUMBERS[len(value)], value)
    size = _NUMBERS[len(put)]
    return b"\x12%b\x12%b%b" % (_NUMBERS[1 + len(size) + len(put)], size, put)


def _delete(delete: Delete) -> bytes:
    request = b"\x0a%b%b" % (_NUMBERS[len(delete.key)], delete.key)
    return (
        request + b"\x12%b%b" % (_NUMBERS[len(delete.end)], delete.end) if delete.end else request
    )


_OPERATIONS: dict[type, tuple[bytes, Callable[[Any], bytes]]] = {
    Get: (b"\x0a", get_request),
    Put: (b"\x12", _put),
    Delete: (b"\x1a", _delete),
    Conditional: (b"\x22", step_request),
    Register: (b"\x22", _register),
}

_COMPARED = {Target.VERSION: 0x20, Target.CREATED: 0x28, Target.MODIFIED: 0x30}


def _compare(compare: Compare) -> bytes:
    # `_value_` avoids the cost of `value`, a descriptor written in Python.
    relation, target, key = compare.relation._value_, compare.target, compare.key
    start = b"\x08%c\x10%c\x1a%b%b" % (relation, target._value_, _NUMBERS[len(key)], key)
    if isinstance(compare.value, bytes):
        request = b"%b\x3a%b%b" % (start, _NUMBERS[len(compare.value)], compare.value)
    else:
        request = b"%b%c%b" % (start, _COMPARED[target], _NUMBERS[compare.value])
    if compare.end:
        request += b"\x82\x04%b%b" % (_NUMBERS[len(compare.end)], compare.end)
    return request
