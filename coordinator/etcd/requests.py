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
    CompareTarget,
    Delete,
    Get,
    KVTransaction,
    Put,
    PutIfAbsent,
)

_UNSIGNED = (1 << 64) - 1
_CACHED_RANGE = range(1 << 16)


class _VarintCache(dict[int, bytes]):
    """Maps integers to protobuf varints, and caches the small ones, which are mostly lengths."""

    def __missing__(self, number: int) -> bytes:
        encoded, remaining = bytearray(), number & _UNSIGNED
        while remaining > 127:
            encoded.append(remaining & 127 | 128)
            remaining >>= 7
        encoded.append(remaining)
        if number in _CACHED_RANGE:
            self[number] = bytes(encoded)
        return bytes(encoded)


_VARINTS = _VarintCache()


def encode_txn(txn: KVTransaction) -> bytes:
    """Encode a `TxnRequest`."""
    parts: list[bytes] = []
    for compare in txn.compares:
        content = _encode_compare(compare)
        parts += (b"\x0a", _VARINTS[len(content)], content)
    for branch_tag, operations in ((b"\x12", txn.then), (b"\x1a", txn.otherwise)):
        for operation in operations:
            tag, encode = _ENCODERS[type(operation)]
            content = encode(operation)
            size = _VARINTS[len(content)]
            parts += (branch_tag, _VARINTS[1 + len(size) + len(content)], tag, size, content)
    return b"".join(parts)


def encode_get(get: Get) -> bytes:
    """Encode a `RangeRequest`, which is linearizable by default."""
    request = b"\x0a%b%b" % (_VARINTS[len(get.key)], get.key)
    if get.end:
        request += b"\x12%b%b" % (_VARINTS[len(get.end)], get.end)
    if get.limit:
        request += b"\x18" + _VARINTS[get.limit]
    if get.revision:
        request += b"\x20" + _VARINTS[get.revision]
    if get.keys_only:
        request += b"\x40\x01"
    if get.count_only:
        request += b"\x48\x01"
    return request


def encode_compaction(revision: int) -> bytes:
    """Encode a `CompactionRequest`."""
    return b"\x08" + _VARINTS[revision]


def encode_authentication(user: str, password: str) -> bytes:
    """Encode an `AuthenticateRequest`."""
    name, secret = user.encode(), password.encode()
    return b"\x0a%b%b\x12%b%b" % (_VARINTS[len(name)], name, _VARINTS[len(secret)], secret)


def _encode_put(put: Put) -> bytes:
    key, value = put.key, put.value
    request = b"\x0a%b%b\x12%b%b" % (_VARINTS[len(key)], key, _VARINTS[len(value)], value)
    return request + b"\x18" + _VARINTS[put.lease] if put.lease else request


def _encode_put_if_absent(put: PutIfAbsent) -> bytes:
    """Encode a `PutIfAbsent` to the same bytes as the equivalent `KVTransaction`."""
    key = b"%b%b" % (_VARINTS[len(put.key)], put.key)
    compare = b"\x08\x00\x10\x01\x1a%b\x28\x00" % key  # create_revision == 0
    request = b"\x0a%b%b%b" % (
        _VARINTS[len(compare)],
        compare,
        _encode_put_operation(key, put.value),
    )
    if not put.extra_value:
        return request
    return request + _encode_put_operation(
        b"%b%b" % (_VARINTS[len(put.extra_key)], put.extra_key), put.extra_value
    )


def _encode_put_operation(key: bytes, value: bytes) -> bytes:
    """Encode a put in the success branch of a transaction. `key` includes its length prefix."""
    put = b"\x0a%b\x12%b%b" % (key, _VARINTS[len(value)], value)
    size = _VARINTS[len(put)]
    return b"\x12%b\x12%b%b" % (_VARINTS[1 + len(size) + len(put)], size, put)


def _encode_delete(delete: Delete) -> bytes:
    request = b"\x0a%b%b" % (_VARINTS[len(delete.key)], delete.key)
    return (
        request + b"\x12%b%b" % (_VARINTS[len(delete.end)], delete.end) if delete.end else request
    )


_ENCODERS: dict[type, tuple[bytes, Callable[[Any], bytes]]] = {
    Get: (b"\x0a", encode_get),
    Put: (b"\x12", _encode_put),
    Delete: (b"\x1a", _encode_delete),
    KVTransaction: (b"\x22", encode_txn),
    PutIfAbsent: (b"\x22", _encode_put_if_absent),
}

_COMPARE_TAGS = {
    CompareTarget.VERSION: 0x20,
    CompareTarget.CREATED: 0x28,
    CompareTarget.MODIFIED: 0x30,
}


def _encode_compare(compare: Compare) -> bytes:
    # `_value_` avoids the cost of `value`, a descriptor written in Python.
    relation, target, key = compare.relation._value_, compare.target, compare.key
    start = b"\x08%c\x10%c\x1a%b%b" % (relation, target._value_, _VARINTS[len(key)], key)
    if isinstance(compare.value, bytes):
        request = b"%b\x3a%b%b" % (start, _VARINTS[len(compare.value)], compare.value)
    else:
        request = b"%b%c%b" % (start, _COMPARE_TAGS[target], _VARINTS[compare.value])
    if compare.end:
        request += b"\x82\x04%b%b" % (_VARINTS[len(compare.end)], compare.end)
    return request
