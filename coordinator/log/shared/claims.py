"""Claims and attempts, which implement idempotency keys and locks.

Each claim and attempt also has an empty index key that starts with its transaction id, so that the
oldest are found first when their retention period ends.
"""

from __future__ import annotations

import msgspec

from syncpoint.coordinator.errors import ProtocolError
from syncpoint.coordinator.log.base import LASTING_MS, Attempt, KeyState
from syncpoint.coordinator.log.codec import TRANSACTION_BYTES, unpack_transaction
from syncpoint.coordinator.log.journal import STEPS
from syncpoint.coordinator.log.rows import key_of
from syncpoint.coordinator.log.shared.layout import (
    OPEN,
    Range,
    begins_with,
    claim_name,
    holder_of,
    is_absent,
    is_open,
    stands,
)
from syncpoint.coordinator.log.shared.store import Store
from syncpoint.coordinator.model import Claim, MemberId, TransactionId
from syncpoint.coordinator.stores.operations import (
    Conditional,
    Delete,
    Get,
    Pair,
    Put,
)

_STEP = f"{STEPS}\0".encode()


class _Owner(msgspec.Struct, array_like=True, frozen=True):
    """The part of an attempt's value after the transaction id. Later versions may add fields."""

    timeout_ms: int
    member: MemberId


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_Owner)


def attempt_value(id: bytes, timeout_ms: int, member: str) -> bytes:
    """Encode the value of an attempt key."""
    return id + _encoder.encode(_Owner(timeout_ms, MemberId(member)))


def attempt_of(value: bytes) -> Attempt:
    """Reverse `encode_attempt`."""
    owner = _decoder.decode(value[TRANSACTION_BYTES:])
    transaction = unpack_transaction(value[:TRANSACTION_BYTES])
    return Attempt(transaction, owner.timeout_ms, owner.member)


async def read_key(store: Store, claim: Claim) -> KeyState:
    """Read a claim's holder, its result and the most recent attempt from one snapshot."""
    name, layout = _name(claim), store.layout
    keys = layout.attempts.key(name), layout.claims.key(name)
    attempt, held = await store.read_ones(*keys)
    while held is not None and held.value.startswith(OPEN):
        # A delegated decision took the claim. It may be unresolved, or about to release it.
        holder = holder_of(held)
        attempt, held, pending = await store.read_ones(*keys, layout.left.key(key_of(holder)))
        if held is not None and holder_of(held) == holder:
            if pending is not None and is_open(pending.value):
                return KeyState(holder, attempt=_attempt(attempt))
            break
    if held is None:
        return KeyState(attempt=_attempt(attempt))
    attachment = held.value[1 + TRANSACTION_BYTES :]
    return KeyState(holder_of(held), True, attachment, _attempt(attempt))


async def name_attempt(
    store: Store, claim: Claim, attempt: Attempt, expected: TransactionId | None
) -> KeyState:
    """Set the attempt of a key, if the key is not held and `expected` is current."""
    name, id, layout = _name(claim), key_of(attempt.transaction), store.layout
    key = layout.attempts.key(name)
    changes: list[Put | Delete] = [
        Put(key, attempt_value(id, attempt.timeout_ms, attempt.member)),
    ]
    if attempt.timeout_ms < LASTING_MS:  # a permanent attempt must not be purged by age
        changes.append(Put(layout.attempts_by_age.key(id + name), b""))
    compares = [is_absent(layout.claims.key(name))]
    if expected is None:
        compares.append(is_absent(key))
    else:
        previous = key_of(expected)
        compares += begins_with(key, previous)
        if previous != id:
            changes.append(Delete(layout.attempts_by_age.key(previous + name)))
    (outcome,) = await store.write(Conditional(tuple(compares), tuple(changes)))
    # After a failure, this attempt may still be current if an earlier response was lost.
    return KeyState(attempt=attempt) if outcome.succeeded else await read_key(store, claim)


async def attempts(store: Store, space: str, after: str, limit: int) -> dict[str, Attempt]:
    """Return up to `limit` attempts in a key space whose keys follow `after`, in key order."""
    key_range = store.layout.attempts
    start, end = key_range.key(f"{space}\0{after}\0".encode()), key_range.key(f"{space}\1".encode())
    (page,) = await store.read(Get(start if after else start[:-1], end, limit))
    names = (key_range.name(pair.key).decode() for pair in page.pairs)
    keys = (name.partition("\0")[2] for name in names)
    return {key: attempt_of(pair.value) for key, pair in zip(keys, page.pairs, strict=True)}


async def forget(store: Store, before: bytes, limit: int) -> None:
    """Delete up to `limit` claims and `limit` attempts of ids below `before`, oldest first.

    A claim is kept as long as its holder's record, which may be unresolved.
    """
    layout = store.layout
    await _forget(store, layout.claims, layout.claims_by_age, before, limit, while_recorded=False)
    await _forget(
        store, layout.attempts, layout.attempts_by_age, before, limit, while_recorded=True
    )


async def _forget(
    store: Store,
    key_range: Range,
    by_age: Range,
    before: bytes,
    limit: int,
    *,
    while_recorded: bool,
) -> None:
    start = by_age.start
    while limit > 0:
        (page,) = await store.read(Get(start, by_age.key(before), limit, keys_only=True))
        steps = []
        for entry in page.pairs:
            entry_name = by_age.name(entry.key)
            id, name = entry_name[:TRANSACTION_BYTES], entry_name[TRANSACTION_BYTES:]
            # Without this check, a key that another transaction has taken since could be deleted.
            compares = [stands(entry.key)]
            if not while_recorded:
                compares.append(is_absent(store.layout.records.key(id)))
            # A step's claim is purged with its run; only its index key is purged by age.
            is_step = key_range is store.layout.claims and name.startswith(_STEP)
            deletes = (
                [Delete(entry.key)] if is_step else [Delete(entry.key), Delete(key_range.key(name))]
            )
            steps.append(Conditional(tuple(compares), tuple(deletes)))
        outcomes = await store.write_all(steps, adds=False)
        limit -= sum(len(result.answers) == 2 for result in outcomes)
        if not page.more:
            return
        start = page.pairs[-1].key + b"\0"


def _name(claim: Claim) -> bytes:
    try:
        return claim_name(claim)
    except ValueError as error:
        raise ProtocolError(f"the log cannot store the key {claim.key!r}: {error}") from error


def _attempt(pair: Pair | None) -> Attempt | None:
    return None if pair is None else attempt_of(pair.value)
