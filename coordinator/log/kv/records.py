"""Read, scan, resolve, complete and purge the decision records of a key-value log.

A write that depends on a read compares that the value is unchanged, and is recomputed otherwise. A
completion or deletion that another process made concurrently counts as success.

A decision's bytes are written once. The branches that remain to be completed are in a separate
small key, which is the one that completion records change.

A finished record is purged only below the *horizon*, the transaction id below which the log rejects
new decisions, so its transaction cannot be decided again.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator, Mapping, Sequence

from ...errors import ProtocolError
from ...model import TransactionId, Verdict
from ...stores.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    DeleteResult,
    Get,
    GetResult,
    KeyValue,
    KVTransaction,
    Put,
)
from ..base import CompletionRecord, DecisionRecord, ReadResult, RecordPage, UndecodableRecord
from ..codec import FORMAT_VERSION, pack_branches, split_branch_ids, unpack_transaction
from ..rows import pack_id
from . import journals
from .store import (
    UNRESOLVED,
    KeyRange,
    LogStore,
    decode_record,
    foreign_key_message,
    has_value,
    is_absent,
    is_id,
    is_unchanged,
    is_unresolved,
    parse_horizon,
    record_value,
    require_record,
    successor,
)

LATER_FORMAT = bytes([FORMAT_VERSION + 1])
"""Lower bound of the first byte of records written in a newer format."""

_RecordPairs = tuple[KeyValue | None, KeyValue | None]
"""A record key and its pending key, from one snapshot."""


async def read(store: LogStore, transaction: TransactionId) -> ReadResult:
    """Read a transaction's record and the horizon from one snapshot."""
    id = pack_id(transaction)
    layout = store.layout
    record, pending, horizon = await store.read_keys(
        layout.records.key(id), layout.pending.key(id), layout.horizon
    )
    decoded_record = (
        None if record is None else require_record(id, record, pending, store.identity.id)
    )
    return ReadResult(decoded_record, parse_horizon(horizon))


async def read_many(
    store: LogStore, transactions: Collection[TransactionId]
) -> dict[TransactionId, DecisionRecord]:
    """Read the records of those transactions that have one, in as few requests as possible."""
    pairs = await _read_record_pairs(store, list(map(pack_id, transactions)))
    return {
        unpack_transaction(id): require_record(id, record, pending, store.identity.id)
        for id, (record, pending) in pairs.items()
        if record is not None
    }


async def scan(
    store: LogStore,
    after: TransactionId | None,
    limit: int,
    *,
    unfinished_only: bool,
    before: TransactionId | None = None,
) -> RecordPage:
    layout = store.layout
    key_range = layout.pending if unfinished_only else layout.records
    start = b"" if after is None else successor(pack_id(after))
    if before is not None:
        key_range = KeyRange(key_range.start, key_range.key(pack_id(before)))
    ids, more = await _list_ids(store, key_range, start, limit)
    records = [
        _try_decode(store, id, record, pending)
        for id, (record, pending) in (await _read_record_pairs(store, ids)).items()
        # Skip records that were purged or finished after their keys were listed.
        if record is not None and (pending is not None or not unfinished_only)
    ]
    return RecordPage(tuple(records), unpack_transaction(ids[-1]) if more else None)


async def _list_ids(
    store: LogStore, key_range: KeyRange, start: bytes, limit: int
) -> tuple[list[bytes], bool]:
    """Return up to `limit` ids in the range from `start`, and whether there may be more."""
    ids: list[bytes] = []
    while True:
        get = Get(key_range.key(start), key_range.end, limit - len(ids), keys_only=True)
        (page,) = await store.read_indexes(get)
        for pair in page.pairs:
            if is_id(key_range.name(pair.key)):
                ids.append(key_range.name(pair.key))
            else:
                store.report_skipped(pair.key, foreign_key_message(pair.key))
        if len(ids) == limit or not page.more:
            return ids, page.more
        start = key_range.name(page.pairs[-1].key) + b"\0"


async def _read_record_pairs(store: LogStore, ids: Sequence[bytes]) -> dict[bytes, _RecordPairs]:
    layout = store.layout
    ids_per_read = store.limits.operations // 2
    keys = [key for id in ids for key in (layout.records.key(id), layout.pending.key(id))]
    parts = [
        keys[offset : offset + 2 * ids_per_read] for offset in range(0, len(keys), 2 * ids_per_read)
    ]
    pairs = [
        pair
        for part in await asyncio.gather(*(store.read_keys(*part) for part in parts))
        for pair in part
    ]
    return dict(zip(ids, zip(pairs[::2], pairs[1::2], strict=True), strict=True))


def _try_decode(
    store: LogStore, id: bytes, record: KeyValue, pending: KeyValue | None
) -> DecisionRecord | UndecodableRecord:
    try:
        return decode_record(id, record, pending, store.identity.id)
    except ValueError as error:
        return UndecodableRecord(unpack_transaction(id), str(error))


async def record_answer(
    store: LogStore, transaction: TransactionId, answer: Verdict
) -> Verdict | None:
    if answer is Verdict.DELEGATED:
        raise ProtocolError("a last resource answers commit or abort")
    id = pack_id(transaction)
    layout = store.layout
    record_key = layout.records.key(id)
    pending_key = layout.pending.key(id)
    get_claims = Get(layout.claims_by_age.key(id), layout.claims_by_age.key(successor(id)))
    get_sagas = Get(layout.awaiting.key(id), layout.awaiting.key(successor(id)))
    while True:
        records, pending_pairs, claims, sagas = await store.read(
            Get(record_key), Get(pending_key), get_claims, get_sagas
        )
        if not records.pairs:
            return None
        record = records.pairs[0]
        pending = pending_pairs.first
        stored = require_record(id, record, pending, store.identity.id)
        if stored.decision.verdict is not Verdict.DELEGATED:
            raise ProtocolError(
                f"{answer} is not a valid outcome for the record of transaction {transaction}"
            )
        if stored.answer is not None or pending is None:
            return stored.answer
        changes: list[Put | Delete] = [
            Put(record_key, record_value(answer.value, record.value[1:])),
            _update_pending(
                pending, pending.value.removeprefix(UNRESOLVED) if answer is Verdict.COMMIT else b""
            ),
            *journals.build_resolution(sagas.pairs, layout, commits=answer is Verdict.COMMIT),
        ]
        if answer is Verdict.ABORT:
            # In the same write, because `read_key` takes the claim of a resolved decision for a
            # commit.
            for index_entry in claims.pairs:
                name = layout.claims_by_age.name(index_entry.key)[len(id) :]
                changes += [Delete(index_entry.key), Delete(layout.claims.key(name))]
        # A concurrent answer or completion record fails the write, and the loop reads again.
        unchanged = is_unchanged(record_key, record), is_unchanged(pending_key, pending)
        (outcome,) = await store.write(KVTransaction(unchanged, tuple(changes)))
        if outcome.succeeded:
            return answer


def _update_pending(pending: KeyValue, remaining: bytes) -> Put | Delete:
    """Build the write that stores the remaining branches, or deletes the key if there are none."""
    return Put(pending.key, remaining) if remaining else Delete(pending.key)


# Completion records.


async def finish(store: LogStore, completions: Sequence[CompletionRecord]) -> None:
    ended: dict[bytes, set[bytes]] = {}
    for completion in completions:
        ended.setdefault(pack_id(completion.transaction), set()).add(
            pack_branches([completion.branch])
        )
    # Usually all pending branches complete together, so the value is known without a read.
    steps = {}
    for id, branches in ended.items():
        key = store.layout.pending.key(id)
        is_all_pending = has_value(key, b"".join(sorted(branches)))
        steps[id] = KVTransaction((is_all_pending,), (Delete(key),), (Get(key),))
    adds = False
    while steps:
        outcomes = await store.write_all(list(steps.values()), adds=adds)
        mismatched = {
            id: result.pairs[0]
            for id, item in zip(steps, outcomes, strict=True)
            for result in item.results
            if isinstance(result, GetResult) and result.pairs
        }
        steps = dict(_build_completion_steps(mismatched, ended))
        adds = any(isinstance(item, Put) for step in steps.values() for item in step.then)


def _build_completion_steps(
    pending_pairs: Mapping[bytes, KeyValue], ended: Mapping[bytes, set[bytes]]
) -> Iterator[tuple[bytes, KVTransaction]]:
    """Yield a compare-and-set for each pending key that still lists a completed branch."""
    for id, pending in pending_pairs.items():
        start = UNRESOLVED if is_unresolved(pending.value) else b""
        branches = split_branch_ids(pending.value[len(start) :])
        remaining = start + b"".join(branch for branch in branches if branch not in ended[id])
        if remaining != pending.value:
            yield (
                id,
                KVTransaction(
                    (is_unchanged(pending.key, pending),),
                    (_update_pending(pending, remaining),),
                    (Get(pending.key),),
                ),
            )


# Purging.


async def forget(store: LogStore, horizon: bytes, limit: int, start: bytes = b"") -> int:
    """Delete up to `limit` finished records below the horizon, oldest first."""
    records = store.layout.records
    pending = store.layout.pending
    purged = 0
    end = horizon
    damaged: list[KVTransaction] = []
    while purged < limit and start < end:
        page, unfinished = await store.read(
            Get(records.key(start), records.key(end), limit),
            # At most `limit` pending keys can belong to the records of this page.
            Get(pending.key(start), pending.key(end), limit, keys_only=True),
        )
        pending_ids = {pending.name(pair.key) for pair in unfinished.pairs}
        ranges: list[list[bytes]] = [[]]
        for pair in page.pairs:
            id = records.name(pair.key)
            if id not in pending_ids and _is_finished(store, id, pair):
                ranges[-1].append(id)
                continue
            ranges.append([])
            if id not in pending_ids and is_id(id) and pair.value[1:2] < LATER_FORMAT:
                damaged.append(_flag_unfinished(pair, pending.key(id)))
        purged += await _delete_ranges(store, ranges, limit - purged)
        start = records.name(page.pairs[-1].key) + b"\0" if page.more else end
    await store.write_all(damaged)
    return purged


def _is_finished(store: LogStore, id: bytes, record: KeyValue) -> bool:
    """Return whether a record may be deleted. Undecodable records and unknown keys may not."""
    if not is_id(id):
        return False
    decoded_record = _try_decode(store, id, record, None)
    return isinstance(decoded_record, DecisionRecord) and decoded_record.finished


def _flag_unfinished(record: KeyValue, pending_key: bytes) -> KVTransaction:
    """Build the write that marks a damaged record as unfinished, so that scans report it."""
    return KVTransaction(
        (is_unchanged(record.key, record), is_absent(pending_key)), (Put(pending_key, b""),)
    )


async def _delete_ranges(store: LogStore, ranges: Sequence[Sequence[bytes]], limit: int) -> int:
    """Delete ranges of consecutive records, and return the number of records deleted.

    This is safe to run concurrently. Each range delete compares the horizon and the pending keys,
    and no new record can appear below the horizon.
    """
    layout = store.layout
    steps = []
    for consecutive in ranges:
        ids = consecutive[:limit]
        limit -= len(ids)
        if ids:
            first = ids[0]
            end = ids[-1] + b"\0"
            none_pending = is_absent(layout.pending.key(first), layout.pending.key(end))
            has_passed = Compare(
                layout.horizon, CompareTarget.VALUE, CompareOperator.GREATER, ids[-1]
            )
            delete = Delete(layout.records.key(first), layout.records.key(end))
            steps.append(KVTransaction((has_passed, none_pending), (delete,)))
    outcomes = await store.write_all(steps, adds=False)
    return sum(
        result.count
        for step in outcomes
        for result in step.results
        if isinstance(result, DeleteResult)
    )
