"""Find the sagas that match a listing's filter, in a PostgreSQL log.

The server evaluates the filter, a `RunSearch`, on one window of *runs* (executions of sagas) at a
time.

An index lookup for each of many runs costs several times more than scanning their keys. So each
window first intersects a scan per condition, and only the remaining runs are looked up.
"""

from __future__ import annotations

import asyncio
from binascii import unhexlify
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from operator import attrgetter

import msgspec

from ...runtime.scheduling import stop_tasks
from ...stores.postgresql.quoting import hex_bytea
from ...stores.postgresql.session import Rows
from ..codec import TRANSACTION_BYTES
from ..journal import MAX_SCAN_BYTES, MAX_SCAN_RUNS, RunSearch, ScannedStart, pack_number
from ..kv.journals import RunValue
from ..kv.search import to_scanned_starts
from ..kv.store import KeyRange, Keyspace

MIN_WINDOW_RUNS = 2_000
MAX_WINDOW_RUNS = 16_000
"""Runs examined per statement. The first window is small because it usually fills a page."""

_PLANNER_SETTINGS = "".join(
    f"SET LOCAL {name} = off; " for name in ("jit", "enable_seqscan", "enable_bitmapscan")
)
"""Statistics cannot tell the key ranges of one table apart, and are often out of date."""
_ID_OFFSET = "CASE get_byte(value, 1) WHEN 217 THEN 4 WHEN 218 THEN 5 WHEN 219 THEN 7 ELSE 3 END"
"""The position of the saga id in a run's value, after two MessagePack headers."""
_ARRAY_HEADER = b"\xdd"
_PAIR_HEADER = b"\x92\xc4" + bytes([TRANSACTION_BYTES])
"""In MessagePack, the beginning of a pair whose first item is a packed run id."""
_starts_decoder = msgspec.msgpack.Decoder(list[tuple[bytes, RunValue]])


async def iter_candidates(
    select: Callable[[str], Awaitable[Rows]],
    table: str,
    layout: Keyspace,
    search: RunSearch,
    limit: int,
    *,
    keys_table: str = "",
) -> AsyncGenerator[list[bytes]]:
    """Yield the packed ids of the matching runs in order, up to `limit` at a time.

    `keys_table` is a cheaper source for the bounds of windows. It may also have obsolete keys.
    """
    keys_table = keys_table or table

    async def select_runs(query: str) -> list[bytes]:
        return [bytes.fromhex(run) for (run,) in await select(_PLANNER_SETTINGS + query)]

    size = MIN_WINDOW_RUNS
    has_few = False
    if search.ended is False:
        has_few = not await select_runs(_Queries(keys_table, layout, search).nth_active_run(size))
    while True:
        keys = _Queries(keys_table, layout, search)
        ends = [] if has_few or search.runs else await select_runs(keys.nth_run(size))
        end = int.from_bytes(ends[0], "big") if ends else None
        window = _Queries(table, layout, search if end is None else search.through(end))
        runs = await select_runs(window.matching_runs(limit, scans=not has_few))
        yield runs
        if len(runs) == limit:
            end = int.from_bytes(runs[-1], "big")
        if end is None:
            return
        search = search.after(end)
        size = min(4 * size, MAX_WINDOW_RUNS)


async def scan_starts(
    select: Callable[[str], Awaitable[Rows]], table: str, layout: Keyspace, search: RunSearch
) -> AsyncGenerator[list[ScannedStart]]:
    """Implement `Journal.scan_starts`. The server reads a batch ahead of the caller."""

    async def read(rest: RunSearch) -> Rows:
        return await select(_PLANNER_SETTINGS + _Queries(table, layout, rest).first_starts())

    reading = asyncio.create_task(read(search))
    try:
        while rows := await reading:
            starts = to_scanned_starts(_starts_decoder.decode(unhexlify(rows[0][0])))
            starts.sort(key=attrgetter("run"), reverse=search.newest_first)
            reading = asyncio.create_task(read(search.after(starts[-1].run)))
            yield starts
    finally:
        await stop_tasks([reading], grace=1.0)  # cancelling it would close its connection


class _Queries(msgspec.Struct, frozen=True):
    """Builds the queries of one search. Their results are in hexadecimal."""

    table: str
    layout: Keyspace
    search: RunSearch

    def nth_run(self, number: int) -> str:
        return self._nth(self.layout.runs, number)

    def nth_active_run(self, number: int) -> str:
        return self._nth(self.layout.active_runs, number)

    def first_starts(self) -> str:
        """Select a batch of starts as one MessagePack array, which decodes faster than rows."""
        keys = self.layout.runs
        value = "value"
        if self.search.ended is False:
            keys = self.layout.active_runs
            value = self._look_up(self.layout.runs, "value")
        order = f"ORDER BY key {self._direction}"
        rows = (
            f"SELECT key, {_run_id(keys)} AS run, value {self._within(keys)} "
            f"AND length(key) = {len(keys.start) + TRANSACTION_BYTES}"
        )
        first = f"SELECT key, run, {value} AS value FROM ({rows}) AS found {order}"
        sized = (
            f"SELECT run, value, sum(length(value)) OVER ({order} ROWS UNBOUNDED PRECEDING) "
            f"AS size FROM ({first} LIMIT {MAX_SCAN_RUNS}) AS batch"
        )
        return (
            f"SELECT encode({hex_bytea(_ARRAY_HEADER)} || int4send(count(*)::int) || "
            f"string_agg({hex_bytea(_PAIR_HEADER)} || run || value, ''), 'hex') FROM ({sized}) "
            f"AS sized WHERE size - length(value) < {MAX_SCAN_BYTES} HAVING count(*) > 0"
        )

    def matching_runs(self, limit: int, *, scans: bool) -> str:
        search = self.search
        layout = self.layout
        sources = []
        lookups = ["true"]
        if search.runs:
            lookups.append(f"run IN ({', '.join(hex_bytea(pack_number(n)) for n in search.runs)})")
        if search.ended is False:
            sources.append(self._scan(layout.active_runs))
        if search.ended:
            lookups.append(self._look_up(layout.ended, "true"))
        on_start = self._start_condition()
        if scans and (on_start != "true" or not sources):
            sources.append(self._scan(layout.runs, on_start))
        else:
            lookups.append(self._look_up(layout.runs, on_start))
        journal = (
            f"FROM {self.table} WHERE key > {hex_bytea(layout.entries.start)} || run "
            f"AND key <= {hex_bytea(layout.entries.start)} || run || decode('ffffffff', 'hex')"
        )
        if patterns := search.in_any_entry:
            if scans:
                sources.append(self._scan(layout.entries, _contains(patterns)))
            else:
                lookups.append(f"(SELECT true {journal} AND {_contains(patterns)} LIMIT 1)")
        if patterns := search.in_last_entry:
            sources += [self._scan(layout.entries, _contains(patterns))] if scans else []
            lookups.append(f"(SELECT {_contains(patterns)} {journal} ORDER BY key DESC LIMIT 1)")
        # OFFSET 0 makes the server sort first, and so stop the lookups at the limit.
        return (
            f"SELECT encode(run, 'hex') FROM ({' INTERSECT '.join(sources)} "
            f"ORDER BY run {self._direction} OFFSET 0) AS candidate "
            f"WHERE {' AND '.join(lookups)} ORDER BY run {self._direction} LIMIT {limit}"
        )

    @property
    def _direction(self) -> str:
        return "DESC" if self.search.newest_first else "ASC"

    def _start_condition(self) -> str:
        """Return a condition that every matching start record satisfies."""
        search = self.search
        conditions = []
        if prefix := search.prefix.encode():
            conditions.append(f"substr(value, {_ID_OFFSET}, {len(prefix)}) = {hex_bytea(prefix)}")
        if search.definition:
            name = msgspec.msgpack.encode(search.definition)
            conditions.append(_contains([name + bytes([header]) for header in b"\xc4\xc5\xc6"]))
        if search.in_body:
            conditions.append(_contains(search.in_body))
        return " AND ".join(conditions) or "true"

    def _within(self, keys: KeyRange) -> str:
        low, high = (
            hex_bytea(keys.key(pack_number(n))) for n in (self.search.low, self.search.high)
        )
        return f"FROM {self.table} WHERE key >= {low} AND key < {high}"

    def _nth(self, keys: KeyRange, number: int) -> str:
        return (
            f"SELECT encode({_run_id(keys)}, 'hex') FROM (SELECT key {self._within(keys)} "
            f"ORDER BY key {self._direction} LIMIT 1 OFFSET {number - 1}) AS last"
        )

    def _scan(self, keys: KeyRange, condition: str = "true") -> str:
        return f"SELECT {_run_id(keys)} AS run {self._within(keys)} AND {condition}"

    def _look_up(self, keys: KeyRange, condition: str) -> str:
        return f"(SELECT {condition} FROM {self.table} WHERE key = {hex_bytea(keys.start)} || run)"


def _run_id(keys: KeyRange) -> str:
    return f"substr(key, {len(keys.start) + 1}, {TRANSACTION_BYTES})"


def _contains(patterns: Sequence[bytes]) -> str:
    conditions = (f"position({hex_bytea(pattern)} IN value) > 0" for pattern in patterns)
    return f"({' OR '.join(conditions)})"
