"""Claims and attempts, which implement idempotency keys and locks.

A *claim* reserves a key for the transaction that committed under it. An *attempt* names the
transaction that is trying to do so now, for which other callers wait.

Each claim and attempt also has an empty index key that starts with its transaction id, so that the
oldest are found first when their retention period ends.
"""

from __future__ import annotations

import msgspec

from ...errors import ProtocolError
from ...model import LOCKS, Claim, MemberId, TransactionId
from ...stores.base import KeyValueStore
from ...stores.operations import Delete, Get, KeyValue, KVTransaction, Put
from ..base import KEY_SPACE, PERMANENT_TIMEOUT_MS, KeyAttempt, KeyState
from ..codec import TRANSACTION_BYTES, unpack_transaction
from ..journal import STEP_CLAIM_SPACE
from ..rows import pack_id
from .journals import GroupWrite
from .store import (
    UNRESOLVED,
    KeyRange,
    Keyspace,
    LogStore,
    begins_with,
    claim_name,
    is_absent,
    is_present,
    is_unresolved,
    parse_claim_holder,
)

_STEP_PREFIX = f"{STEP_CLAIM_SPACE}\0".encode()


class _AttemptOwner(msgspec.Struct, array_like=True, frozen=True):
    """The part of an attempt's value after the transaction id. Later versions may add fields."""

    timeout_ms: int
    member: MemberId


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(_AttemptOwner)


def encode_attempt(id: bytes, timeout_ms: int, member: str) -> bytes:
    """Encode the value of an attempt key."""
    return id + _encoder.encode(_AttemptOwner(timeout_ms, MemberId(member)))


def decode_attempt(value: bytes) -> KeyAttempt:
    """Reverse `encode_attempt`."""
    owner = _decoder.decode(value[TRANSACTION_BYTES:])
    transaction = unpack_transaction(value[:TRANSACTION_BYTES])
    return KeyAttempt(transaction, owner.timeout_ms, owner.member)


async def read_key(store: LogStore, claim: Claim) -> KeyState:
    """Read a claim's holder, its result and the most recent attempt from one snapshot."""
    name = _checked_claim_name(claim)
    layout = store.layout
    if claim.space == LOCKS:  # no commit claims a lock, and a read of one key can share a request
        found = await store.read_range(Get(layout.attempts.key(name)))
        return KeyState(attempt=_decode_optional_attempt(found.first))
    keys = layout.attempts.key(name), layout.claims.key(name)
    attempt, held = await store.read_keys(*keys)
    while held is not None and held.value.startswith(UNRESOLVED):
        # A delegated decision took the claim. It may be unresolved, or about to release it.
        holder = parse_claim_holder(held)
        attempt, held, pending = await store.read_keys(*keys, layout.pending.key(pack_id(holder)))
        if held is not None and parse_claim_holder(held) == holder:
            if pending is not None and is_unresolved(pending.value):
                return KeyState(holder, attempt=_decode_optional_attempt(attempt))
            break
    if held is None:
        return KeyState(attempt=_decode_optional_attempt(attempt))
    attachment = held.value[1 + TRANSACTION_BYTES :]
    return KeyState(parse_claim_holder(held), True, attachment, _decode_optional_attempt(attempt))


async def peek_attempt(client: KeyValueStore, layout: Keyspace, claim: Claim) -> KeyAttempt | None:
    """Read a claim's most recent attempt from a log that is not open."""
    found = await client.get(Get(layout.attempts.key(_checked_claim_name(claim))))
    return _decode_optional_attempt(found.first)


async def name_attempt(
    store: LogStore,
    write: GroupWrite,
    claim: Claim,
    attempt: KeyAttempt,
    expected: TransactionId | None,
) -> KeyState:
    name = _checked_claim_name(claim)
    id = pack_id(attempt.transaction)
    layout = store.layout
    key = layout.attempts.key(name)
    changes: list[Put | Delete] = [
        Put(key, encode_attempt(id, attempt.timeout_ms, attempt.member)),
    ]
    if attempt.timeout_ms < PERMANENT_TIMEOUT_MS:  # a permanent attempt must not be purged by age
        changes.append(Put(layout.attempts_by_age.key(id + name), b""))
    compares = [is_absent(layout.claims.key(name))]
    if expected is None:
        compares.append(is_absent(key))
    else:
        previous = pack_id(expected)
        compares += begins_with(key, previous)
        if previous != id:
            changes.append(Delete(layout.attempts_by_age.key(previous + name)))
    step = KVTransaction(tuple(compares), tuple(changes))
    # Acquisitions of locks and limits are contended, and would delay the rest of a batch.
    is_batched = claim.space == KEY_SPACE or (claim.space == LOCKS and not attempt.timeout_ms)
    is_named = await write(step) if is_batched else (await store.write(step))[0].succeeded
    # After a failure, this attempt may still be current if an earlier response was lost.
    return KeyState(attempt=attempt) if is_named else await read_key(store, claim)


async def attempts(store: LogStore, space: str, after: str, limit: int) -> dict[str, KeyAttempt]:
    key_range = store.layout.attempts
    start = key_range.key(f"{space}\0{after}\0".encode())
    end = key_range.key(f"{space}\1".encode())
    (page,) = await store.read(Get(start if after else start[:-1], end, limit))
    names = (key_range.name(pair.key).decode() for pair in page.pairs)
    keys = (name.partition("\0")[2] for name in names)
    return {key: decode_attempt(pair.value) for key, pair in zip(keys, page.pairs, strict=True)}


async def find_key(store: LogStore, transaction: TransactionId) -> str:
    prefix = store.layout.attempts_by_age.key(pack_id(transaction) + KEY_SPACE.encode())
    (page,) = await store.read(Get(prefix + b"\0", prefix + b"\1", 1, keys_only=True))
    return page.pairs[0].key[len(prefix) + 1 :].decode(errors="replace") if page.pairs else ""


async def forget(store: LogStore, since: bytes, before: bytes, limit: int) -> int:
    """Delete up to `limit` claims and `limit` attempts in a range of ids; return the larger count.

    A claim is kept as long as its holder's record, which may be unresolved.
    """
    layout = store.layout
    claim_count = await _purge_by_age(
        store, layout.claims, layout.claims_by_age, since, before, limit, while_recorded=False
    )
    attempt_count = await _purge_by_age(
        store, layout.attempts, layout.attempts_by_age, since, before, limit, while_recorded=True
    )
    return max(claim_count, attempt_count)


async def _purge_by_age(
    store: LogStore,
    key_range: KeyRange,
    by_age: KeyRange,
    since: bytes,
    before: bytes,
    limit: int,
    *,
    while_recorded: bool,
) -> int:
    start = by_age.key(since)
    purged = 0
    while purged < limit:
        (page,) = await store.read(Get(start, by_age.key(before), limit - purged, keys_only=True))
        steps = []
        for entry in page.pairs:
            entry_name = by_age.name(entry.key)
            id = entry_name[:TRANSACTION_BYTES]
            name = entry_name[TRANSACTION_BYTES:]
            # Without this check, a key that another transaction has taken since could be deleted.
            compares = [is_present(entry.key)]
            if not while_recorded:
                compares.append(is_absent(store.layout.records.key(id)))
            # A step's claim is purged with its run; only its index key is purged by age.
            is_step = key_range is store.layout.claims and name.startswith(_STEP_PREFIX)
            deletes = (
                [Delete(entry.key)] if is_step else [Delete(entry.key), Delete(key_range.key(name))]
            )
            steps.append(KVTransaction(tuple(compares), tuple(deletes)))
        outcomes = await store.write_all(steps, adds=False)
        # Two results mean that the key itself was deleted, and not only its index key.
        purged += sum(len(result.results) == 2 for result in outcomes)
        if not page.more:
            break
        start = page.pairs[-1].key + b"\0"
    return purged


def _checked_claim_name(claim: Claim) -> bytes:
    try:
        return claim_name(claim)
    except ValueError as error:
        raise ProtocolError(f"the log cannot store the key {claim.key!r}: {error}") from error


def _decode_optional_attempt(pair: KeyValue | None) -> KeyAttempt | None:
    return None if pair is None else decode_attempt(pair.value)
