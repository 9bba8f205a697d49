"""Find the sagas that match a listing's filter, in stores that can only read keys forwards.

The client evaluates the filter, a `RunSearch`. It reads the *runs* (executions of sagas) in windows
of their ids, which adapt to the density of the keys. Newest first, the windows move backwards. The
layout has an index of saga ids and one of the runs in progress, but none of functions, services or
outcomes: a search for a rare one reads all starts or journals.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Iterable, Sequence
from contextlib import aclosing

from msgspec.structs import replace

from ...runtime.scheduling import system_ms
from ...stores.operations import Get, GetResult, KeyValue
from ..codec import TRANSACTION_BYTES
from ..journal import RunSearch, SagaRun, ScannedStart, contains_any, pack_number
from .journals import RunValue, decode_run, read_runs
from .store import KeyRange, LogStore, is_id, successor

MIN_PAGE_KEYS = 500
MAX_PAGE_KEYS = 8_000
"""Keys per range read. The first reads are small because they usually find enough runs."""
PAGE_SECONDS = 0.2
"""The duration of a range read above which the next one is smaller."""
MAX_INDEXED_RUNS = 20_000
"""The runs with an id prefix up to which reading all their ids is faster than a scan."""
DENSE_RATIO = 4
"""Journals are read as one range if at least one run in this many is a candidate."""
RUNS_PER_BATCH = 200
ENTRIES_PER_READ = 64
CONCURRENT_READS = 4
_ANY_VALUE = (b"",)
_MILLISECOND = 1 << 80
"""The difference between the numbers of ids that were generated a millisecond apart."""


async def collect(
    store: LogStore, candidates: AsyncGenerator[list[bytes]], search: RunSearch, limit: int
) -> list[SagaRun]:
    """Read candidates, whose journals are known to match, until `limit` of them match in all."""
    found: list[SagaRun] = []
    async with aclosing(candidates):
        async for batch in candidates:
            pending = [run for run in batch if is_id(run)]
            while pending and len(found) < limit:
                count = limit - len(found)
                found += [
                    run
                    for run, awaits in await read_runs(store, pending[:count])
                    if not awaits
                    and search.ended in (None, run.ended_ms is not None)
                    and search.matches_start(run.start.saga, run.start.definition, run.start.body)
                ]
                del pending[:count]
            if len(found) >= limit:
                break
    return found


class _RangeReader:
    """Reads pages of a key range. They grow while the store is fast, so large values limit them."""

    def __init__(self, store: LogStore, containing: tuple[bytes, ...]) -> None:
        self.limit = MIN_PAGE_KEYS
        self._store = store
        self._containing = containing

    async def read(self, start: bytes, end: bytes) -> GetResult:
        """Read a page. Keys whose values do not match may be omitted; all values if no patterns."""
        patterns = self._containing
        began = time.monotonic()
        get = Get(start, end, self.limit, keys_only=not patterns, containing=patterns)
        page = await self._store.read_range(get)
        if time.monotonic() - began > PAGE_SECONDS:
            self.limit = max(self.limit // 2, MIN_PAGE_KEYS)
        elif page.count >= self.limit // 3:
            self.limit = min(2 * self.limit, MAX_PAGE_KEYS)
        return page


async def iter_candidates(store: LogStore, search: RunSearch) -> AsyncGenerator[list[bytes]]:
    """Yield, in order, the packed ids of the runs that may match and whose journals do."""
    patterns = search.in_last_entry or search.in_any_entry
    reader = _RangeReader(store, patterns)
    async with aclosing(_iter_starts(store, search)) as batches:
        async for runs, is_dense in batches:
            if runs and is_dense and patterns:
                runs = await _scan_journals(reader, store.layout.entries, runs, patterns)
            for first in range(0, len(runs), RUNS_PER_BATCH):
                yield await _filter_journals(store, search, runs[first : first + RUNS_PER_BATCH])


async def scan_starts(store: LogStore, search: RunSearch) -> AsyncGenerator[list[ScannedStart]]:
    """Implement `Journal.scan_starts`."""
    is_active = search.ended is False
    source = store.layout.active_runs if is_active else store.layout.runs
    windows = _iter_windows(store, source, search, () if is_active else _ANY_VALUE)
    async with aclosing(windows):
        async for pairs, _, _ in windows:
            values = {run: pair.value for pair in pairs if is_id(run := source.name(pair.key))}
            if is_active:
                values = await _read_starts(store, [*values])
            yield to_scanned_starts((run, decode_run(value)) for run, value in values.items())


def to_scanned_starts(runs: Iterable[tuple[bytes, RunValue]]) -> list[ScannedStart]:
    """Convert packed run ids with the values of their keys."""
    return [
        ScannedStart(int.from_bytes(run, "big"), value.saga, value.definition, value.body)
        for run, value in runs
    ]


async def _iter_starts(
    store: LogStore, search: RunSearch
) -> AsyncGenerator[tuple[list[bytes], bool]]:
    """Yield the runs whose start records may match, in batches.

    Each comes with True if it has a large share of all runs between its first and its last.
    """
    if search.runs:
        runs = [pack_number(run) for run in search.runs if search.low <= run < search.high]
        yield sorted(runs, reverse=search.newest_first), False
        return
    layout = store.layout
    patterns = _start_patterns(search)
    is_active = search.ended is False
    source = layout.active_runs if is_active else layout.runs
    examined = 0
    may_use_index = bool(search.prefix)
    windows = _iter_windows(store, source, search, () if is_active else patterns)
    async with aclosing(windows):
        async for pairs, count, rest in windows:
            values = {run: pair.value for pair in pairs if is_id(run := source.name(pair.key))}
            if is_active:
                yield await _read_and_filter_starts(store, search, [*values]), False
            else:
                runs = _filter_starts(search, values) if patterns else [*values]
                yield runs, len(runs) * DENSE_RATIO >= count
            examined += count
            # Only now, because a common prefix has filled the page already.
            if may_use_index and examined >= MIN_PAGE_KEYS:
                may_use_index = False
                if (indexed := await _read_prefix(store, rest)) is not None:
                    for first in range(0, len(indexed), RUNS_PER_BATCH):
                        batch = indexed[first : first + RUNS_PER_BATCH]
                        yield await _read_and_filter_starts(store, search, batch), False
                    return


def _start_patterns(search: RunSearch) -> tuple[bytes, ...]:
    """Return byte strings of which the value of each matching run contains at least one."""
    name = search.prefix or search.definition
    return (name.encode(),) if name else search.in_body


async def _iter_windows(
    store: LogStore, keys: KeyRange, search: RunSearch, containing: tuple[bytes, ...]
) -> AsyncGenerator[tuple[Sequence[KeyValue], int, RunSearch]]:
    """Yield the keys of each window in order, their number, and the search for the rest.

    With `containing`, keys whose values do not match may be omitted. Without it, values are empty.
    """

    def bounds(low: int, high: int) -> tuple[bytes, bytes]:
        return keys.key(pack_number(low)), keys.key(pack_number(high))

    if search.low >= search.high:
        return
    first = Get(*bounds(search.low, search.high), limit=1, keys_only=True)
    if not (oldest := (await store.read_range(first)).pairs):
        return
    low = _run_number(keys, oldest[0])
    high = search.high
    span = 10_000 * _MILLISECOND
    # Windows before the present are bounded, and one window normally covers all after it.
    now = min(max(system_ms() * _MILLISECOND, low), high)
    reader = _RangeReader(store, containing)
    while low < high:
        if search.newest_first:
            start = now if now < high else max(low, high - span)
            page = await reader.read(*bounds(start, high))
            if page.more:
                # A range is read oldest first, so the newest runs were cut off. Narrow the window.
                unread = high - _run_number(keys, page.pairs[-1])
                span = max(unread // 2, 1)
                now = high  # later windows are limited by `span`, even those in the future
                continue
            pairs = page.pairs[::-1]
            high = start
        else:
            end = high if low >= now else min(high, low + span)
            page = await reader.read(*bounds(low, end))
            if page.more:
                end = _run_number(keys, page.pairs[-1]) + 1
                span = end - low
            pairs = page.pairs
            low = end
        if page.count < reader.limit // 3:
            span *= 2
        if pairs:
            yield pairs, min(page.count, reader.limit), replace(search, low=low, high=high)


def _run_number(keys: KeyRange, pair: KeyValue) -> int:
    return int.from_bytes(keys.name(pair.key).ljust(16, b"\0")[:16], "big")


async def _read_prefix(store: LogStore, search: RunSearch) -> list[bytes] | None:
    """Return the runs whose saga ids have the search's prefix, or None if there are too many."""
    start = store.layout.sagas.key(search.prefix.encode())
    # The index includes ended runs, which a search for runs in progress would read in vain.
    limit = 4 * MIN_PAGE_KEYS if search.ended is False else MAX_INDEXED_RUNS
    page = await store.read_range(Get(start, start + b"\xff", limit))
    low = pack_number(search.low)
    high = pack_number(search.high)
    runs = (pair.value for pair in page.pairs if low <= pair.value < high and is_id(pair.value))
    return None if page.more else sorted(runs, reverse=search.newest_first)


def _filter_starts(search: RunSearch, values: dict[bytes, bytes]) -> list[bytes]:
    """Return the runs whose start records match."""
    starts = zip(values, map(decode_run, values.values()), strict=True)
    return [run for run, s in starts if search.matches_start(s.saga, s.definition, s.body)]


async def _read_and_filter_starts(
    store: LogStore, search: RunSearch, runs: list[bytes]
) -> list[bytes]:
    if not _start_patterns(search):
        return runs
    return _filter_starts(search, await _read_starts(store, runs))


async def _read_starts(store: LogStore, runs: list[bytes]) -> dict[bytes, bytes]:
    results = await _read_all(store, [Get(store.layout.runs.key(run)) for run in runs])
    return {run: pairs[0].value for run, pairs in zip(runs, results, strict=True) if pairs}


async def _scan_journals(
    reader: _RangeReader, entries: KeyRange, runs: list[bytes], patterns: tuple[bytes, ...]
) -> list[bytes]:
    """Return the runs with an entry that contains a pattern, reading their entries as one range."""
    matching: set[bytes] = set()
    start = entries.key(min(runs))
    end = entries.key(successor(max(runs)))
    while True:
        page = await reader.read(start, end)
        matching |= {
            entries.name(pair.key)[:TRANSACTION_BYTES]
            for pair in page.pairs
            if contains_any((pair.value,), patterns)
        }
        if not page.more:
            return [run for run in runs if run in matching]
        start = page.pairs[-1].key + b"\0"


async def _filter_journals(store: LogStore, search: RunSearch, runs: list[bytes]) -> list[bytes]:
    """Return the runs whose journals match, reading long journals a page at a time."""
    if not (search.in_any_entry or search.in_last_entry):
        return runs
    entries = store.layout.entries
    has_any = set()
    has_last = {}
    positions = {run: entries.key(run) for run in runs}
    while positions:
        gets = [
            Get(start, entries.key(successor(run)), ENTRIES_PER_READ)
            for run, start in positions.items()
        ]
        pages = zip(positions, await _read_all(store, gets), strict=True)
        positions = {}
        for run, pairs in pages:
            if contains_any((pair.value for pair in pairs), search.in_any_entry):
                has_any.add(run)
            if pairs or run not in has_last:
                has_last[run] = contains_any((p.value for p in pairs[-1:]), search.in_last_entry)
            if len(pairs) == ENTRIES_PER_READ:
                number = int.from_bytes(pairs[-1].key[-4:], "big") + 1
                positions[run] = entries.key(run + number.to_bytes(4, "big"))
    return [run for run in runs if run in has_any and has_last[run]]


async def _read_all(store: LogStore, gets: Sequence[Get]) -> list[Sequence[KeyValue]]:
    size = min(store.limits.operations - 4, 128)
    batches = [gets[first : first + size] for first in range(0, len(gets), size)]
    pages: list[Sequence[KeyValue]] = []
    for first in range(0, len(batches), CONCURRENT_READS):
        reads = (store.read(*batch) for batch in batches[first : first + CONCURRENT_READS])
        pages += [result.pairs for results in await asyncio.gather(*reads) for result in results]
    return pages
