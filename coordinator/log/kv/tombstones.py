"""Tombstones of purged sagas, which prevent their ids from starting again.

`forgotten/ID` holds the tombstone, and the index `gone/TIME ID` orders them by end time.
"""

from __future__ import annotations

import msgspec

from ...model import RunId, SagaStart
from ...stores.operations import Delete, Get, KVTransaction, Put
from ..codec import unpack_transaction
from ..journal import SagaRun
from ..rows import pack_id
from .backlog import PurgeBacklog
from .keyspace import Keyspace, is_present
from .store import LogStore
from .tombstone_count import count_surplus

MAX_TOMBSTONES = 1_000_000
"""Above this number the oldest are deleted early. etcd rejects writes beyond a few gigabytes."""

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
    start, ended_ms = saga_run.start, saga_run.ended_ms or 0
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


class TombstonePurger:
    """Purger of the tombstones of one open log.

    Attributes:
        added: Upper bound of the tombstones that this process has added since it last counted them.
    """

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self._backlog = PurgeBacklog(store, store.layout.tombstones_by_age)
        self.added = 0

    async def purge(self, limit: int, ended_before_ms: int) -> int:
        """Delete up to `limit` of the oldest tombstones that expired or exceed `MAX_TOMBSTONES`."""
        store, index = self._store, self._store.layout.tombstones_by_age
        expired = index.key(_pack_time(ended_before_ms))
        keys = await self._backlog.take(limit, expired)
        if len(keys) < limit:  # otherwise the caller calls again
            added, self.added = self.added, 0
            surplus = await count_surplus(store, MAX_TOMBSTONES, added=added, expired=expired)
            if surplus > len(keys):
                (first,) = await store.read(Get(*index, min(surplus, limit), keys_only=True))
                keys = [pair.key for pair in first.pairs]
        steps = [
            KVTransaction(
                (is_present(key),),
                (Delete(key), Delete(store.layout.tombstones.key(index.name(key)[_TIME_BYTES:]))),
            )
            for key in keys
        ]
        count = sum(outcome.succeeded for outcome in await store.write_all(steps, adds=False))
        if keys and not count and self._backlog.discard():
            return await self.purge(limit, ended_before_ms)
        return count
