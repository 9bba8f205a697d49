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

from syncpoint.coordinator.errors import LogFull
from syncpoint.coordinator.log.codec import TRANSACTION_BYTES, unpack_transaction
from syncpoint.coordinator.log.journal import STEPS, Keep, SagaPage, SagaRun
from syncpoint.coordinator.log.rows import key_of
from syncpoint.coordinator.log.saga_register import another_saga, out_of_turn, undecided
from syncpoint.coordinator.log.shared import saga_ids
from syncpoint.coordinator.log.shared.backlog import Backlog
from syncpoint.coordinator.log.shared.layout import (
    Layout,
    Range,
    below,
    is_absent,
    is_id,
    stands,
    successor,
)
from syncpoint.coordinator.log.shared.store import Store
from syncpoint.coordinator.model import RunId, SagaStart, TransactionId
from syncpoint.coordinator.stores.operations import (
    Compare,
    Conditional,
    Delete,
    Found,
    Get,
    Pair,
    Put,
)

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


def run_value(saga: str, definition: str, body: bytes, awaits: bytes) -> bytes:
    """Encode the value of a run key."""
    return _encoder.encode(RunValue(saga, definition, body, awaits))


def run_of(value: bytes) -> RunValue:
    """Reverse `encode_run`."""
    return _decoder.decode(value)


# Sagas that a transaction starts.


def starting(
    starts: Sequence[SagaStart], awaits: bytes, layout: Layout
) -> tuple[list[Compare], list[Put]]:
    """Build the conditions and writes that start sagas. Of two with the same id, the first wins.

    If `awaits` is the id of a delegated transaction, the sagas start only once it commits.
    """
    taken: list[bytes] = []
    changes: list[Put] = []
    for start in starts:
        run = key_of(start.run)
        *keys, tombstone = _names(start, layout)
        if not set(keys) & set(taken):
            value = run_value(start.saga, start.definition, start.body, awaits)
            changes += [Put(keys[0], run), Put(keys[1], value)]
            if awaits:
                changes.append(Put(layout.awaiting.key(awaits + run), start.saga.encode()))
            else:
                changes.append(Put(layout.going.key(run), b""))
        taken += (*keys, tombstone)
    return [is_absent(key) for key in dict.fromkeys(taken)], changes


def _names(start: SagaStart, layout: Layout) -> tuple[bytes, bytes, bytes]:
    saga = start.saga.encode()
    return layout.sagas.key(saga), layout.runs.key(key_of(start.run)), layout.forgotten.key(saga)


async def holder_of(store: Store, start: SagaStart) -> TransactionId | None:
    """Return the run that conflicts with this start's saga id or run id, for `ClaimHeld`."""
    saga, run, tombstone = await store.read_ones(*_names(start, store.layout))
    if saga is not None:
        return unpack_transaction(saga.value)
    if tombstone is not None:
        return TransactionId(saga_ids.read(start.saga, tombstone.value).start.run)
    return None if run is None else TransactionId(start.run)


def resolving(awaiting: Sequence[Pair], layout: Layout, *, commits: bool) -> Iterator[Put | Delete]:
    """Yield the writes that start the runs waiting for a transaction, or delete them."""
    for pair in awaiting:
        run = layout.awaiting.name(pair.key)[TRANSACTION_BYTES:]
        yield Delete(pair.key)
        if commits:
            yield Put(layout.going.key(run), b"")
        else:
            yield Delete(layout.runs.key(run))
            yield Delete(layout.sagas.key(pair.value))


# Implementation of `Journal`.


async def start(
    store: Store, start: SagaStart, first: bytes | None, ended_ms: int | None
) -> SagaRun:
    """Record a start unless the saga id is taken, and return the run that has the id."""
    free, changes = starting([start], b"", store.layout)
    id = key_of(start.run)
    if first is not None:
        changes.append(Put(entry_key(id, 0, store.layout), first))
        if ended_ms is not None:
            going = store.layout.going.key(id)
            changes = [put for put in changes if put.key != going]
            changes += ended(id, ended_ms, store.layout)
    while True:
        (outcome,) = await store.write(Conditional(tuple(free), tuple(changes)))
        if outcome.succeeded:
            return SagaRun(start) if first is None else SagaRun(start, 1, ended_ms)
        saga, run, tombstone = await store.read_ones(*_names(start, store.layout))
        if saga is None and tombstone is not None:
            return saga_ids.read(start.saga, tombstone.value)
        if saga is None and run is not None:
            raise another_saga(start)
        for existing, awaits in await _look(store, [] if saga is None else [saga.value]):
            if awaits:
                raise undecided(start.saga, unpack_transaction(awaits))
            return existing
        # The conflicting run was just purged, so retry.


async def find(store: Store, saga: str) -> SagaRun | None:
    """Return the run with this saga id, if any."""
    while True:
        (saga_pair,) = await store.read_ones(store.layout.sagas.key(saga.encode()))
        if saga_pair is None:
            return None
        for run, awaits in await _look(store, [saga_pair.value]):
            return None if awaits else run


async def append(
    store: Store, run: RunId, number: int, entry: bytes, ended_ms: int | None
) -> bytes | None:
    """Write an entry unless it exists. Return the stored entry, or None if there is no run."""
    layout, id = store.layout, key_of(run)
    key = entry_key(id, number, layout)
    compares = [stands(layout.going.key(id)), is_absent(key)]
    if number:
        compares.append(stands(entry_key(id, number - 1, layout)))
    changes: list[Put | Delete] = [Put(key, entry)]
    if ended_ms is not None:
        changes += [Delete(layout.going.key(id)), *ended(id, ended_ms, layout)]
    while True:
        (outcome,) = await store.write(Conditional(tuple(compares), tuple(changes)))
        if outcome.succeeded:
            return entry
        (existing,) = await store.read_ones(key)
        if existing is not None:
            return existing.value
        states = await _look(store, [id])
        if not states or states[0][1]:
            return None
        summary = states[0][0]
        if number > summary.entries or summary.ended_ms is not None:
            raise out_of_turn(number, summary)


def ended(run: bytes, ended_ms: int, layout: Layout) -> tuple[Put, Put]:
    """Build the writes that record the end time of a run."""
    when = ended_ms.to_bytes(_TIME_BYTES, "big")
    return Put(layout.ended.key(run), when), Put(layout.ending.key(when + run), b"")


async def entries(store: Store, run: RunId, first: int, limit: int) -> Sequence[bytes]:
    """Return up to `limit` entries from number `first`; none if the run does not exist."""
    id, key_range = key_of(run), store.layout.entries
    if limit < 1:
        return ()
    get = Get(entry_key(id, first, store.layout), key_range.key(successor(id)), limit)
    if store.limits.emulates_ranges:  # the entries may be the rest of an interrupted purge
        states = Get(store.layout.going.key(id)), Get(store.layout.ended.key(id))
        result, going, has_ended = await store.read(get, *states)
        if not going.pairs and not has_ended.pairs:
            return ()
    else:
        (result,) = await store.read(get)
    return tuple(pair.value for pair in result.pairs)


async def grown(store: Store, runs: Mapping[RunId, int]) -> Sequence[RunId]:
    """Return the runs whose journals contain the entry with the given number."""
    keys = {run: entry_key(key_of(run), number, store.layout) for run, number in runs.items()}
    names, batch_size, grown_runs = [*keys], store.limits.operations, list[RunId]()
    for first in range(0, len(names), batch_size):
        batch = names[first : first + batch_size]
        answers = await store.read(*(Get(keys[run], keys_only=True) for run in batch))
        grown_runs += [run for run, result in zip(batch, answers, strict=True) if result.pairs]
    return tuple(grown_runs)


def entry_key(run: bytes, number: int, layout: Layout) -> bytes:
    """Return the key of a journal entry."""
    return layout.entries.key(run + number.to_bytes(_NUMBER_BYTES, "big"))


async def page(store: Store, after: RunId | None, limit: int, *, unended_only: bool) -> SagaPage:
    """Return up to `limit` runs after `after`, in run id order."""
    key_range = store.layout.going if unended_only else store.layout.runs
    start = key_range.start if after is None else key_range.key(successor(key_of(after)))
    runs: list[SagaRun] = []
    while True:
        (listing,) = await store.read(Get(start, key_range.end, limit + 1, keys_only=True))
        names = [key_range.name(pair.key) for pair in listing.pairs]
        runs += [
            run
            for run, awaits in await _look(store, [name for name in names if is_id(name)])
            if not (awaits or (unended_only and run.ended_ms is not None))
        ]
        if len(runs) > limit:
            return SagaPage(tuple(runs[:limit]), runs[limit - 1].start.run if limit else None)
        if not listing.more:
            return SagaPage(tuple(runs), None)
        start = key_range.key(names[-1] + b"\0")


async def oldest(store: Store) -> RunId | None:
    """Return the oldest run, including runs that wait for a last resource's outcome."""
    runs = store.layout.runs
    (result,) = await store.read(Get(*runs, limit=1, keys_only=True))
    names = [runs.name(pair.key) for pair in result.pairs]  # foreign keys sort after all ids
    return _run_id(names[0]) if names and is_id(names[0]) else None


async def forget(
    store: Store, backlog: Backlog, limit: int, ended_before_ms: int, keep: Keep | None
) -> int:
    """Delete up to `limit` runs that ended before `ended_before_ms`, earliest first."""
    before = store.layout.ending.key(ended_before_ms.to_bytes(_TIME_BYTES, "big"))
    while True:
        endings = await backlog.take(limit, before)
        count = await _purge(store, endings, keep) if endings else 0
        if count or not backlog.discard():
            return count


def step_claims(run: bytes, layout: Layout) -> Range:
    """Return the range of the claims of a run's steps."""
    return below(layout.claims.key(f"{STEPS}\0{_run_id(run)}/".encode()))


async def _purge(store: Store, endings: Sequence[bytes], keep: Keep | None) -> int:
    """Delete the runs with these keys in `ending/`; return how many this call completed."""
    layout, is_split = store.layout, store.limits.emulates_ranges
    runs = {key: layout.ending.name(key)[_TIME_BYTES:] for key in endings}
    sagas = {key_of(run.start.run): run for run, _ in await _look(store, [*runs.values()])}
    tombstone_puts = {} if keep is None else await _kept(store, sagas, keep)
    steps, cleanups = [], []
    for key, run in runs.items():
        rest = (
            Delete(layout.entries.key(run), layout.entries.key(successor(run))),
            Delete(*step_claims(run, layout)),
            Delete(key),
        )
        if is_split or run not in sagas:
            cleanups.append(Conditional((stands(key),), rest))
        if run in sagas:
            changes = (
                Delete(layout.ended.key(run)),
                Delete(layout.runs.key(run)),
                Delete(layout.sagas.key(sagas[run].start.saga.encode())),
                *tombstone_puts.get(run, ()),
                *(() if is_split else rest),
            )
            steps.append(Conditional((stands(layout.runs.key(run)),), changes))
    try:
        outcomes = await store.write_all(steps, adds=bool(tombstone_puts))
    except LogFull:  # free the space anyway, without writing tombstones
        steps = [
            Conditional(
                item.compares, tuple(step for step in item.then if isinstance(step, Delete))
            )
            for item in steps
        ]
        outcomes = await store.write_all(steps, adds=False)
    cleaned = await store.write_all(cleanups, adds=False)
    return sum(item.succeeded for item in (cleaned if is_split else outcomes + cleaned))


async def _kept(
    store: Store, runs: Mapping[bytes, SagaRun], keep: Keep
) -> dict[bytes, tuple[Put, Put]]:
    """Build the tombstone writes of each run for which `keep` returns a body."""
    puts, names = {}, [run for run, saga_run in runs.items() if saga_run.entries]
    for first in range(0, len(names), _LAST_ENTRIES_PER_READ):
        batch = names[first : first + _LAST_ENTRIES_PER_READ]
        keys = (entry_key(run, runs[run].entries - 1, store.layout) for run in batch)
        for run, last in zip(batch, await store.read_ones(*keys), strict=True):
            body = None if last is None else keep(runs[run], last.value)
            if body is not None:
                puts[run] = saga_ids.keeping(runs[run], body, store.layout)
    return puts


# Reading the state of runs.


async def _look(store: Store, runs: Sequence[bytes]) -> list[tuple[SagaRun, bytes]]:
    """Return each existing run, read from one snapshot, with the transaction that it awaits."""
    states: list[tuple[SagaRun, bytes]] = []
    batch_size = store.limits.operations // 4
    for first in range(0, len(runs), batch_size):
        batch = runs[first : first + batch_size]
        answers = await store.read(*(get for run in batch for get in _state(run, store.layout)))
        for index, run in enumerate(batch):
            states += _shown(run, *answers[4 * index : 4 * index + 4])
    return states


def _state(run: bytes, layout: Layout) -> tuple[Get, ...]:
    return (
        Get(layout.runs.key(run)),
        Get(layout.going.key(run)),
        Get(layout.ended.key(run)),
        Get(layout.entries.key(run), layout.entries.key(successor(run)), count_only=True),
    )


def _shown(
    run: bytes, record: Found, going: Found, ended: Found, entries: Found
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
