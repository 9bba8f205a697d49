"""The few ZooKeeper messages that a decision log needs, and the znode paths of its keys. No I/O.

Existing libraries either use threads or cannot read several nodes from one snapshot. The constants
are from `ZooDefs.java` in ZooKeeper's repository.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from ..buckets import BUCKET_DIGITS

NO_NODE = -101
NO_AUTH = -102
BAD_VERSION = -103
NODE_EXISTS = -110
NOT_EMPTY = -111
QUOTA_EXCEEDED = -125
AUTH_FAILED = -115
UNIMPLEMENTED = -6
PING_XID = -2
AUTH_XID = -4

_CREATE = 1
_DELETE = 2
_GET = 4
_SET = 5
_GET_ACL = 6
_CHILDREN = 8
_PING = 11
_CHECK = 13
_MULTI = 14
_CONTAINER = 19
_MULTI_READ = 22
_AUTH = 100
_ERROR = -1
_CONTAINER_FLAG = 4
_ALL = 31
_READ_AND_CREATE = 5
_STAT = struct.Struct(">qqqqiiiqiiq")
_MULTI_HEADER = struct.Struct(">i?i")


class ReadFailed(Exception):
    """One read of a multiRead failed, for another reason than a missing node."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class ZooKeeperOperation(NamedTuple):
    """A request, or one of several in a multi."""

    kind: int
    body: bytes


class Znode(NamedTuple):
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


def encode_buffer(value: bytes) -> bytes:
    """Prefix bytes with their length."""
    return struct.pack(">i", len(value)) + value


OPEN_ACL = struct.pack(">ii", 1, _ALL) + encode_buffer(b"world") + encode_buffer(b"anyone")
CREATOR_ACL = struct.pack(">ii", 1, _ALL) + encode_buffer(b"auth") + encode_buffer(b"")
"""Access for the authenticated user only."""
SHARED_PARENT_ACL = (
    struct.pack(">i", 2) + CREATOR_ACL[4:] + struct.pack(">i", _READ_AND_CREATE) + OPEN_ACL[8:]
)
"""All permissions for the creator. Other users may list the children and add their own."""


def connect(last_zxid: int, milliseconds: int) -> bytes:
    """Encode the request for a new session, from a client that has seen up to `last_zxid`."""
    return encode_buffer(
        struct.pack(">iqiq", 0, last_zxid, milliseconds, 0) + encode_buffer(bytes(16)) + b"\0"
    )


def request(xid: int, operation: ZooKeeperOperation) -> bytes:
    return encode_buffer(struct.pack(">ii", xid, operation.kind) + operation.body)


def ping() -> bytes:
    return request(PING_XID, ZooKeeperOperation(_PING, b""))


def log_in(user: str, password: str) -> bytes:
    body = (
        struct.pack(">i", 0)
        + encode_buffer(b"digest")
        + encode_buffer(f"{user}:{password}".encode())
    )
    return request(AUTH_XID, ZooKeeperOperation(_AUTH, body))


def create(path: str, value: bytes, acl: bytes) -> ZooKeeperOperation:
    return ZooKeeperOperation(
        _CREATE, encode_buffer(path.encode()) + encode_buffer(value) + acl + struct.pack(">i", 0)
    )


def container(path: str, acl: bytes) -> ZooKeeperOperation:
    """Create a container node, which the server deletes when its last child is deleted."""
    flags = struct.pack(">i", _CONTAINER_FLAG)
    return ZooKeeperOperation(
        _CONTAINER, encode_buffer(path.encode()) + encode_buffer(b"") + acl + flags
    )


def get_acl(path: str) -> ZooKeeperOperation:
    return ZooKeeperOperation(_GET_ACL, encode_buffer(path.encode()))


def is_shared(response: bytes) -> bool:
    """Return whether the ACL in a response lets any client list and create children."""
    offset = 4
    granted = 0
    for _ in range(_read_int(response, 0)):
        permissions = _read_int(response, offset)
        start = offset + 4
        offset = start + 4 + _read_int(response, start)
        offset += 4 + _read_int(response, offset)
        if response[start:offset] == OPEN_ACL[8:]:
            granted |= permissions
    return granted & _READ_AND_CREATE == _READ_AND_CREATE


def delete(path: str, version: int = -1) -> ZooKeeperOperation:
    return ZooKeeperOperation(_DELETE, encode_buffer(path.encode()) + struct.pack(">i", version))


def put(path: str, value: bytes, version: int) -> ZooKeeperOperation:
    return ZooKeeperOperation(
        _SET, encode_buffer(path.encode()) + encode_buffer(value) + struct.pack(">i", version)
    )


def check(path: str, version: int = -1) -> ZooKeeperOperation:
    return ZooKeeperOperation(_CHECK, encode_buffer(path.encode()) + struct.pack(">i", version))


def get(path: str) -> ZooKeeperOperation:
    return ZooKeeperOperation(_GET, encode_buffer(path.encode()) + b"\0")


def children(path: str) -> ZooKeeperOperation:
    return ZooKeeperOperation(_CHILDREN, encode_buffer(path.encode()) + b"\0")


def multi(operations: Sequence[ZooKeeperOperation], *, reads: bool = False) -> ZooKeeperOperation:
    """Combine operations into an atomic multi, or reads into a multiRead from one snapshot."""
    parts = [
        _MULTI_HEADER.pack(operation.kind, False, -1) + operation.body for operation in operations
    ]
    body = b"".join((*parts, _MULTI_HEADER.pack(-1, True, -1)))
    return ZooKeeperOperation(_MULTI_READ if reads else _MULTI, body)


def decode_multi_errors(response: bytes) -> Iterator[int]:
    """Yield the error code of each operation of a multi; 0 for those before the first failure."""
    offset = 0
    while True:
        kind, is_last, error = _MULTI_HEADER.unpack_from(response, offset)
        offset += _MULTI_HEADER.size
        if is_last:
            return
        yield error if kind == _ERROR else 0
        if kind == _ERROR:
            offset += 4
        elif kind in (_CREATE, _CONTAINER):
            offset += 4 + _read_int(response, offset)
        elif kind == _SET:
            offset += _STAT.size


def decode_multi_read(response: bytes) -> Iterator[Znode | list[str] | None]:
    """Yield the result of each read of a multiRead; None for a missing node.

    Raises `ReadFailed` for any other error.
    """
    offset = 0
    while True:
        kind, is_last, _ = _MULTI_HEADER.unpack_from(response, offset)
        offset += _MULTI_HEADER.size
        if is_last:
            return
        if kind == _ERROR:
            if (code := _read_int(response, offset)) != NO_NODE:
                raise ReadFailed(code)
            offset += 4
            yield None
        elif kind == _GET:
            size = max(_read_int(response, offset), 0)
            data = response[offset + 4 : offset + 4 + size]
            offset += 4 + size
            created, modified, _, _, version, changes, *_, count, zxid = _STAT.unpack_from(
                response, offset
            )
            offset += _STAT.size
            # The stat counts creations and deletions together.
            yield Znode(data, created, modified, version, count, (changes + count) // 2, zxid)
        else:
            names, offset = _decode_names(response, offset)
            yield names


def _decode_names(response: bytes, offset: int) -> tuple[list[str], int]:
    count = _read_int(response, offset)
    offset += 4
    names = []
    for _ in range(count):
        size = _read_int(response, offset)
        names.append(response[offset + 4 : offset + 4 + size].decode())
        offset += 4 + size
    return names, offset


def _read_int(response: bytes, offset: int) -> int:
    size: int = struct.unpack_from(">i", response, offset)[0]
    return size


# Mapping of the log's keys and key ranges to znodes.

ATTEMPTS = "attempt"
CLAIMS = "claim"
DUE = "due"
"""A table with buckets that is created on first use, like `_LAZY_TABLES`."""
TABLES = (
    *(table for table in BUCKET_DIGITS if table != DUE), ATTEMPTS, CLAIMS, "saga", "forgotten",
    "resource", "past", "incident", "word", "member", "part",
)  # fmt: skip
_LAZY_TABLES = ("holder", "wait")
"""Created on first use, because an existing log may lack them."""
NO_BUCKET = "-"


class ZnodeLocation(NamedTuple):
    """The path of a znode, and of the parent to create first; empty if the parent always exists."""

    node: str
    container: str = ""


class ZnodePaths:
    """Converts the keys below one log prefix to znode paths and back.

    Names are hexadecimal and sort like the keys. Keys that begin with a timestamp, as ids do, are
    grouped into bucket nodes of a few seconds each, so that a page can be read without listing the
    whole table. Claims with a slash in their name share a bucket named after the part before it.
    """

    def __init__(self, prefix: str) -> None:
        self.root = f"/{prefix}"
        self._start = f"{prefix}/".encode()

    def locate(self, key: bytes) -> ZnodeLocation:
        """Return the location of a key's znode."""
        table, slash, name = self._split(key)
        if not slash:
            return ZnodeLocation(f"{self.root}/{table}")
        bucket, leaf = _split_bucket(table, name)
        table_path = f"{self.root}/{table}"
        if table in _LAZY_TABLES:
            return ZnodeLocation(f"{table_path}/{leaf}", table_path)
        return (
            ZnodeLocation(f"{table_path}/{bucket}/{leaf}", f"{table_path}/{bucket}")
            if bucket
            else ZnodeLocation(f"{table_path}/{leaf}")
        )

    def key(self, table: str, bucket: str, leaf: str) -> bytes:
        """Return the key of a listed znode."""
        digits = leaf if bucket == NO_BUCKET else bucket + leaf
        return self._start + table.encode() + b"/" + bytes.fromhex(digits)

    def table_for_range(self, start: bytes) -> str:
        """Return the table of the range that begins at `start`; empty if it spans all tables."""
        table, slash, _ = self._split(start)
        return table if slash else ""

    def bounds(self, start: bytes, end: bytes) -> tuple[str, str]:
        """Return the bounds of a range within one table, to compare hexadecimal names with."""
        table, _, low = self._split(start)
        end_table, _, high = self._split(end)
        return low.hex(), high.hex() if end_table == table else "~"

    def find_parent(self, start: bytes, end: bytes) -> str | None:
        """Return the node whose children include a whole range, or None if there are several."""
        table = self.table_for_range(start)
        table_path = f"{self.root}/{table}"
        (low, high) = self.bounds(start, end)
        if size := BUCKET_DIGITS.get(table):
            is_single_bucket = len(low) >= size and low[:size] == high[:size]
            return f"{table_path}/{low[:size]}" if is_single_bucket else None
        if table == CLAIMS:
            # The name that ends with the slash is elsewhere, but no step of a saga has that one.
            before, slash, _ = bytes.fromhex(low).partition(b"/")
            is_single_bucket = bool(slash) and high <= (before + b"0").hex()
            return f"{table_path}/{(before + slash).hex()}" if is_single_bucket else None
        return table_path if table else None

    def _split(self, key: bytes) -> tuple[str, bytes, bytes]:
        table, slash, name = key.removeprefix(self._start).partition(b"/")
        return table.decode(errors="replace"), slash, name


def _split_bucket(table: str, name: bytes) -> tuple[str, str]:
    """Return the bucket of a key's name, and the name of its znode within that bucket."""
    digits = name.hex()
    if size := BUCKET_DIGITS.get(table):
        return digits[:size], digits[size:]
    if table == CLAIMS:
        before, slash, after = name.partition(b"/")
        return ((before + slash).hex(), after.hex()) if slash and after else (NO_BUCKET, digits)
    return "", digits
