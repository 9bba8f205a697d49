"""Encoding and decoding of the few ZooKeeper messages that a decision log needs. No I/O.

Existing libraries either use threads or cannot read several nodes from one snapshot. The constants
are from `ZooDefs.java` in ZooKeeper's repository.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

NO_NODE, NO_AUTH, BAD_VERSION = -101, -102, -103
NODE_EXISTS, NOT_EMPTY, QUOTA_EXCEEDED = -110, -111, -125
AUTH_FAILED = -115
UNIMPLEMENTED = -6
PING_XID, AUTH_XID = -2, -4

_CREATE, _DELETE, _GET, _SET, _GET_ACL, _CHILDREN = 1, 2, 4, 5, 6, 8
_PING, _CHECK, _MULTI, _CONTAINER, _MULTI_READ, _AUTH = 11, 13, 14, 19, 22, 100
_ERROR = -1
_CONTAINER_FLAG = 4
_ALL, _READ_AND_CREATE = 31, 5
_STAT = struct.Struct(">qqqqiiiqiiq")
_HEAD = struct.Struct(">i?i")


class ReadFailed(Exception):
    """One read of a multiRead failed, for another reason than a missing node."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class Operation(NamedTuple):
    """A request, or one of several in a multi."""

    kind: int
    body: bytes


class Node(NamedTuple):
    """The data and stat of a znode."""

    data: bytes
    created: int
    modified: int
    version: int
    children: int = 0
    children_created: int = 0
    """How many children were ever created."""
    children_changed: int = 0
    """The zxid of the last creation or deletion of a child."""


def text(value: bytes) -> bytes:
    """Prefix bytes with their length."""
    return struct.pack(">i", len(value)) + value


ANYBODY = struct.pack(">ii", 1, _ALL) + text(b"world") + text(b"anyone")
CREATOR = struct.pack(">ii", 1, _ALL) + text(b"auth") + text(b"")
"""Access for the authenticated user only."""
SHARED_PARENT = (
    struct.pack(">i", 2) + CREATOR[4:] + struct.pack(">i", _READ_AND_CREATE) + ANYBODY[8:]
)
"""All rights for the creator. Other users may list the children and add their own."""


def connect(last_zxid: int, milliseconds: int) -> bytes:
    """Encode the request for a new session, from a client that has seen up to `last_zxid`."""
    return text(struct.pack(">iqiq", 0, last_zxid, milliseconds, 0) + text(bytes(16)) + b"\0")


def request(xid: int, operation: Operation) -> bytes:
    return text(struct.pack(">ii", xid, operation.kind) + operation.body)


def ping() -> bytes:
    return request(PING_XID, Operation(_PING, b""))


def log_in(user: str, password: str) -> bytes:
    body = struct.pack(">i", 0) + text(b"digest") + text(f"{user}:{password}".encode())
    return request(AUTH_XID, Operation(_AUTH, body))


def create(path: str, value: bytes, acl: bytes) -> Operation:
    return Operation(_CREATE, text(path.encode()) + text(value) + acl + struct.pack(">i", 0))


def container(path: str, acl: bytes) -> Operation:
    """Create a container node, which the server deletes when its last child is deleted."""
    flags = struct.pack(">i", _CONTAINER_FLAG)
    return Operation(_CONTAINER, text(path.encode()) + text(b"") + acl + flags)


def get_acl(path: str) -> Operation:
    return Operation(_GET_ACL, text(path.encode()))


def is_shared(response: bytes) -> bool:
    """Return whether the ACL in a response lets any client list and create children."""
    offset, granted = 4, 0
    for _ in range(_size(response, 0)):
        permissions, start = _size(response, offset), offset + 4
        offset = start + 4 + _size(response, start)
        offset += 4 + _size(response, offset)
        if response[start:offset] == ANYBODY[8:]:
            granted |= permissions
    return granted & _READ_AND_CREATE == _READ_AND_CREATE


def delete(path: str, version: int = -1) -> Operation:
    return Operation(_DELETE, text(path.encode()) + struct.pack(">i", version))


def put(path: str, value: bytes, version: int) -> Operation:
    return Operation(_SET, text(path.encode()) + text(value) + struct.pack(">i", version))


def check(path: str, version: int = -1) -> Operation:
    return Operation(_CHECK, text(path.encode()) + struct.pack(">i", version))


def get(path: str) -> Operation:
    return Operation(_GET, text(path.encode()) + b"\0")


def children(path: str) -> Operation:
    return Operation(_CHILDREN, text(path.encode()) + b"\0")


def together(operations: Sequence[Operation], *, reads: bool = False) -> Operation:
    """Combine operations into an atomic multi, or reads into a multiRead from one snapshot."""
    parts = [_HEAD.pack(operation.kind, False, -1) + operation.body for operation in operations]
    body = b"".join((*parts, _HEAD.pack(-1, True, -1)))
    return Operation(_MULTI_READ if reads else _MULTI, body)


def errors(response: bytes) -> Iterator[int]:
    """Yield the error code of each operation of a multi; 0 for those before the first failure."""
    offset = 0
    while True:
        kind, is_last, error = _HEAD.unpack_from(response, offset)
        offset += _HEAD.size
        if is_last:
            return
        yield error if kind == _ERROR else 0
        if kind == _ERROR:
            offset += 4
        elif kind in (_CREATE, _CONTAINER):
            offset += 4 + _size(response, offset)
        elif kind == _SET:
            offset += _STAT.size


def found(response: bytes) -> Iterator[Node | list[str] | None]:
    """Yield the result of each read of a multiRead; None for a missing node.

    Raises `ReadFailed` for any other error.
    """
    offset = 0
    while True:
        kind, is_last, _ = _HEAD.unpack_from(response, offset)
        offset += _HEAD.size
        if is_last:
            return
        if kind == _ERROR:
            if (code := _size(response, offset)) != NO_NODE:
                raise ReadFailed(code)
            offset += 4
            yield None
        elif kind == _GET:
            size = max(_size(response, offset), 0)
            data = response[offset + 4 : offset + 4 + size]
            offset += 4 + size
            created, modified, _, _, version, changes, *_, count, zxid = _STAT.unpack_from(
                response, offset
            )
            offset += _STAT.size
            # The stat counts creations and deletions together.
            yield Node(data, created, modified, version, count, (changes + count) // 2, zxid)
        else:
            names, offset = _names(response, offset)
            yield names


def _names(response: bytes, offset: int) -> tuple[list[str], int]:
    count = _size(response, offset)
    offset += 4
    names = []
    for _ in range(count):
        size = _size(response, offset)
        names.append(response[offset + 4 : offset + 4 + size].decode())
        offset += 4 + size
    return names, offset


def _size(response: bytes, offset: int) -> int:
    size: int = struct.unpack_from(">i", response, offset)[0]
    return size
