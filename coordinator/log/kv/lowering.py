"""Lower the horizon of a key-value log to the present; see `coordinator.log.lowered_horizon`."""

from __future__ import annotations

import time

import msgspec

from ...model import id_floor, id_time_ms
from ...stores.base import KeyValueStore, StoreIdentity
from ...stores.operations import Get, KVTransaction, Put
from ..base import PAGE_SIZE, RegisteredResource
from ..codec import pack_transaction, unpack_transaction
from ..lowered_horizon import METADATA_NAME
from .bootstrap import read_former_horizon, read_label, stamp_label
from .keyspace import Keyspace, is_id, is_unchanged, parse_horizon
from .metadata import decode_json, is_readable


async def lower_horizon(
    client: KeyValueStore, location: object, layout: Keyspace, origin: StoreIdentity
) -> bool:
    """Set the horizon to now if it or a record lies in the future; return False otherwise."""
    while True:
        labels = (await client.get(Get(layout.identity))).pairs
        horizons = (await client.get(Get(layout.horizon))).pairs
        if not labels or not horizons:
            return False
        label, present_ms = read_label(labels[0], location), time.time_ns() // 1_000_000 + 1
        newest_ms = await _find_newest_record(client, layout, present_ms)
        ahead_ms = max(id_time_ms(parse_horizon(horizons[0])), newest_ms)
        if ahead_ms < present_ms:
            return False
        # A new value gives a new tag, which closes the ids of an earlier repair too.
        former_ms = max(ahead_ms, await read_former_horizon(client, layout)) + 1
        await _reset_sweeps(client, layout, present_ms)
        changes = (
            Put(layout.metadata.key(METADATA_NAME.encode()), str(former_ms).encode()),
            Put(layout.horizon, pack_transaction(id_floor(present_ms))),
            Put(layout.identity, msgspec.json.encode(stamp_label(label, origin, present_ms))),
        )
        unchanged = tuple(is_unchanged(pair.key, pair) for pair in (*labels, *horizons))
        if (await client.perform(KVTransaction(unchanged, changes))).succeeded:
            return True


async def _find_newest_record(client: KeyValueStore, layout: Keyspace, since_ms: int) -> int:
    """Return the time of the newest record, or 0 if it is older than `since_ms`."""
    start, newest_ms = layout.records.key(pack_transaction(id_floor(since_ms))), 0
    while True:
        page = await client.get(Get(start, layout.records.end, limit=PAGE_SIZE, keys_only=True))
        for name in filter(is_id, (layout.records.name(pair.key) for pair in page.pairs)):
            newest_ms = id_time_ms(unpack_transaction(name))
        if not page.more:
            return newest_ms
        start = page.pairs[-1].key + b"\0"


async def _reset_sweeps(client: KeyValueStore, layout: Keyspace, present_ms: int) -> None:
    """Move scans that are dated in the future to the present, or later scans would be ignored."""
    for pair in (await client.get(Get(*layout.resources))).pairs:
        if (
            is_readable(pair, RegisteredResource)
            and (known := decode_json(pair, RegisteredResource)).swept_ms > present_ms
        ):
            reset = msgspec.structs.replace(known, clear=id_floor(present_ms), swept_ms=present_ms)
            await client.perform(KVTransaction(then=(Put(pair.key, msgspec.json.encode(reset)),)))
