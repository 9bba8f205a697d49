"""Saga journals in a key-value store.

`run/RUN` holds the start record, and `saga/ID` maps the caller's saga id to the run. `going/RUN`
exists while the run is in progress; an entry is written only if that key and the previous entry
exist. `ended/RUN` holds the end time of an ended run, and the index `ending/TIME RUN` orders runs
by it. A run with neither `going/` nor `ended/` waits for the outcome of a last resource, and is
indexed by `awaiting/TRANSACTION RUN`.

Where a range delete is not atomic, a run is purged in two steps. The first deletes the run and
writes its tombstone. The second deletes its entries and claims, and last `ending/`, by which any
process finds an interrupted purge and completes it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from ...errors import LogFull
from ...model import RunId, SagaStart, TransactionId
from ...stores.operations import Compare, Delete, Get, GetResult, KeyValue, KVTransaction, Put
from ..codec import TRANSACTION_BYTES, unpack_transaction
from ..journal import STEP_CLAIM_SPACE, SagaPage, SagaRun, TombstoneFactory
from ..rows import pack_id
from ..state import out_of_sequence_error, run_conflict_error, undecided_start_error
from . import tombstones
from .store import (
    KeyRange,
    Keyspace,
    LogStore,
    is_absent,
    is_id,
    is_present,
    prefix_range,
    successor,
)
from .tombstones import PurgeBacklog

_NUMBER_BYTES, _TIME_BYTES = 4, 8
_LAST_ENTRIES_PER_READ = 16


class RunValue(msgspec.Struct, array_like=True, frozen=True):
    """The value of `run/RUN`. Later versions may add fields."""

    saga: str
    definition: str
    body: bytes
    awaits: bytes = b""
    """The transaction that starts the run if its last resource commits."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(RunValue)


def encode_run(saga: str, definition: str, body: bytes, awaits: bytes) -> bytes:
    """Encode the value of a run key."""
    return _encoder.encode(RunValue(saga, definition, body, awaits))


def decode_run(value: bytes) -> RunValue:
    """Reverse `encode_run`."""
    return _decoder.decode(value)


# Sagas that a transaction starts.


def build_starts(
    starts: Sequence[SagaStart], awaits: bytes, layout: Keyspace
) -> tuple[list[Compare], list[Put]]:
    """Build the conditions and writes that start sagas. Of two with the same id, the first wins.

    If `awaits` is the id of a delegated transaction, the sagas start only once it commits.
    """
    taken: list[bytes] = []
    changes: list[Put] = []
    for start in starts:
        run = pack_id(start.run)
        *keys, tombstone = _start_keys(start, layout)
        if not set(keys) & set(taken):
            value = encode_run(start.saga, start.definition, start.body, awaits)
            changes += [Put(keys[0], run), Put(keys[1], value)]
            if awaits:
                changes.append(Put(layout.awaiting.key(awaits + run), start.saga.encode()))
            else:
                changes.append(Put(layout.active_runs.key(run), b""))
        taken += (*keys, tombstone)
    return [is_absent(key) for key in dict.fromkeys(taken)], changes


def _start_keys(start: SagaStart, layout: Keyspace) -> tuple[bytes, bytes, bytes]:
    saga = start.saga.encode()
    return layout.sagas.key(saga), layout.runs.key(pack_id(start.run)), layout.tombstones.key(saga)


async def find_conflicting_run(store: LogStore, start: SagaStart) -> TransactionId | None:
    """Return the run that conflicts with this start's saga id or run id, for `ClaimHeld`."""
    saga, run, tombstone = await store.read_keys(*_start_keys(start, store.layout))
    if saga is not None:
        return unpack_transaction(saga.value)
    if tombstone is not None:
        return TransactionId(tombstones.decode(start.saga, tombstone.value).start.run)
    return None if run is None else TransactionId(start.run)


def build_resolution(
    awaiting: Sequence[KeyValue], layout: Keyspace, *, commits: bool
) -> Iterator[Put | Delete]:
    """Yield the writes that start the runs waiting for a transaction, or delete them."""
    for pair in awaiting:
        run = layout.awaiting.name(pair.key)[TRANSACTION_BYTES:]
        yield Delete(pair.key)
        if commits:
            yield Put(layout.active_runs.key(run), b"")
        else:
            yield Delete(layout.runs.key(run))
            yield Delete(layout.sagas.key(pair.value))


# Implementation of `Journal`.


async def start(
    store: LogStore, start: SagaStart, first: bytes | None, ended_ms: int | None
) -> SagaRun:
    free, changes = build_starts([start], b"", store.layout)
    id = pack_id(start.run)
    if first is not None:
        changes.append(Put(entry_key(id, 0, store.layout), first))
        if ended_ms is not None:
            going = store.layout.active_runs.key(id)
            changes = [put for put in changes if put.key != going]
            changes += build_end_puts(id, ended_ms, store.layout)
    while True:
        (outcome,) = await store.write(KVTransaction(tuple(free), tuple(changes)))
        if outcome.succeeded:
            return SagaRun(start) if first is None else SagaRun(start, 1, ended_ms)
        saga, run, tombstone = await store.read_keys(*_start_keys(start, store.layout))
        if saga is None and tombstone is not None:
            return tombstones.decode(start.saga, tombstone.value)
        if saga is None and run is not None:
            raise run_conflict_error(start)
        for existing, awaits in await read_runs(store, [] if saga is None else [saga.value]):
            if awaits:
                raise undecided_start_error(start.saga, unpack_transaction(awaits))
            return existing
        # The conflicting run was just purged, so retry.


async def find(store: LogStore, saga: str) -> SagaRun | None:
    while True:
        (saga_pair,) = await store.read_keys(store.layout.sagas.key(saga.encode()))
        if saga_pair is None:
            return None
        for run, awaits in await read_runs(store, [saga_pair.value]):
            return None if awaits else run


async def append(
    store: LogStore, run: RunId, number: int, entry: bytes, ended_ms: int | None
) -> bytes | None:
    layout, id = store.layout, pack_id(run)
    key = entry_key(id, number, layout)
    compares = [is_present(layout.active_runs.key(id)), is_absent(key)]
    if number:
        compares.append(is_present(entry_key(id, number - 1, layout)))
    changes: list[Put | Delete] = [Put(key, entry)]
    if ended_ms is not None:
        changes += [Delete(layout.active_runs.key(id)), *build_end_puts(id, ended_ms, layout)]
    while True:
        (outcome,) = await store.write(KVTransaction(tuple(compares), tuple(changes)))
        if outcome.succeeded:
            return entry
        (existing,) = await store.read_keys(key)
        if existing is not None:
            return existing.value
        states = await read_runs(store, [id])
        if not states or states[0][1]:
            return None
        summary = states[0][0]
        if number > summary.entries or summary.ended_ms is not None:
            raise out_of_sequence_error(number, summary)


def build_end_puts(run: bytes, ended_ms: int, layout: Keyspace) -> tuple[Put, Put]:
    """Build the writes that record the end time of a run."""
    when = ended_ms.to_bytes(_TIME_BYTES, "big")
    return Put(layout.ended.key(run), when), Put(layout.runs_by_end_time.key(when + run), b"")


async def entries(store: LogStore, run: RunId, first: int, limit: int) -> Sequence[bytes]:
    id, key_range = pack_id(run), store.layout.entries
    if limit < 1:
        return ()
    get = Get(entry_key(id, first, store.layout), key_range.key(successor(id)), limit)
    if store.limits.emulates_ranges:  # the entries may be left from an interrupted purge
        states = Get(store.layout.active_runs.key(id)), Get(store.layout.ended.key(id))
        result, going, has_ended = await store.read(get, *states)
        if not going.pairs and not has_ended.pairs:
            return ()
    else:
        (result,) = await store.read(get)
    return tuple(pair.value for pair in result.pairs)


async def runs_with_entry(store: LogStore, runs: Mapping[RunId, int]) -> Sequence[RunId]:
    keys = {run: entry_key(pack_id(run), number, store.layout) for run, number in runs.items()}
    names, batch_size, grown_runs = [*keys], store.limits.operations, list[RunId]()
    for first in range(0, len(names), batch_size):
        batch = names[first : first + batch_size]
        answers = await store.read(*(Get(keys[run], keys_only=True) for run in batch))
        grown_runs += [run for run, result in zip(batch, answers, strict=True) if result.pairs]
    return tuple(grown_runs)


def entry_key(run: bytes, number: int, layout: Keyspace) -> bytes:
    """Return the key of a journal entry."""
    return layout.entries.key(run + number.to_bytes(_NUMBER_BYTES, "big"))


async def page(store: LogStore, after: RunId | None, limit: int, *, unended_only: bool) -> SagaPage:
    key_range = store.layout.active_runs if unended_only else store.layout.runs
    start = key_range.start if after is None else key_range.key(successor(pack_id(after)))
    runs: list[SagaRun] = []
    while True:
        (listing,) = await store.read(Get(start, key_range.end, limit + 1, keys_only=True))
        names = [key_range.name(pair.key) for pair in listing.pairs]
        runs += [
            run
            for run, awaits in await read_runs(store, [name for name in names if is_id(name)])
            if not (awaits or (unended_only and run.ended_ms is not None))
        ]
        if len(runs) > limit:
            return SagaPage(tuple(runs[:limit]), runs[limit - 1].start.run if limit else None)
        if not listing.more:
            return SagaPage(tuple(runs), None)
        start = key_range.key(names[-1] + b"\0")


async def oldest(store: LogStore) -> RunId | None:
    runs = store.layout.runs
    (result,) = await store.read(Get(*runs, limit=1, keys_only=True))
    names = [runs.name(pair.key) for pair in result.pairs]  # other keys sort after all ids
    return _run_id(names[0]) if names and is_id(names[0]) else None


async def forget(
    store: LogStore,
    backlog: PurgeBacklog,
    limit: int,
    ended_before_ms: int,
    keep: TombstoneFactory | None,
) -> int:
    """Delete up to `limit` runs that ended before `ended_before_ms`, earliest first."""
    before = store.layout.runs_by_end_time.key(ended_before_ms.to_bytes(_TIME_BYTES, "big"))
    while True:
        endings = await backlog.take(limit, before)
        count = await _purge(store, endings, keep) if endings else 0
        if count or not backlog.discard():
            return count


def step_claims(run: bytes, layout: Keyspace) -> KeyRange:
    """Return the range of the claims of a run's steps."""
    return prefix_range(layout.claims.key(f"{STEP_CLAIM_SPACE}\0{_run_id(run)}/".encode()))


async def _purge(store: LogStore, endings: Sequence[bytes], keep: TombstoneFactory | None) -> int:
    """Delete the runs with these keys in `ending/`; return how many this call completed."""
    layout, is_split = store.layout, store.limits.emulates_ranges
    runs = {key: layout.runs_by_end_time.name(key)[_TIME_BYTES:] for key in endings}
    sagas = {pack_id(run.start.run): run for run, _ in await read_runs(store, [*runs.values()])}
    tombstone_puts = {} if keep is None else await _build_tombstones(store, sagas, keep)
    steps, cleanups = [], []
    for key, run in runs.items():
        rest = (
            Delete(layout.entries.key(run), layout.entries.key(successor(run))),
            Delete(*step_claims(run, layout)),
            Delete(key),
        )
        if is_split or run not in sagas:
            cleanups.append(KVTransaction((is_present(key),), rest))
        if run in sagas:
            changes = (
                Delete(layout.ended.key(run)),
                Delete(layout.runs.key(run)),
                Delete(layout.sagas.key(sagas[run].start.saga.encode())),
                *tombstone_puts.get(run, ()),
                *(() if is_split else rest),
            )
            steps.append(KVTransaction((is_present(layout.runs.key(run)),), changes))
    try:
        outcomes = await store.write_all(steps, adds=bool(tombstone_puts))
    except LogFull:  # free the space anyway, without writing tombstones
        steps = [
            KVTransaction(
                item.compares, tuple(step for step in item.then if isinstance(step, Delete))
            )
            for item in steps
        ]
        outcomes = await store.write_all(steps, adds=False)
    cleaned = await store.write_all(cleanups, adds=False)
    return sum(item.succeeded for item in (cleaned if is_split else outcomes + cleaned))


async def _build_tombstones(
    store: LogStore, runs: Mapping[bytes, SagaRun], keep: TombstoneFactory
) -> dict[bytes, tuple[Put, Put]]:
    """Build the tombstone writes of each run for which `keep` returns a body."""
    puts, names = {}, [run for run, saga_run in runs.items() if saga_run.entries]
    for first in range(0, len(names), _LAST_ENTRIES_PER_READ):
        batch = names[first : first + _LAST_ENTRIES_PER_READ]
        keys = (entry_key(run, runs[run].entries - 1, store.layout) for run in batch)
        for run, last in zip(batch, await store.read_keys(*keys), strict=True):
            body = None if last is None else keep(runs[run], last.value)
            if body is not None:
                puts[run] = tombstones.puts_for_run(runs[run], body, store.layout)
    return puts


# Reading the state of runs.


async def read_runs(store: LogStore, runs: Sequence[bytes]) -> list[tuple[SagaRun, bytes]]:
    """Return each existing run, read from one snapshot, with the transaction that it awaits."""
    states: list[tuple[SagaRun, bytes]] = []
    batch_size = store.limits.operations // 4
    for first in range(0, len(runs), batch_size):
        batch = runs[first : first + batch_size]
        answers = await store.read(
            *(get for run in batch for get in _build_state_reads(run, store.layout))
        )
        for index, run in enumerate(batch):
            states += _decode_run_state(run, *answers[4 * index : 4 * index + 4])
    return states


def _build_state_reads(run: bytes, layout: Keyspace) -> tuple[Get, ...]:
    return (
        Get(layout.runs.key(run)),
        Get(layout.active_runs.key(run)),
        Get(layout.ended.key(run)),
        Get(layout.entries.key(run), layout.entries.key(successor(run)), count_only=True),
    )


def _decode_run_state(
    run: bytes, record: GetResult, going: GetResult, ended: GetResult, entries: GetResult
) -> Iterator[tuple[SagaRun, bytes]]:
    for pair in record.pairs:
        value = _decoder.decode(pair.value)
        start = SagaStart(value.saga, _run_id(run), value.definition, value.body)
        ended_ms = int.from_bytes(ended.pairs[0].value, "big") if ended.pairs else None
        yield (
            SagaRun(start, entries.count, ended_ms),
            b"" if going.pairs or ended.pairs else value.awaits,
        )


def _run_id(run: bytes) -> RunId:
    return RunId(unpack_transaction(run))
