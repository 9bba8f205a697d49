"""Saga journals in a key-value store.

`run/RUN` holds the start record, and `saga/ID` maps the caller's saga id to the run. `going/RUN`
exists while the run is in progress; an entry is written only if that key and the previous entry
exist. `ended/RUN` holds the end time of an ended run, and the index `ending/TIME RUN` orders runs
by it. A run with neither `going/` nor `ended/` waits for the outcome of a last resource, and is
indexed by `awaiting/TRANSACTION RUN`.

`going/RUN` is empty unless the run is waiting; then it holds the due time and the length
of the journal. `due/TIME RUN` indexes the runs in progress by that time, or by 0, and holds the
name of the function. A stored log may lack either, or have outdated ones, which
`reconcile_due_times` repairs.

Where a range delete is not atomic, a run is purged in two steps. The first deletes the run and
writes its tombstone. The second deletes its entries and claims, and last `ending/`, by which any
process finds an interrupted purge and completes it.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from itertools import islice

import msgspec

from ...errors import LogFull
from ...model import RunId, SagaStart, TransactionId
from ...stores.operations import (
    Compare,
    Delete,
    Get,
    GetResult,
    KeyValue,
    KVTransaction,
    Put,
)
from ..base import PAGE_SIZE
from ..codec import TRANSACTION_BYTES, unpack_transaction
from ..journal import STEP_CLAIM_SPACE, SagaPage, SagaRun, TombstoneFactory, clamp_due
from ..rows import pack_id
from ..state import out_of_sequence_error, run_conflict_error, undecided_start_error
from . import tombstones
from .id_count import put_negative_count
from .store import (
    KeyRange,
    Keyspace,
    LogStore,
    has_value,
    is_absent,
    is_id,
    is_present,
    is_unchanged,
    prefix_range,
    successor,
)
from .tombstones import PurgeBacklog

_NUMBER_BYTES = 4
_TIME_BYTES = 8
_LAST_ENTRIES_PER_READ = 16

GroupWrite = Callable[[KVTransaction], Awaitable[bool]]
"""Performs a write in a request that it may share, and returns whether its conditions held."""


class RunValue(msgspec.Struct, array_like=True, frozen=True, gc=False):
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
            due_ms = 0 if awaits else clamp_due(start.due_ms)
            if awaits:
                changes.append(Put(layout.awaiting.key(awaits + run), start.saga.encode()))
            else:
                changes.append(Put(layout.active_runs.key(run), encode_due_time(due_ms, 0)))
            changes.append(Put(due_key(run, due_ms, layout), start.definition.encode()))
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
    store: LogStore, write: GroupWrite, start: SagaStart, first: bytes | None, ended_ms: int | None
) -> SagaRun:
    new = SagaRun.from_start(start, first, ended_ms)
    free, changes = build_starts([start if first is None else new.start], b"", store.layout)
    id = pack_id(start.run)
    if first is not None:
        changes.append(Put(entry_key(id, 0, store.layout), first))
        if ended_ms is not None:
            active_keys = store.layout.active_runs.key(id), due_key(id, 0, store.layout)
            changes = [put for put in changes if put.key not in active_keys]
            changes += build_end_puts(id, ended_ms, store.layout)
    while True:
        if await write(KVTransaction(tuple(free), tuple(changes))):
            return new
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
    store: LogStore, write: GroupWrite, run: RunId, number: int, entry: bytes, ended_ms: int | None
) -> bytes | None:
    layout = store.layout
    id = pack_id(run)
    key = entry_key(id, number, layout)
    # This also fails if the run has ended or was purged, because its key is then absent.
    has_no_due_time = has_value(layout.active_runs.key(id), b"")
    compares = [has_no_due_time, is_absent(key)]
    if number:
        compares.append(is_present(entry_key(id, number - 1, layout)))
    changes: list[Put | Delete] = [Put(key, entry)]
    if ended_ms is not None:
        changes += [Delete(layout.active_runs.key(id)), Delete(due_key(id, 0, layout))]
        changes += build_end_puts(id, ended_ms, layout)
    while True:
        if await write(KVTransaction(tuple(compares), tuple(changes))):
            return entry
        # One snapshot, or an entry that is written between two reads would look out of sequence.
        existing, *answers = await store.read(Get(key), *_build_state_reads(id, layout))
        if existing.pairs:
            return existing.pairs[0].value
        states = [*_decode_run_state(id, *answers)]
        if not states:
            return None
        summary, awaits = states[0]
        if awaits:  # the run does not exist until its transaction's last resource commits
            return None
        if number > summary.entries or summary.ended_ms is not None:
            raise out_of_sequence_error(number, summary)
        if summary.due_ms:  # the due time goes first, so an interruption loses only a hint
            await set_due_time(store, run, number, 0)


def build_end_puts(run: bytes, ended_ms: int, layout: Keyspace) -> tuple[Put, Put]:
    """Build the writes that record the end time of a run."""
    when = ended_ms.to_bytes(_TIME_BYTES, "big")
    return Put(layout.ended.key(run), when), Put(layout.runs_by_end_time.key(when + run), b"")


async def entries(store: LogStore, run: RunId, first: int, limit: int) -> Sequence[bytes]:
    id = pack_id(run)
    key_range = store.layout.entries
    if limit < 1:
        return ()
    get = Get(entry_key(id, first, store.layout), key_range.key(successor(id)), limit)
    if store.limits.emulates_ranges:  # the entries may be left from an interrupted purge
        states = Get(store.layout.active_runs.key(id)), Get(store.layout.ended.key(id))
        result, active, ended = await store.read(get, *states)
        if not active.pairs and not ended.pairs:
            return ()
    else:
        (result,) = await store.read(get)
    return tuple(pair.value for pair in result.pairs)


async def runs_with_entry(store: LogStore, runs: Mapping[RunId, int]) -> Sequence[RunId]:
    keys = {run: entry_key(pack_id(run), number, store.layout) for run, number in runs.items()}
    present = await _find_present(store, [*keys.values()])
    return tuple(run for run, key in keys.items() if key in present)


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


async def oldest(store: LogStore, after: RunId | None) -> RunId | None:
    runs = store.layout.runs
    start = runs.start if after is None else runs.key(successor(pack_id(after)))
    (result,) = await store.read(Get(start, runs.end, limit=1, keys_only=True))
    names = [runs.name(pair.key) for pair in result.pairs]  # other keys sort after all ids
    return _run_id(names[0]) if names and is_id(names[0]) else None


async def forget(
    store: LogStore,
    backlog: PurgeBacklog,
    limit: int,
    since_ms: int,
    ended_before_ms: int,
    keep: TombstoneFactory | None,
) -> int:
    """Delete up to `limit` runs that ended in a range of times, earliest first."""
    since = store.layout.runs_by_end_time.key(since_ms.to_bytes(_TIME_BYTES, "big"))
    before = store.layout.runs_by_end_time.key(ended_before_ms.to_bytes(_TIME_BYTES, "big"))
    while True:
        endings = await backlog.take(limit, since, before)
        count = await _purge(store, endings, keep) if endings else 0
        if count or not backlog.discard():
            return count


def step_claims(run: bytes, layout: Keyspace) -> KeyRange:
    """Return the range of the claims of a run's steps."""
    return prefix_range(layout.claims.key(f"{STEP_CLAIM_SPACE}\0{_run_id(run)}/".encode()))


async def _purge(store: LogStore, endings: Sequence[bytes], keep: TombstoneFactory | None) -> int:
    """Delete the runs with these keys in `ending/`; return how many this call completed."""
    layout = store.layout
    # A store without range deletes needs several writes. The key in `ending/` is deleted last, so
    # that the next purge completes an interrupted one.
    is_split = store.limits.emulates_ranges
    runs = {key: layout.runs_by_end_time.name(key)[_TIME_BYTES:] for key in endings}
    sagas = {pack_id(run.start.run): run for run, _ in await read_runs(store, [*runs.values()])}
    tombstone_puts = {} if keep is None else await _build_tombstones(store, sagas, keep)
    # Only with the first id, since etcd rejects a batch that puts a key twice.
    count_puts = {run: (put_negative_count(layout),) for run in islice(tombstone_puts, 1)}
    steps = []
    cleanups = []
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
                *count_puts.get(run, ()),
                *(() if is_split else rest),
            )
            steps.append(KVTransaction((is_present(layout.runs.key(run)),), changes))
    try:
        outcomes = await store.write_all(steps, adds=bool(tombstone_puts))
    except LogFull:  # a run that needs a tombstone stays, or its id could start again
        others = [key for key, run in runs.items() if run not in tombstone_puts]
        if not (others and tombstone_puts):
            raise
        return await _purge(store, others, None)
    cleaned = await store.write_all(cleanups, adds=False)
    return sum(item.succeeded for item in (cleaned if is_split else outcomes + cleaned))


async def _build_tombstones(
    store: LogStore, runs: Mapping[bytes, SagaRun], keep: TombstoneFactory
) -> dict[bytes, tuple[Put, Put]]:
    """Build the tombstone writes of each run for which `keep` returns a body."""
    puts = {}
    names = [run for run, saga_run in runs.items() if saga_run.entries]
    for first in range(0, len(names), _LAST_ENTRIES_PER_READ):
        batch = names[first : first + _LAST_ENTRIES_PER_READ]
        keys = (entry_key(run, runs[run].entries - 1, store.layout) for run in batch)
        for run, last in zip(batch, await store.read_keys(*keys), strict=True):
            body = None if last is None else keep(runs[run], last.value)
            if body is not None:
                puts[run] = tombstones.puts_for_run(runs[run], body, store.layout)
    return puts


# Due times.


def due_key(run: bytes, due_ms: int, layout: Keyspace) -> bytes:
    """Return the key of a run in the index by due time."""
    return layout.due.key(due_ms.to_bytes(_TIME_BYTES, "big") + run)


def encode_due_time(due_ms: int, entries: int) -> bytes:
    """Encode the value of `going/RUN`."""
    encoded = due_ms.to_bytes(_TIME_BYTES, "big") + entries.to_bytes(_NUMBER_BYTES, "big")
    return encoded if due_ms else b""


def decode_due_time(value: bytes) -> tuple[int, int]:
    """Reverse `encode_due_time`."""
    return int.from_bytes(value[:_TIME_BYTES], "big"), int.from_bytes(value[_TIME_BYTES:], "big")


async def set_due_time(store: LogStore, run: RunId, entries: int, due_ms: int) -> bool:
    layout = store.layout
    id = pack_id(run)
    length = [is_absent(entry_key(id, entries, layout))]
    if entries:
        length.append(is_present(entry_key(id, entries - 1, layout)))
    while True:
        going, record = await store.read_keys(layout.active_runs.key(id), layout.runs.key(id))
        if going is None or record is None:
            return False
        move = _build_move(going, record, clamp_due(due_ms), entries, layout)
        (outcome,) = await store.write(KVTransaction((*move.compares, *length), move.then))
        if outcome.succeeded:
            return True
        if [going] == await store.read_keys(going.key):
            return False


async def claim(store: LogStore, runs: Sequence[SagaRun]) -> Sequence[SagaRun]:
    layout = store.layout
    waiting = [run for run in runs if run.due_ms]
    steps = []
    for run in waiting:
        id = pack_id(run.start.run)
        encoded = encode_due_time(run.due_ms, run.entries)
        going = layout.active_runs.key(id)
        changes = (
            Put(going, b""),
            Put(due_key(id, 0, layout), run.start.definition.encode()),
            Delete(due_key(id, run.due_ms, layout)),
        )
        steps.append(KVTransaction((has_value(going, encoded),), changes))
    outcomes = await store.write_all(steps)
    return [run for run, outcome in zip(waiting, outcomes, strict=True) if outcome.succeeded]


def _build_move(
    going: KeyValue, record: KeyValue, due_ms: int, entries: int, layout: Keyspace
) -> KVTransaction:
    """Build the write that replaces the due time in `going`, and moves the run in the index."""
    run = layout.active_runs.name(going.key)
    old = due_key(run, decode_due_time(going.value)[0], layout)
    new = due_key(run, due_ms, layout)
    changes = (
        Put(going.key, encode_due_time(due_ms, entries)),
        Put(new, decode_run(record.value).definition.encode()),
        *(() if old == new else (Delete(old),)),
    )
    return KVTransaction((is_unchanged(going.key, going),), changes)


async def runnable(
    store: LogStore,
    now_ms: int,
    after: SagaRun | None,
    limit: int,
    definitions: Collection[str] | None,
) -> Sequence[SagaRun]:
    layout = store.layout
    runs: list[SagaRun] = []
    names = None if definitions is None else {name.encode() for name in definitions}
    start = layout.due.start
    end = due_key(b"", now_ms + 1, layout)
    if after is not None:
        start = due_key(successor(pack_id(after.start.run)), after.due_ms, layout)
    size = limit if names is None else max(limit, PAGE_SIZE)
    hint = tuple(names or ())
    while start < end and len(runs) < limit:
        (listing,) = await store.read_indexes(Get(start, end, size, containing=hint, values=hint))
        keys = [pair.key for pair in listing.pairs if names is None or pair.value in names]
        while keys and (room := limit - len(runs)):
            runs += await _read_indexed(store, keys[:room])
            del keys[:room]
        start = listing.pairs[-1].key + b"\0" if listing.more else end
    return tuple(runs)


async def _read_indexed(store: LogStore, keys: Sequence[bytes]) -> list[SagaRun]:
    """Return the runs in progress that have these keys in `due/`, and delete obsolete keys."""
    layout = store.layout
    runs = []
    obsolete = []
    ids = {key: id for key in keys if is_id(id := layout.due.name(key)[_TIME_BYTES:])}
    found = {pack_id(item[0].start.run): item for item in await read_runs(store, [*ids.values()])}
    for key, id in ids.items():
        run, awaits = found.get(id, (None, b""))
        if run is None:
            obsolete.append(KVTransaction((is_absent(layout.runs.key(id)),), (Delete(key),)))
        elif run.ended_ms is not None:
            obsolete.append(KVTransaction((is_present(layout.ended.key(id)),), (Delete(key),)))
        elif not awaits and key == due_key(id, run.due_ms, layout):
            runs.append(run)
    await store.write_all(obsolete, adds=False)
    return runs


async def count_waiting(store: LogStore, now_ms: int) -> int:
    later = Get(due_key(b"", now_ms + 1, store.layout), store.layout.due.end, count_only=True)
    (result,) = await store.read_indexes(later)
    return result.count


async def reconcile_due_times(store: LogStore, after: RunId | None, limit: int) -> RunId | None:
    layout = store.layout
    active = store.layout.active_runs
    start = active.start if after is None else active.key(successor(pack_id(after)))
    (listing,) = await store.read_indexes(Get(start, active.end, limit))
    going = {id: pair for pair in listing.pairs if is_id(id := active.name(pair.key))}
    due_times = {id: decode_due_time(pair.value) for id, pair in going.items()}
    index = {id: due_key(id, due_ms, layout) for id, (due_ms, _) in due_times.items()}
    # A due time is outdated if the next entry exists.
    following = {id: entry_key(id, n, layout) for id, (due_ms, n) in due_times.items() if due_ms}
    present = await _find_present(store, [*index.values(), *following.values()])
    unindexed = {id for id, key in index.items() if key not in present}
    wrong = [id for id in going if id in unindexed or following.get(id) in present]
    for first in range(0, len(wrong), _LAST_ENTRIES_PER_READ):
        batch = wrong[first : first + _LAST_ENTRIES_PER_READ]
        records = zip(batch, await store.read_keys(*map(layout.runs.key, batch)), strict=True)
        await store.write_all(
            [_build_move(going[id], record, 0, 0, layout) for id, record in records if record]
        )
    if listing.more and going:
        return _run_id(max(going))
    await _delete_obsolete_due_keys(store)
    return None


async def _delete_obsolete_due_keys(store: LogStore) -> None:
    """Delete the index keys of the runs that have ended."""
    due = store.layout.due
    active = store.layout.active_runs
    counts = await store.read_indexes(Get(*due, count_only=True), Get(*active, count_only=True))
    start = due.start
    more = counts[0].count != counts[1].count
    while more:
        listing = await store.read_range(Get(start, due.end, PAGE_SIZE, keys_only=True))
        going = {pair.key: active.key(pair.key[-TRANSACTION_BYTES:]) for pair in listing.pairs}
        present = await _find_present(store, [*going.values()])
        await _read_indexed(store, [key for key in going if going[key] not in present])
        start = max(going, default=start) + b"\0"
        more = listing.more


# Reading the state of runs.


async def _find_present(store: LogStore, keys: Sequence[bytes]) -> set[bytes]:
    """Return those of the keys that exist."""
    present: set[bytes] = set()
    size = store.limits.operations
    for first in range(0, len(keys), size):
        gets = (Get(key, keys_only=True) for key in keys[first : first + size])
        present.update(pair.key for result in await store.read(*gets) for pair in result.pairs)
    return present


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
        due_ms, _ = decode_due_time(going.pairs[0].value if going.pairs else b"")
        yield (
            SagaRun(start, entries.count, ended_ms, due_ms),
            b"" if going.pairs or ended.pairs else value.awaits,
        )


def _run_id(run: bytes) -> RunId:
    return RunId(unpack_transaction(run))
