"""The number of saga tombstones, maintained without counting all of them.

The key `id-count` divides the index `gone/` into consecutive segments, each with its last key and
its size. Ids are added at the end of the index and deleted from its beginning, so only the new ids
and the first segment are ever counted. Deletions leave the sum too high until that is recounted.
"""

from __future__ import annotations

import time
from contextlib import suppress

import msgspec

from ...errors import LogFull
from ...stores.operations import Get, KVTransaction, Put
from .keyspace import is_unchanged
from .store import LogStore

SEGMENT_SIZE = 2_000
COUNT_PAGE_SIZE = 1_000
"""Ids counted in one read. Ids that an earlier release left are counted at one page per call."""


class _Segment(msgspec.Struct, array_like=True):
    last: bytes
    size: int


_EMPTY = msgspec.msgpack.encode([])
_decoder = msgspec.msgpack.Decoder(list[_Segment])


async def count_surplus(store: LogStore, maximum: int, *, added: int, expired: bytes) -> int:
    """Return by how many the kept ids are known to exceed `maximum`.

    Args:
        store: The log.
        maximum: The number of ids that may be kept.
        added: At most this many ids were added by this process since its last call.
        expired: The key of the index below which ids are deleted by age.
    """
    key, index = store.layout.id_count, store.layout.tombstones_by_age
    (stored,) = await store.read_keys(key)
    segments: list[_Segment] = []
    with suppress(msgspec.DecodeError):  # a damaged count is rebuilt
        segments = _decoder.decode(stored.value) if stored else []
    await _count_new_ids(store, segments, 1 + added // COUNT_PAGE_SIZE)
    while segments:
        end = index.key(segments[0].last + b"\0")
        if end > expired and sum(segment.size for segment in segments) <= maximum:
            break
        (first,) = await store.read(Get(index.start, end, count_only=True))
        segments[0].size = first.count
        if first.count:
            break
        del segments[0]
    value = msgspec.msgpack.encode(segments)
    if value != (stored.value if stored else _EMPTY):
        with suppress(LogFull):  # the next call counts them again
            await store.write(KVTransaction((is_unchanged(key, stored),), (Put(key, value),)))
    return max(sum(segment.size for segment in segments) - maximum, 0)


async def _count_new_ids(store: LogStore, segments: list[_Segment], pages: int) -> None:
    index = store.layout.tombstones_by_age
    # An id from a clock that was ahead must not hide those that are added before it.
    end = index.key((time.time_ns() // 1_000_000).to_bytes(8, "big"))
    for _ in range(pages):
        start = index.key(segments[-1].last + b"\0") if segments else index.start
        if start >= end:
            return
        (page,) = await store.read(Get(start, end, COUNT_PAGE_SIZE, keys_only=True))
        if page.pairs:
            size = len(page.pairs)
            if segments and segments[-1].size + size <= SEGMENT_SIZE:
                size += segments.pop().size
            segments.append(_Segment(index.name(page.pairs[-1].key), size))
        if not page.more:
            return
