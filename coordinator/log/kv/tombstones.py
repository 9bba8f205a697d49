"""Tombstones of purged sagas, which prevent their ids from starting again.

`forgotten/ID` holds the tombstone, and the index `gone/TIME ID` orders them by end time.
"""

from __future__ import annotations

from collections import deque

import msgspec

from ...model import RunId, SagaStart
from ...stores.operations import Delete, Get, KVTransaction, Put
from ..codec import unpack_transaction
from ..journal import SagaRun
from ..rows import pack_id
from .store import KeyRange, Keyspace, LogStore, is_present

READ_AHEAD = 2_000
"""Keys per read from stores that list a whole directory to find its first keys."""


class PurgeBacklog:
    """The expired keys of an index by time, listed once for many batches.

    Another process may delete them meanwhile, so each deletion must compare its key.
    """

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._keys: deque[bytes] = deque()

    async def take(self, limit: int, since: bytes, before: bytes) -> list[bytes]:
        """Return up to `limit` of the first keys of the index from `since` to below `before`."""
        if (
            0 < limit <= len(self._keys)
            and since <= self._keys[0]
            and self._keys[limit - 1] < before
        ):
            return [self._keys.popleft() for _ in range(limit)]
        size = max(limit, READ_AHEAD) if limit and self._store.limits.emulates_ranges else limit
        (page,) = await self._store.read(Get(since, before, size, keys_only=True))
        keys = [pair.key for pair in page.pairs]
        # A short backlog is cheap to list again.
        self._keys = deque(keys[limit:] if len(keys) > READ_AHEAD // 4 else ())
        return keys[: limit or None]

    def discard(self) -> bool:
        """Drop the keys that were read ahead; return whether there were any."""
        had_keys = bool(self._keys)
        self._keys = deque()
        return had_keys


_TIME_BYTES = 8


class _TombstoneValue(msgspec.Struct, array_like=True, frozen=True):
    """The value of `forgotten/ID`. Later versions may add fields."""

    run: bytes
    definition: str
    body: bytes
    ended_ms: int


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_TombstoneValue)


def puts_for_run(saga_run: SagaRun, body: bytes, layout: Keyspace) -> tuple[Put, Put]:
    """Build the writes that store the tombstone of a purged run."""
    start = saga_run.start
    ended_ms = saga_run.ended_ms or 0
    return build_puts(start.saga, pack_id(start.run), start.definition, body, ended_ms, layout)


def build_puts(
    saga: str, run: bytes, definition: str, body: bytes, ended_ms: int, layout: Keyspace
) -> tuple[Put, Put]:
    """Build the writes of a tombstone and its index key."""
    tombstone = _TombstoneValue(run, definition, body, ended_ms)
    return (
        Put(layout.tombstones.key(saga.encode()), _encoder.encode(tombstone)),
        Put(layout.tombstones_by_age.key(_pack_time(ended_ms) + saga.encode()), b""),
    )


def _pack_time(ended_ms: int) -> bytes:
    return ended_ms.to_bytes(_TIME_BYTES, "big")


def decode(saga: str, value: bytes) -> SagaRun:
    """Decode a tombstone."""
    tombstone = _decoder.decode(value)
    run = RunId(unpack_transaction(tombstone.run))
    return SagaRun(
        SagaStart(saga, run, tombstone.definition, tombstone.body), 0, tombstone.ended_ms
    )


async def find(store: LogStore, saga: str) -> SagaRun | None:
    """Return the tombstone with this saga id, if any."""
    (pair,) = await store.read_keys(store.layout.tombstones.key(saga.encode()))
    return None if pair is None else decode(saga, pair.value)


async def has_more_than(store: LogStore, count: int) -> bool:
    """Return whether the log holds more than `count` tombstones, reading no further than that."""
    start, end = store.layout.tombstones_by_age
    while True:
        (page,) = await store.read(Get(start, end, READ_AHEAD, keys_only=True))
        count -= len(page.pairs)
        if count < 0 or not page.more:
            return count < 0
        start = page.pairs[-1].key + b"\0"


class TombstonePurger:
    """Purger of the tombstones of one open log."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._backlog = PurgeBacklog(store)

    async def purge(self, limit: int, since_ms: int, ended_before_ms: int) -> int:
        """Delete up to `limit` of the oldest tombstones that have expired."""
        store = self._store
        index = self._store.layout.tombstones_by_age
        expired = KeyRange(index.key(_pack_time(since_ms)), index.key(_pack_time(ended_before_ms)))
        keys = await self._backlog.take(limit, *expired)
        steps = [
            KVTransaction(
                (is_present(key),),
                (Delete(key), Delete(store.layout.tombstones.key(index.name(key)[_TIME_BYTES:]))),
            )
            for key in keys
        ]
        count = sum(outcome.succeeded for outcome in await store.write_all(steps, adds=False))
        if keys and not count and self._backlog.discard():
            return await self.purge(limit, since_ms, ended_before_ms)
        return count
