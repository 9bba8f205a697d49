"""Let polls skip the deleted keys of `left/`, `going/` and `due/` behind an old snapshot.

While PostgreSQL has a snapshot open, a range read visits every key that was deleted since. These
keys begin with a time, and new ones are recent. A *gap* is a past period in which an index had no
key at the last *rewind*, a listing that skips nothing. Polls read around the gaps.

One lower bound would not do. A saga that waits would hold it back, or else be missed when it wakes
and `due/` lists it under its old id. That part of `due/` therefore has the gaps of `going/`.

A late writer or a wrong clock can still put a key into a gap. The next rewind finds it, after at
most `REWIND_SECONDS`, or as soon as a member ends. Writers take no part, so any release may write.
A poll therefore only finds work, and must never be taken as proof that a key is absent.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from heapq import nlargest
from itertools import chain, islice, pairwise
from math import inf
from typing import NamedTuple

from msgspec.structs import replace

from ...runtime.scheduling import bind_clock, system_ms
from ...stores.operations import Get, GetResult, KeyValue
from ..polls import poll_epoch
from .store import KeyRange, LogStore

REWIND_SECONDS = 10.0
"""Half of the 20 seconds in which a healthy member must do the work that others fail at (I6)."""
SNAPSHOT_CHECK_SECONDS = 30.0
RECENT_MS = 60_000
"""Gaps end this long ago, since an id is chosen before its transaction runs."""
LOOKBACK_MS = 24 * 3600 * 1000
"""Gaps begin at most this long before the snapshot was noticed."""
MAX_GAPS = 8
MAX_LISTED = 1000
"""An index has no gaps after this many keys."""

_ID_TIME_BYTES = 6
_DUE_TIME_BYTES = 8


class IndexGaps:
    """The gaps that one process knows in the indexes of an open log.

    Args:
        store: The log.
        detect_old_snapshot: Returns whether a snapshot has been open since its previous call.

    Attributes:
        purged: The id below which some ranges were found empty, by the id at which that search
            began and those ranges. Kept for as long as the old snapshot.
    """

    def __init__(self, store: LogStore, detect_old_snapshot: Callable[[], Awaitable[bool]]) -> None:
        self.has_old_snapshot = False
        self.purged: dict[tuple[bytes, tuple[KeyRange, ...]], bytes] = {}
        self._store = store
        self._detect_old_snapshot = detect_old_snapshot
        self._clock = bind_clock(asyncio.get_running_loop())
        self._checked_at = self._clock()
        self._since_ms = system_ms() - LOOKBACK_MS
        layout = store.layout
        by_due_time = _TimeIndex(layout.due.start, _DUE_TIME_BYTES)
        without_due_time = _TimeIndex(by_due_time.key(0), _ID_TIME_BYTES)
        self._groups = (
            _IndexGroup(_TimeIndex(layout.pending.start, _ID_TIME_BYTES)),
            _IndexGroup(_TimeIndex(layout.active_runs.start, _ID_TIME_BYTES), without_due_time),
            _IndexGroup(by_due_time),
        )

    async def find_gaps(self, gets: Sequence[Get]) -> list[KeyRange]:
        """Return the sorted gaps that the reads may skip. Rewind their indexes first, if due."""
        epoch = poll_epoch.get()
        if epoch is None:
            return []
        if self._clock() - self._checked_at >= SNAPSHOT_CHECK_SECONDS:
            await self._check_snapshots()
        if not self.has_old_snapshot:
            return []
        first_ms = max(self._since_ms, 1)
        end_ms = max(system_ms() - RECENT_MS, first_ms)
        gaps = []
        for group in self._groups:
            if any(group.overlaps(get, first_ms, end_ms) for get in gets):
                async with group.rewinding:
                    now = self._clock()
                    if epoch > group.epoch or now - group.rewound_at >= REWIND_SECONDS:
                        await self._rewind(group, first_ms, end_ms)
                        group.epoch = max(epoch, group.epoch)
                        group.rewound_at = now
                gaps += group.gaps
        return sorted(gaps)

    async def read(self, gets: Sequence[Get], gaps: Sequence[KeyRange]) -> list[GetResult]:
        """Read ranges on one snapshot, without their gaps."""
        splits = [split_read(get, gaps) for get in gets]
        results = iter(await self._store.read(*chain.from_iterable(splits)))
        return [
            join_results(get, islice(results, len(parts)))
            for get, parts in zip(gets, splits, strict=True)
        ]

    async def _check_snapshots(self) -> None:
        self._checked_at = self._clock()
        self.has_old_snapshot = await self._detect_old_snapshot()
        if not self.has_old_snapshot:
            self._since_ms = system_ms() - LOOKBACK_MS
            self.purged.clear()

    async def _rewind(self, group: _IndexGroup, first_ms: int, end_ms: int) -> None:
        listed = group.indexes[0]
        get = Get(listed.key(first_ms), listed.key(end_ms), MAX_LISTED, keys_only=True)
        (page,) = await self._store.read(get)
        times = [first_ms - 1, *(listed.parse_ms(pair.key) for pair in page.pairs)]
        group.gaps = [
            KeyRange(index.key(start), index.key(end))
            for start, end in choose_gaps(times if page.more else [*times, end_ms], end_ms)
            for index in group.indexes
        ]


class _IndexGroup:
    """Indexes that have the gaps of the first one. A poll waits for no other group's rewind."""

    def __init__(self, *indexes: _TimeIndex) -> None:
        self.indexes = indexes
        self.gaps: list[KeyRange] = []
        self.epoch = 0
        self.rewound_at = -inf
        self.rewinding = asyncio.Lock()

    def overlaps(self, get: Get, first_ms: int, end_ms: int) -> bool:
        return any(
            get.key < index.key(end_ms) and index.key(first_ms) < get.end for index in self.indexes
        )


class _TimeIndex(NamedTuple):
    """The keys in which `prefix` is followed by a time of `width` bytes."""

    prefix: bytes
    width: int

    def key(self, unix_ms: int) -> bytes:
        return self.prefix + unix_ms.to_bytes(self.width, "big")

    def parse_ms(self, key: bytes) -> int:
        time = key.removeprefix(self.prefix)[: self.width]
        return int.from_bytes(time.ljust(self.width, b"\0"), "big")


def choose_gaps(times: Sequence[int], end_ms: int) -> list[tuple[int, int]]:
    """Return the half-open periods between sorted times that are longest for their age.

    An older period is more likely to precede the snapshot, and then has no deleted keys.
    """

    def weigh(gap: tuple[int, int]) -> float:
        start, end = gap
        return (end - start) / (end_ms + RECENT_MS - start)

    gaps = [(before + 1, after) for before, after in pairwise(times) if before + 1 < after]
    return nlargest(MAX_GAPS, gaps, key=weigh)


def split_read(get: Get, gaps: Sequence[KeyRange]) -> list[Get]:
    """Return at least one read, which together cover a range without the sorted `gaps`."""
    parts = []
    start = get.key
    for gap in gaps:
        if start < gap.end and gap.start < get.end:
            if start < gap.start:
                parts.append(replace(get, key=start, end=gap.start))
            start = min(gap.end, get.end)
    return [*parts, replace(get, key=start)]


def join_results(get: Get, results: Iterable[GetResult]) -> GetResult:
    """Combine the results of `split_read`."""
    parts = list(results)
    if get.count_only:
        return GetResult((), sum(part.count for part in parts), False)
    pairs: list[KeyValue] = []
    for part in parts:
        pairs += part.pairs
        if part.more or 0 < get.limit < len(pairs):
            return GetResult(tuple(pairs[: get.limit]), len(pairs), True)
    return GetResult(tuple(pairs), len(pairs), False)
