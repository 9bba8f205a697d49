"""Mapping of the log's keys and key ranges to znodes. No I/O.

Names are hexadecimal and sort like the keys. Keys that begin with a timestamp, as ids do, are
grouped into bucket nodes of a few seconds each, so that a page can be read without listing the
whole table. Claims with a slash in their name share a bucket named after the part before it.
"""

from __future__ import annotations

from typing import NamedTuple

_ID_TABLES = (
    "record",
    "left",
    "claimed",
    "attempted",
    "run",
    "entry",
    "going",
    "ended",
    "awaiting",
)
BUCKET_DIGITS = {**dict.fromkeys(_ID_TABLES, 9), "ending": 11, "gone": 11}
"""Timestamp digits that name a bucket. It spans 4 seconds for ids, and otherwise 17 minutes."""
ATTEMPTS, CLAIMS = "attempt", "claim"
TABLES = (
    *BUCKET_DIGITS, ATTEMPTS, CLAIMS, "saga", "forgotten", "resource", "past", "incident", "word",
    "member", "part",
)  # fmt: skip
_LAZY_TABLES = ("holder", "wait")
"""Created on first use: earlier releases refuse to start a log under a prefix with such a node."""
NO_BUCKET = "-"


class ZnodeLocation(NamedTuple):
    """The path of a znode, and of the parent to create first; empty if the parent always exists."""

    node: str
    container: str = ""


class ZnodePaths:
    """Converts the keys below one log prefix to znode paths and back."""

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
        table_path, (low, high) = f"{self.root}/{table}", self.bounds(start, end)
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
