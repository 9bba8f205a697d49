"""Raising the horizon, and purging the data below it."""

from __future__ import annotations

from contextlib import suppress

from syncpoint.coordinator.errors import LogFull
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.rows import pack_id
from syncpoint.coordinator.log.shared import claims, records
from syncpoint.coordinator.log.shared.layout import parse_horizon
from syncpoint.coordinator.log.shared.store import LogStore
from syncpoint.coordinator.model import TransactionId, id_floor
from syncpoint.coordinator.stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    KVTransaction,
    Put,
)


async def raise_horizon(store: LogStore, to: TransactionId) -> TransactionId:
    """Raise the horizon unless it is already higher, and return its value.

    In a full log the horizon stays unchanged and no error is raised, so that purging can continue.
    """
    key, value = store.layout.horizon, pack_id(to)
    is_lower = Compare(key, CompareTarget.VALUE, CompareOperator.LESS, value)
    with suppress(LogFull):
        await store.write(KVTransaction((is_lower,), (Put(key, value),)))
    return await read_horizon(store)


async def read_horizon(store: LogStore) -> TransactionId:
    """Return the current horizon."""
    (pair,) = await store.read_keys(store.layout.horizon)
    return parse_horizon(pair)


async def forget(store: LogStore, limit: int, claims_before_ms: int) -> int:
    """Purge finished records and expired keys, as `LogMaintenance.forget` specifies."""
    horizon = pack_id(await read_horizon(store))
    purged = await records.forget(store, horizon, limit)
    await claims.forget(store, min(horizon, pack_transaction(id_floor(claims_before_ms))), limit)
    return purged
