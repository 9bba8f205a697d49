"""Range listing in ZooKeeper, which can only list all children of a node.

A table has a bucket for every few seconds, so tens of thousands per day. Their names are cached.
The table's stat counts the children ever created, which shows whether the cache is complete.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from string import hexdigits
from typing import NamedTuple

from ..buckets import BUCKET_DIGITS, SMALL_TABLE, choose_batch
from ..evaluation import KeyRange
from . import messages
from .messages import (
    CLAIMS,
    NO_BUCKET,
    TABLES,
    Znode,
    ZnodePaths,
    ZooKeeperOperation,
)

ReadResponse = Znode | list[str] | None
ReadFunction = Callable[[Sequence[ZooKeeperOperation], float], Awaitable[list[ReadResponse]]]

_MAX_BATCH = 500
_PROBES = (range(-4, 12), range(12, 500))
"""Offsets from the newest cached bucket at which new buckets are probed, in two rounds."""


class _Buckets(NamedTuple):
    """The sorted buckets of a table as of its `stat`, and possibly some that were deleted."""

    names: list[str]
    stat: Znode


class RangeLister:
    """Finds the keys of ranges, at a cost that does not depend on the size of the table.

    Tables without buckets are the exception: they are listed whole.
    """

    def __init__(self, paths: ZnodePaths, read: ReadFunction) -> None:
        self._paths = paths
        self._read = read
        self._buckets: dict[str, _Buckets] = {}

    async def list_ranges(self, limits: Mapping[KeyRange, int], seconds: float) -> set[bytes]:
        """Return the keys of each range: all, or as many as its limit and one more."""
        nodes = {key_range: self._paths.find_parent(*key_range) for key_range in limits}
        listings: dict[str, list[str]] = {}
        await self._fetch(filter(None, nodes.values()), listings, seconds)
        keys: set[bytes] = set()
        for key_range, limit in limits.items():
            if (node := nodes[key_range]) is not None:
                keys.update(self.select(key_range, limit, node, listings[node]))
            elif table := self._paths.table_for_range(key_range[0]):
                keys.update(await self._walk(table, key_range, limit, listings, seconds))
            else:
                keys.update(await self._list_root(seconds))
        return keys

    def select(
        self, key_range: KeyRange, limit: int, node: str, names: Sequence[str]
    ) -> list[bytes]:
        """Return the keys of a range among the sorted children of a node."""
        table, _, bucket = node.removeprefix(f"{self._paths.root}/").partition("/")
        prefix = "" if bucket == NO_BUCKET else bucket
        first, end = (
            bisect_left(names, bound, key=lambda leaf: prefix + leaf)
            for bound in self._paths.bounds(*key_range)
        )
        end = min(end, first + limit + 1) if limit else end
        return [self._paths.key(table, bucket, leaf) for leaf in names[first:end]]

    async def _list_root(self, seconds: float) -> list[bytes]:
        """Return the keys outside all tables, which show whether the prefix is in use."""
        root = self._paths.root
        (names,) = await self._read([messages.children(root)], seconds)
        return [f"{root[1:]}/{name}".encode() for name in sort_names(names) if name not in TABLES]

    async def _fetch(
        self, nodes: Iterable[str], listings: dict[str, list[str]], seconds: float
    ) -> set[str]:
        """Add the children of nodes to `listings`; return the nodes that do not exist."""
        new = [node for node in dict.fromkeys(nodes) if node not in listings]
        responses = await self._read([messages.children(node) for node in new], seconds)
        listings.update(zip(new, map(sort_names, responses), strict=True))
        return {node for node, response in zip(new, responses, strict=True) if response is None}

    async def _walk(
        self,
        table: str,
        key_range: KeyRange,
        limit: int,
        listings: dict[str, list[str]],
        seconds: float,
    ) -> list[bytes]:
        """Read the buckets of a range in order, until they have yielded enough keys."""
        table_path = f"{self._paths.root}/{table}"
        low, high = self._paths.bounds(*key_range)
        cached = None
        unfiled = []
        if table == CLAIMS:
            await self._fetch([table_path, node := f"{table_path}/{NO_BUCKET}"], listings, seconds)
            unfiled = self.select(key_range, limit, node, listings[node])
            buckets = [name for name in listings[table_path] if name != NO_BUCKET]
        else:
            cached = await self._list_buckets(table, seconds)
            buckets = cached.names if cached else []
        first = index = bisect_left(buckets, True, key=lambda name: name >= low[: len(name)])
        end = bisect_right(buckets, high)
        keys: list[bytes] = []
        deleted: set[str] = set()
        while index < end and not (limit and len(keys) > limit):
            batch = choose_batch(index - first, len(keys), limit, _MAX_BATCH)
            nodes = [f"{table_path}/{name}" for name in buckets[index : min(index + batch, end)]]
            deleted |= await self._fetch(nodes, listings, seconds)
            for node in nodes:
                keys += self.select(key_range, limit, node, listings[node])
            index += len(nodes)
        if cached and deleted and self._buckets.get(table) is cached:
            remaining = [
                name for name in buckets[first:index] if f"{table_path}/{name}" not in deleted
            ]
            self._buckets[table] = _Buckets(
                buckets[:first] + remaining + buckets[index:], cached.stat
            )
        return sorted(keys + unfiled)[: limit + 1 if limit else None]

    async def _list_buckets(self, table: str, seconds: float) -> _Buckets | None:
        """Return the current buckets of a table, from the cache if that can be completed."""
        table_path = f"{self._paths.root}/{table}"
        buckets = self._buckets.get(table)
        current = None
        if buckets is not None and len(buckets.names) > SMALL_TABLE:
            current = await self._complete(table, buckets, seconds)
        if current is None:
            stat, names = await self._read(
                [messages.get(table_path), messages.children(table_path)], seconds
            )
            if not isinstance(stat, Znode):
                return None
            current = _Buckets(sort_names(names), stat)
        self._buckets[table] = current
        return current

    async def _complete(self, table: str, cached: _Buckets, seconds: float) -> _Buckets | None:
        """Add the buckets created since `cached`; return None unless all of them were found."""
        table_path = f"{self._paths.root}/{table}"
        (stat,) = await self._read([messages.get(table_path)], seconds)
        if not isinstance(stat, Znode) or stat.created != cached.stat.created:
            return None
        if stat.children_changed == cached.stat.children_changed:
            return cached
        if len(cached.names) > 2 * stat.children:  # mostly deleted by other processes
            return None
        if cached.names[-1].strip(hexdigits):  # made by another program
            return None
        expected = stat.children_created - cached.stat.children_created
        newest = int(cached.names[-1], 16)
        new: list[str] = []
        for offsets in _PROBES:
            if len(new) >= expected:
                break
            names = [f"{newest + offset:0{BUCKET_DIGITS[table]}x}" for offset in offsets]
            nodes = await self._read(
                [messages.get(f"{table_path}/{name}") for name in names], seconds
            )
            new += [
                name
                for name, node in zip(names, nodes, strict=True)
                if isinstance(node, Znode)
                and cached.stat.children_changed < node.created <= stat.children_changed
            ]
        if len(new) != expected:
            return None
        keep = bisect_left(cached.names, min(new)) if new else len(cached.names)
        return _Buckets(cached.names[:keep] + sorted({*cached.names[keep:], *new}), stat)


def sort_names(response: ReadResponse) -> list[str]:
    """Return the sorted children in a response; none if the node does not exist."""
    return sorted(response) if isinstance(response, list) else []
