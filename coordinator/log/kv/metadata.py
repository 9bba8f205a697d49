"""Log data that is stored as JSON: participants, incidents and operator decisions.

These values are rarely written, and operators can read them directly in the store. Each key ends
with the name, gid or id of its subject.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import msgspec

from ...errors import ConfigurationError, LogFull, ProtocolError, one_line
from ...model import TransactionId, Xid
from ...stores.operations import Delete, Get, GetResult, KeyValue, KVTransaction, Put
from ..base import (
    PAGE_SIZE,
    CompletionRecord,
    Incident,
    LogMaintenance,
    OperatorDecision,
    RegisteredResource,
    UndecodableRecord,
    scan_all_records,
)
from ..state import identity_conflict_error, pins_identity
from . import records
from .store import KeyRange, LogStore, has_value, is_absent, is_unchanged, parse_horizon

JsonValueType = type[RegisteredResource] | type[Incident] | type[OperatorDecision]


# Participants.


async def register(
    store: LogStore, log: LogMaintenance, name: str, identity: str, now_ms: int
) -> RegisteredResource:
    key = _key(store.layout.resources, name)
    while True:
        pair, horizon = await store.read_keys(key, store.layout.horizon)
        known = None if pair is None else decode_json(pair, RegisteredResource)
        if known is not None and known.identity == identity:
            return known
        # A commit that refers to it may be recorded after this check, or after the change. Only an
        # operator can stop a process that still uses the name for the old resource.
        if known is not None and await _has_unfinished_branch(log, name):
            raise identity_conflict_error(name, known.identity, identity)
        created = RegisteredResource(name, identity, clear=parse_horizon(horizon), swept_ms=now_ms)
        if await _compare_and_set(store, key, pair, created):
            return created


async def _has_unfinished_branch(log: LogMaintenance, participant: str) -> bool:
    """Return whether a record still needs the participant. An undecodable one may."""
    async for record in scan_all_records(log):
        if isinstance(record, UndecodableRecord) or pins_identity(record, participant):
            return True
    return False


async def swept(store: LogStore, name: str, clear: TransactionId, swept_ms: int) -> None:
    """Store a sweep's low watermark, unless a later sweep has stored one."""
    key = _key(store.layout.resources, name)
    while True:
        (pair,) = await store.read_keys(key)
        if pair is None:
            raise ProtocolError(f"participant {name!r} was swept before it was registered")
        known = _try_decode(store, pair, RegisteredResource)
        if known is None or swept_ms < known.swept_ms:
            return
        updated = msgspec.structs.replace(known, clear=clear, swept_ms=swept_ms)
        try:
            if await _compare_and_set(store, key, pair, updated):
                return
        except LogFull:
            return  # the horizon is held back, but records below it can still be purged


async def resources(store: LogStore) -> Sequence[RegisteredResource]:
    """Return all resources in registration order."""
    return await _read_all(store, store.layout.resources, RegisteredResource)


async def set_metadata(store: LogStore, name: str, value: str) -> None:
    step = KVTransaction(then=(Put(_key(store.layout.metadata, name), value.encode()),))
    with suppress(LogFull):  # it can be stored later
        await store.write(step)


async def read_metadata(store: LogStore) -> dict[str, str]:
    key_range = store.layout.metadata
    return {
        key_range.name(pair.key).decode(errors="replace"): pair.value.decode(errors="replace")
        for pair in await _read_pairs(store, key_range)
    }


async def exchange(store: LogStore, name: str, value: str, expected: str | None) -> str:
    key = _key(store.layout.metadata, name)
    is_expected = is_absent(key) if expected is None else has_value(key, expected.encode())
    step = KVTransaction((is_expected,), (Put(key, value.encode()),), (Get(key),))
    (outcome,) = await store.write(step)
    (current,) = outcome.results
    if not isinstance(current, GetResult):
        return value
    return current.pairs[0].value.decode(errors="replace") if current.pairs else ""


# Incidents.


async def report(store: LogStore, incident: Incident) -> None:
    """Store an incident. The first report for a gid wins, unless it is undecodable."""
    key = _key(store.layout.incidents, incident.gid)
    while True:
        (pair,) = await store.read_keys(key)
        is_known = pair is not None and _try_decode(store, pair, Incident) is not None
        if is_known or await _compare_and_set(store, key, pair, incident):
            return


async def incidents(store: LogStore) -> Sequence[Incident]:
    stored = await _read_all(store, store.layout.incidents, Incident)
    return sorted(stored, key=lambda incident: incident.noticed_ms)


async def acknowledge(store: LogStore, gid: str) -> bool:
    """Mark the incident's branch complete, then delete the incident, so that a crash keeps it."""
    key = _key(store.layout.incidents, gid)
    (pair,) = await store.read_keys(key)
    if pair is None:
        return False
    xid = Xid.parse(gid)
    if xid is not None:
        await records.finish(store, [CompletionRecord(xid.transaction, xid.branch)])
    # Ignore the result: a retry after a lost response finds the key already deleted.
    await store.write(KVTransaction(then=(Delete(key),)), adds=False)
    return True


# Operator decisions.


async def record_operator_decision(store: LogStore, decision: OperatorDecision) -> OperatorDecision:
    key = _key(store.layout.operator_decisions, decision.subject)
    step = KVTransaction((is_absent(key),), (Put(key, _encode(decision)),), (Get(key),))
    (outcome,) = await store.write(step)
    (current,) = outcome.results
    return (
        decode_json(current.pairs[0], OperatorDecision)
        if isinstance(current, GetResult)
        else decision
    )


async def operator_decisions(store: LogStore) -> Sequence[OperatorDecision]:
    stored = await _read_all(store, store.layout.operator_decisions, OperatorDecision)
    return sorted(stored, key=lambda decision: decision.given_ms)


# JSON helpers.


async def _read_all[T: RegisteredResource | Incident | OperatorDecision](
    store: LogStore, key_range: KeyRange, kind: type[T]
) -> tuple[T, ...]:
    """Return the decodable values in a key range, in creation order."""
    ordered = sorted(await _read_pairs(store, key_range), key=lambda pair: pair.created)
    values = (_try_decode(store, pair, kind) for pair in ordered)
    return tuple(value for value in values if value is not None)


async def _read_pairs(store: LogStore, key_range: KeyRange) -> Sequence[KeyValue]:
    """Read a range on one snapshot. It is usually small, and a limit lets it share a request."""
    page = await store.read_range(Get(*key_range, PAGE_SIZE))
    if page.more:
        (page,) = await store.read(Get(*key_range))
    return page.pairs


async def _compare_and_set(
    store: LogStore, key: bytes, previous: KeyValue | None, value: RegisteredResource | Incident
) -> bool:
    """Write a value. Return False if the key has changed since it was read."""
    step = KVTransaction((is_unchanged(key, previous),), (Put(key, _encode(value)),))
    (outcome,) = await store.write(step)
    return outcome.succeeded


def _key(key_range: KeyRange, name: str) -> bytes:
    try:
        return key_range.key(name.encode())
    except ValueError as error:
        raise ProtocolError(f"the log cannot store the name {name!r}: {error}") from error


def _encode[T: RegisteredResource | Incident | OperatorDecision](value: T) -> bytes:
    try:
        return msgspec.json.encode(value)
    except ValueError as error:
        raise ProtocolError(f"the log cannot store {value!r}: {error}") from error


def _try_decode[T: RegisteredResource | Incident | OperatorDecision](
    store: LogStore, pair: KeyValue, kind: type[T]
) -> T | None:
    """Decode a value, or log a warning and return None if it is invalid."""
    try:
        return decode_json(pair, kind)
    except ConfigurationError as error:
        store.report_skipped(pair.key, str(error))
        return None


def is_readable(pair: KeyValue, kind: JsonValueType) -> bool:
    """Return whether the value can be decoded as `kind`."""
    with suppress(ConfigurationError):
        decode_json(pair, kind)
        return True
    return False


def decode_json[T: RegisteredResource | Incident | OperatorDecision](
    pair: KeyValue, kind: type[T]
) -> T:
    """Decode a value. Raises `ConfigurationError` that names the key and the fix."""
    try:
        return msgspec.json.decode(pair.value, type=kind)
    except msgspec.MsgspecError as error:
        raise ConfigurationError(
            f"the log's key {pair.key.decode(errors='replace')} is damaged, or not a valid "
            f"{kind.__name__} ({one_line(error)}): fix it in the store, or delete it"
        ) from error
