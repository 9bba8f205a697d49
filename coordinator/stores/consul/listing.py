"""Range reads in Consul, which can only list or read everything below a prefix.

A table has a bucket for every few seconds, and listing them makes the server visit all its keys.
For a large table the reader remembers where the keys began. It verifies that nothing lies before
that position, which costs little, and lists only the buckets that follow it closely.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing
from itertools import groupby, islice
from typing import Any

from ..ranges import SMALL_TABLE, choose_batch
from ..snapshot import KeyRange
from .keys import BUCKET_DIGITS, ConsulKeyCodec

_DIGITS = "0123456789abcdef"
_SLICED = ("ending", "gone")
"""Tables whose buckets span 17 minutes. They are read in 16 slices, by the next digit."""
_WINDOWS = (2, 2, 3, 3)
"""Digits that successive listings leave open, before the whole table is listed."""
_MAX_BATCH = 64


class BucketReader:
    """Reads ranges that span several buckets, at a cost independent of the size of the table.

    Args:
        names: The names of the log's keys.
        list_names: Returns the names that begin with a prefix, each up to its next slash.
        read_trees: Returns the entries whose names begin with any of several prefixes.
    """

    def __init__(
        self,
        names: ConsulKeyCodec,
        list_names: Callable[[str, float], Awaitable[list[str]]],
        read_trees: Callable[[Sequence[str], float], Awaitable[dict[str, Any]]],
    ) -> None:
        self._names = names
        self._list_names = list_names
        self._read_trees = read_trees
        self._first_buckets: dict[str, str] = {}
        """For each large table, the bucket before which it was empty when last read."""

    async def read(self, key_range: KeyRange, limit: int, seconds: float) -> dict[str, Any]:
        """Return the entries of a range by name: all, or as many as `limit` and one more."""
        table = self._names.table(key_range[0])
        table_path = f"{self._names.root}{table}/"
        start, end = map(self._names.encode_prefix, key_range)
        low = start.removeprefix(table_path).replace("/", "")
        high = end.removeprefix(table_path).replace("/", "") if end.startswith(table_path) else "~"
        slices = len(_DIGITS) if table in _SLICED else 1
        selected: dict[str, Any] = {}
        count = 0
        async with aclosing(self._list_buckets(table, low, high, seconds)) as listings:
            async for buckets in listings:
                pieces = _slice(buckets, low, high) if slices > 1 else iter(buckets)
                while True:
                    # An empty slice says nothing about the density of the rest of its bucket.
                    known = count if selected or count >= slices else 0
                    batch = choose_batch(known, len(selected), limit, _MAX_BATCH * slices)
                    if not (part := list(islice(pieces, batch))):
                        break
                    count += len(part)
                    entries = await self._read_trees(
                        [table_path + n for n in _merge(part)], seconds
                    )
                    for name in sorted(entries):
                        if start <= name < end and self._names.is_log_key(name):
                            selected[name] = entries[name]
                            if limit and len(selected) > limit:
                                return selected
        return selected

    async def _list_buckets(
        self, table: str, low: str, high: str, seconds: float
    ) -> AsyncGenerator[list[str], None]:
        """Yield the buckets between two hexadecimal bounds in order, a listing at a time."""
        table_path, size = f"{self._names.root}{table}/", BUCKET_DIGITS[table]
        position, first_bucket = low[:size], self._first_buckets.get(table)
        is_at_start = first_bucket is not None and position <= first_bucket
        if first_bucket is not None and is_at_start:
            first_bucket = first_bucket[: size - _WINDOWS[0]]
            if await self._read_trees(
                [table_path + n for n in _prefixes_below(first_bucket)], seconds
            ):
                first_bucket = None
            else:
                position = max(position, first_bucket.ljust(size, "0"))
        for open_digits in () if first_bucket is None else _WINDOWS:
            if position > high:
                return
            window = position.ljust(size, "0")[: size - open_digits]
            buckets = await self._list(table_path, window, seconds)
            following = f"{int(window, 16) + 1:0{len(window)}x}".ljust(size, "0")
            if is_at_start:
                self._first_buckets[table] = window.ljust(size, "0") if buckets else following
                is_at_start = not buckets
            yield [name for name in buckets if position <= name <= high]
            if window == "f" * len(window):
                return
            position = following
        if position <= high:
            buckets = await self._list(table_path, "", seconds)
            if len(buckets) > SMALL_TABLE and re.fullmatch(f"[0-9a-f]{{{size}}}", buckets[0]):
                self._first_buckets[table] = buckets[0]
            else:
                self._first_buckets.pop(table, None)
            yield [name for name in buckets if position <= name <= high]

    async def _list(self, table_path: str, prefix: str, seconds: float) -> list[str]:
        names = await self._list_names(table_path + prefix, seconds)
        return sorted(name[len(table_path) :].rstrip("/") for name in names if name != table_path)


def _prefixes_below(digits: str) -> list[str]:
    """Return prefixes that together cover exactly the hexadecimal names before `digits`."""
    return [
        digits[:index] + lower
        for index, digit in enumerate(digits)
        for lower in _DIGITS[: _DIGITS.index(digit)]
    ]


def _slice(buckets: Sequence[str], low: str, high: str) -> Iterator[str]:
    for bucket in buckets:
        if bucket.endswith("."):  # a key that is too short for a bucket
            yield bucket
            continue
        for digit in _DIGITS:
            if low[: len(bucket) + 1] <= bucket + digit <= high:
                yield f"{bucket}/{digit}"


def _merge(pieces: Sequence[str]) -> Iterator[str]:
    """Replace all 16 slices of a bucket by the bucket."""
    for bucket, group in groupby(pieces, lambda piece: piece.partition("/")[0]):
        slices = list(group)
        yield from [bucket] if len(slices) == len(_DIGITS) else slices
