"""Log data that is stored as JSON: participants, incidents and operator decisions.

These values are rarely written, and operators can read them directly in the store. Each key ends
with the name, gid or id of its subject.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TypeVar

import msgspec

from syncpoint.coordinator.errors import ConfigurationError, LogFull, ProtocolError, one_line
from syncpoint.coordinator.log.base import (
    Housekeeping,
    Incident,
    Mark,
    Resource,
    Unreadable,
    Word,
    every_record,
)
from syncpoint.coordinator.log.register import another_identity
from syncpoint.coordinator.log.shared import records
from syncpoint.coordinator.log.shared.layout import Range, horizon_of, is_absent, is_unchanged
from syncpoint.coordinator.log.shared.store import Store
from syncpoint.coordinator.model import TransactionId, Xid
from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Delete,
    Found,
    Get,
    Pair,
    Put,
    Relation,
    Target,
)

Kind = type[Resource] | type[Incident] | type[Word]
_T = TypeVar("_T", bound=Resource | Incident | Word)


# Participants.


async def register(
    store: Store, log: Housekeeping, name: str, identity: str, now_ms: int
) -> Resource:
    """Register a resource so that the horizon waits for it. Existing state is kept."""
    key = _key(store.layout.resources, name)
    while True:
        pair, horizon = await store.read_ones(key, store.layout.horizon)
        known = None if pair is None else decoded(pair, Resource)
        if known is not None and known.identity == identity:
            return known
        # A commit that refers to it may be recorded after this check, or after the change. Only an
        # operator can stop a process that still uses the name for the old resource.
        if known is not None and await _is_named(log, name):
            raise another_identity(name, known.identity, identity)
        created = Resource(name, identity, clear=horizon_of(horizon), swept_ms=now_ms)
        if await _replace(store, key, pair, created):
            return created


async def _is_named(log: Housekeeping, participant: str) -> bool:
    """Return whether an unfinished record refers to the participant. An undecodable one may."""
    async for record in every_record(log):
        if isinstance(record, Unreadable):
            return True
        if any(branch.participant == participant for branch in record.decision.named):
            return True
    return False


async def swept(store: Store, name: str, clear: TransactionId, swept_ms: int) -> None:
    """Store a sweep's low watermark, unless a later sweep has stored one."""
    key = _key(store.layout.resources, name)
    while True:
        (pair,) = await store.read_ones(key)
        if pair is None:
            raise ProtocolError(f"participant {name!r} was swept before it was registered")
        known = _read(store, pair, Resource)
        if known is None or swept_ms < known.swept_ms:
            return
        updated = msgspec.structs.replace(known, clear=clear, swept_ms=swept_ms)
        try:
            if await _replace(store, key, pair, updated):
                return
        except LogFull:
            return  # the horizon is held back, but records below it can still be purged


async def resources(store: Store) -> Sequence[Resource]:
    """Return all resources in registration order."""
    return await _all(store, store.layout.resources, Resource)


async def remember(store: Store, name: str, value: str) -> None:
    """Store a participant's metadata."""
    step = Conditional(then=(Put(_key(store.layout.pasts, name), value.encode()),))
    with suppress(LogFull):  # it can be stored later
        await store.write(step)


async def remembered(store: Store) -> dict[str, str]:
    """Return all participant metadata by name."""
    key_range = store.layout.pasts
    (page,) = await store.read(Get(*key_range))
    return {
        key_range.name(pair.key).decode(errors="replace"): pair.value.decode(errors="replace")
        for pair in page.pairs
    }


async def exchange(store: Store, name: str, value: str, expected: str | None) -> str:
    """Replace a metadata value if it equals `expected`, and return the value after the call."""
    key = _key(store.layout.pasts, name)
    is_expected = (
        is_absent(key)
        if expected is None
        else Compare(key, Target.VALUE, Relation.EQUAL, expected.encode())
    )
    step = Conditional((is_expected,), (Put(key, value.encode()),), (Get(key),))
    (outcome,) = await store.write(step)
    (current,) = outcome.answers
    if not isinstance(current, Found):
        return value
    return current.pairs[0].value.decode(errors="replace") if current.pairs else ""


# Incidents.


async def report(store: Store, incident: Incident) -> None:
    """Store an incident. The first report for a gid wins, unless it is undecodable."""
    key = _key(store.layout.incidents, incident.gid)
    while True:
        (pair,) = await store.read_ones(key)
        is_known = pair is not None and _read(store, pair, Incident) is not None
        if is_known or await _replace(store, key, pair, incident):
            return


async def incidents(store: Store) -> Sequence[Incident]:
    """Return all unacknowledged incidents, oldest first."""
    stored = await _all(store, store.layout.incidents, Incident)
    return sorted(stored, key=lambda incident: incident.noticed_ms)


async def acknowledge(store: Store, gid: str) -> bool:
    """Mark the incident's branch complete, then delete the incident, so that a crash keeps it."""
    key = _key(store.layout.incidents, gid)
    (pair,) = await store.read_ones(key)
    if pair is None:
        return False
    xid = Xid.parse(gid)
    if xid is not None:
        await records.finish(store, [Mark(xid.transaction, xid.branch)])
    # Ignore the result: a retry after a lost response finds the key already deleted.
    await store.write(Conditional(then=(Delete(key),)), adds=False)
    return True


# Operator decisions.


async def give_word(store: Store, word: Word) -> Word:
    """Record an operator decision unless its subject has one, and return the stored one."""
    key = _key(store.layout.words, word.subject)
    step = Conditional((is_absent(key),), (Put(key, _encoded(word)),), (Get(key),))
    (outcome,) = await store.write(step)
    (current,) = outcome.answers
    return decoded(current.pairs[0], Word) if isinstance(current, Found) else word


async def words(store: Store) -> Sequence[Word]:
    """Return all operator decisions, oldest first."""
    stored = await _all(store, store.layout.words, Word)
    return sorted(stored, key=lambda decision: decision.given_ms)


# JSON helpers.


async def _all(store: Store, key_range: Range, kind: type[_T]) -> tuple[_T, ...]:
    """Return the decodable values in a key range, in creation order."""
    (page,) = await store.read(Get(*key_range))
    ordered = sorted(page.pairs, key=lambda pair: pair.created)
    values = (_read(store, pair, kind) for pair in ordered)
    return tuple(value for value in values if value is not None)


async def _replace(
    store: Store, key: bytes, previous: Pair | None, value: Resource | Incident
) -> bool:
    """Write a value. Return False if the key has changed since it was read."""
    step = Conditional((is_unchanged(key, previous),), (Put(key, _encoded(value)),))
    (outcome,) = await store.write(step)
    return outcome.succeeded


def _key(key_range: Range, name: str) -> bytes:
    try:
        return key_range.key(name.encode())
    except ValueError as error:
        raise ProtocolError(f"the log cannot store the name {name!r}: {error}") from error


def _encoded(value: _T) -> bytes:
    try:
        return msgspec.json.encode(value)
    except ValueError as error:
        raise ProtocolError(f"the log cannot store {value!r}: {error}") from error


def _read(store: Store, pair: Pair, kind: type[_T]) -> _T | None:
    """Decode a value, or log a warning and return None if it is invalid."""
    try:
        return decoded(pair, kind)
    except ConfigurationError as error:
        store.pass_over(pair.key, str(error))
        return None


def is_readable(pair: Pair, kind: Kind) -> bool:
    """Return whether the value can be decoded as `kind`."""
    with suppress(ConfigurationError):
        decoded(pair, kind)
        return True
    return False


def decoded(pair: Pair, kind: type[_T]) -> _T:
    """Decode a value. Raises `ConfigurationError` that names the key and the fix."""
    try:
        return msgspec.json.decode(pair.value, type=kind)
    except msgspec.MsgspecError as error:
        raise ConfigurationError(
            f"the log's key {pair.key.decode(errors='replace')} is damaged, or not a valid "
            f"{kind.__name__} ({one_line(error)}): fix it in the store, or delete it"
        ) from error
