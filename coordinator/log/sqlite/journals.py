"""SQL for saga journals. `JournalState` defines the semantics.

Like `SQLiteStore`, all methods are synchronous and run inside the batch's transaction.

A `RunSearch` is evaluated a window of runs at a time.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing

import apsw

from ...model import RunId, SagaStart, TransactionId
from ..base import ClaimHeld
from ..codec import pack_transaction, unpack_transaction
from ..journal import (
    MAX_SCAN_BYTES,
    MAX_SCAN_RUNS,
    STEP_CLAIM_SPACE,
    RunSearch,
    SagaPage,
    SagaRun,
    ScannedStart,
    TombstoneFactory,
    clamp_due,
    pack_number,
)
from ..state import out_of_sequence_error, run_conflict_error, undecided_start_error

WINDOW_RUNS = 5_000
"""Runs examined per transaction. Every other process waits for the file meanwhile."""


def find_window_end(connection: apsw.Connection, search: RunSearch) -> int | None:
    """Return the last run of the search's first window, or None if that window is the last."""
    unended = "AND ended_ms IS NULL" if search.ended is False else ""
    run = connection.execute(
        f"SELECT run FROM {_source(search)} WHERE run >= ? AND run < ? {unended} "
        f"{_order(search)} LIMIT 1 OFFSET ?",
        (pack_number(search.low), pack_number(search.high), WINDOW_RUNS - 1),
    ).get
    return None if run is None else int.from_bytes(run, "big")


def build_clause(search: RunSearch, limit: int) -> tuple[str, tuple[str | bytes | int, ...]]:
    """Return what follows `FROM saga` in a query for the matching runs, and its parameters."""
    conditions = ["run >= ? AND run < ?"]
    values: list[str | bytes | int] = [pack_number(search.low), pack_number(search.high)]
    if search.runs:
        conditions.append(f"run IN ({', '.join('?' * len(search.runs))})")
        values += map(pack_number, search.runs)
    if search.prefix:
        conditions.append("substr(CAST(id AS BLOB), 1, ?) = ?")
        values += len(search.prefix.encode()), search.prefix.encode()
    if search.definition:
        conditions.append("definition = ?")
        values.append(search.definition)
    if search.ended is not None:  # the plus sign keeps the index by end time out of the plan
        conditions.append("+ended_ms IS NOT NULL" if search.ended else "ended_ms IS NULL")
    conditions.append("awaits IS NULL")
    in_journal = "FROM entry WHERE entry.run = saga.run"
    for patterns, column, template in (
        (search.in_body, "body", "({})"),
        (search.in_last_entry, "entry", f"(SELECT {{}} {in_journal} ORDER BY number DESC LIMIT 1)"),
        (search.in_any_entry, "entry", f"(SELECT 1 {in_journal} AND ({{}}))"),
    ):
        if patterns:
            conditions.append(template.format(" OR ".join([f"instr({column}, ?)"] * len(patterns))))
            values += patterns
    index = _source(search).removeprefix("saga")
    return f"{index} WHERE {' AND '.join(conditions)} {_order(search)} LIMIT ?", (*values, limit)


def _source(search: RunSearch) -> str:
    return "saga INDEXED BY saga_unended" if search.ended is False else "saga"


def _order(search: RunSearch) -> str:
    return "ORDER BY run DESC" if search.newest_first else "ORDER BY run"


_SELECT_RUNS = """
SELECT run, id, definition, body, ended_ms,
    (SELECT ifnull(max(number) + 1, 0) FROM entry WHERE entry.run = saga.run),
    ifnull((SELECT due_ms FROM saga_due WHERE saga_due.run = saga.run), 0) FROM saga
"""
_OF_FUNCTIONS = "definition IN (SELECT value FROM json_each(?4)) AND"
_RUNNABLE = """
JOIN (
    SELECT due_ms, run FROM saga_due AS due
    WHERE {} (due_ms, run) > (?1, ?2) AND due_ms <= ?3
        AND (SELECT awaits IS NULL FROM saga WHERE saga.run = due.run)
    ORDER BY due_ms, run LIMIT ?5
) AS page USING (run) ORDER BY page.due_ms, run
"""
_SET_DUE_TIME = """
UPDATE saga_due SET due_ms = ?3
WHERE run = ?1 AND (SELECT awaits IS NULL FROM saga WHERE run = ?1)
    AND ?2 = (SELECT ifnull(max(number) + 1, 0) FROM entry WHERE run = ?1)
"""
_INSERT = "INSERT INTO saga VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT DO NOTHING"

_APPEND = """
INSERT INTO entry SELECT ?1, ?2, ?3
WHERE EXISTS (SELECT 1 FROM saga WHERE run = ?1 AND awaits IS NULL AND ended_ms IS NULL)
    AND ?2 = (SELECT ifnull(max(number) + 1, 0) FROM entry WHERE run = ?1)
"""


def pack_run(run: RunId) -> bytes:
    """Sixteen bytes in the order of runs; raises `ValueError` for what is not an id."""
    return pack_transaction(TransactionId(run))


class SQLiteJournals:
    """Access to the journal tables through the store's connection."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection

    def start(self, start: SagaStart, first: bytes | None, ended_ms: int | None) -> SagaRun:
        ended_ms = None if first is None else ended_ms
        if self._insert(start, awaits=None, ended_ms=ended_ms):
            if first is not None:
                entry = (pack_run(start.run), 0, first)
                self._connection.execute("INSERT INTO entry VALUES (?, ?, ?)", entry)
            return SagaRun.from_start(start, first, ended_ms)
        rows = self._connection.execute("SELECT awaits FROM saga WHERE id = ?", (start.saga,))
        awaited = [transaction for (transaction,) in rows]
        if not awaited:
            tombstone = self.find_forgotten(start.saga)
            if tombstone is None:
                raise run_conflict_error(start)
            return tombstone
        if awaited[0] is not None:
            raise undecided_start_error(start.saga, unpack_transaction(awaited[0]))
        return self._select_runs("WHERE id = ?", (start.saga,))[0]

    def _insert(self, start: SagaStart, awaits: bytes | None, ended_ms: int | None = None) -> bool:
        """Insert a start record. Return False if its saga id or run id is taken."""
        run = pack_run(start.run)
        values = (run, start.saga, start.definition, start.body, awaits, ended_ms)
        self._connection.execute(_INSERT, values)
        is_new = self._connection.changes() == 1
        if is_new and start.due_ms:
            self.set_due_time(run, 0, start.due_ms)
        return is_new

    def _select_runs(self, clause: str, values: tuple[str | bytes | int, ...]) -> list[SagaRun]:
        rows = self._connection.execute(f"{_SELECT_RUNS} {clause}", values)
        return [
            SagaRun(SagaStart(saga, _unpack_run(run), definition, body), entries, ended_ms, due_ms)
            for run, saga, definition, body, ended_ms, entries, due_ms in rows
        ]

    def append(self, run: bytes, number: int, entry: bytes, ended_ms: int | None) -> bytes | None:
        self._connection.execute(_APPEND, (run, number, entry))
        if self._connection.changes() == 0:
            return self._read_existing_entry(run, number)
        if ended_ms is not None:
            self._connection.execute("UPDATE saga SET ended_ms = ? WHERE run = ?", (ended_ms, run))
        return entry

    def _read_existing_entry(self, run: bytes, number: int) -> bytes | None:
        """After a failed append, return the stored entry, or None if there is no run.

        Raises `ProtocolError` if the entry is out of sequence.
        """
        runs = self._select_runs("WHERE run = ? AND awaits IS NULL", (run,))
        if not runs:
            return None
        entries = self.entries(run, number, 1)
        if not entries:
            raise out_of_sequence_error(number, runs[0])
        return entries[0]

    def entries(self, run: bytes, first: int, limit: int) -> tuple[bytes, ...]:
        rows = self._connection.execute(
            "SELECT entry FROM entry WHERE run = ? AND number >= ? ORDER BY number LIMIT ?",
            (run, first, limit),
        )
        return tuple(entry for (entry,) in rows)

    def runs_with_entry(self, runs: Mapping[RunId, int]) -> tuple[RunId, ...]:
        return tuple(run for run, number in runs.items() if self.entries(pack_run(run), number, 1))

    def find(self, saga: str) -> SagaRun | None:
        runs = self._select_runs("WHERE id = ? AND awaits IS NULL", (saga,))
        return runs[0] if runs else None

    def page(self, after: bytes, limit: int, *, unended_only: bool) -> SagaPage:
        clause = "AND ended_ms IS NULL" if unended_only else ""
        runs = self._select_runs(
            f"WHERE run > ? AND awaits IS NULL {clause} ORDER BY run LIMIT ?", (after, limit + 1)
        )
        more = len(runs) > limit and limit > 0
        return SagaPage(tuple(runs[:limit]), runs[limit - 1].start.run if more else None)

    def search(self, search: RunSearch, limit: int) -> tuple[list[SagaRun], RunSearch | None]:
        """Return the matches in the search's first window, and the rest of the search if any."""
        end = find_window_end(self._connection, search)
        runs = self._select_runs(
            *build_clause(search if end is None else search.through(end), limit)
        )
        return runs, None if end is None else search.after(end)

    def read_starts(self, search: RunSearch) -> list[ScannedStart]:
        """Return the first batch of `Journal.scan_starts`."""
        unended = "AND ended_ms IS NULL" if search.ended is False else ""
        rows = self._connection.execute(
            f"SELECT run, id, definition, body FROM {_source(search)} "
            f"WHERE run >= ? AND run < ? {unended} {_order(search)} LIMIT ?",
            (pack_number(search.low), pack_number(search.high), MAX_SCAN_RUNS),
        )
        starts = []
        size = 0
        with closing(rows):
            for run, saga, definition, body in rows:
                starts.append(ScannedStart(int.from_bytes(run, "big"), saga, definition, body))
                size += len(body)
                if size >= MAX_SCAN_BYTES:
                    break
        return starts

    def set_due_time(self, run: bytes, entries: int, due_ms: int) -> bool:
        self._connection.execute(_SET_DUE_TIME, (run, entries, clamp_due(due_ms)))
        return self._connection.changes() == 1

    def claim(self, run: SagaRun) -> bool:
        values = pack_run(run.start.run), run.entries, 0, run.due_ms
        self._connection.execute(f"{_SET_DUE_TIME} AND due_ms = ?4 AND due_ms > 0", values)
        return self._connection.changes() == 1

    def runnable(
        self, now_ms: int, after: SagaRun | None, limit: int, definitions: Collection[str] | None
    ) -> tuple[SagaRun, ...]:
        start = (0, b"") if after is None else (after.due_ms, pack_run(after.start.run))
        names = json.dumps(None if definitions is None else [*definitions])
        clause = _RUNNABLE.format("" if definitions is None else _OF_FUNCTIONS)
        return tuple(self._select_runs(clause, (*start, now_ms, names, limit)))

    def count_waiting(self, now_ms: int) -> int:
        query = "SELECT count(*) FROM saga_due WHERE due_ms > ?"
        return int(self._connection.execute(query, (now_ms,)).get)

    def oldest(self, after: RunId | None) -> RunId | None:
        start = b"" if after is None else pack_run(after)
        run = self._connection.execute("SELECT min(run) FROM saga WHERE run > ?", (start,)).get
        return None if run is None else _unpack_run(run)

    def forget(
        self, limit: int, since_ms: int, ended_before_ms: int, keep: TombstoneFactory | None
    ) -> int:
        runs = self._select_runs(
            "WHERE ended_ms >= ? AND ended_ms < ? ORDER BY ended_ms, run LIMIT ?",
            (since_ms, ended_before_ms, limit),
        )
        for saga_run in runs:
            name = saga_run.start.run
            saga = saga_run.start.saga
            run = pack_run(name)
            tombstone_body = (
                None
                if keep is None
                else keep(saga_run, *self.entries(run, saga_run.entries - 1, 1))
            )
            # Delete the run first: while it exists, a trigger protects the claims of its steps.
            self._connection.execute("DELETE FROM saga WHERE run = ?", (run,))
            self._connection.execute("DELETE FROM entry WHERE run = ?", (run,))
            if tombstone_body is None:
                self._connection.execute("DELETE FROM saga_id WHERE id = ?", (saga,))
            else:
                self._connection.execute(
                    "UPDATE saga_id SET body = ? WHERE id = ?", (tombstone_body, saga)
                )
            self._connection.execute(
                "DELETE FROM claim WHERE space = ? AND key > ? AND key < ?",
                (STEP_CLAIM_SPACE, f"{name}/", f"{name}0"),  # the character after the slash
            )
        return len(runs)

    def find_forgotten(self, saga: str) -> SagaRun | None:
        row = self._connection.execute(
            "SELECT run, definition, body, ended_ms FROM saga_id WHERE id = ?", (saga,)
        ).get
        if row is None:
            return None
        run, definition, body, ended_ms = row
        return SagaRun(SagaStart(saga, _unpack_run(run), definition, body), 0, ended_ms)

    def forget_ids(self, limit: int, since_ms: int, ended_before_ms: int) -> int:
        self._connection.execute(
            "DELETE FROM saga_id WHERE id IN (SELECT id FROM saga_id "
            "WHERE ended_ms >= ? AND ended_ms < ? ORDER BY ended_ms, id LIMIT ?)",
            (since_ms, ended_before_ms, limit),
        )
        return self._connection.changes()

    # Sagas that a transaction starts.

    def find_conflict(self, starts: Sequence[SagaStart]) -> ClaimHeld | None:
        """Return the first conflict with an existing saga id or run id, if any."""
        for start in starts:
            holder = self._connection.execute(
                "SELECT run FROM saga WHERE id = ?1 UNION ALL "
                "SELECT run FROM saga_id WHERE id = ?1 UNION ALL "
                "SELECT run FROM saga WHERE run = ?2 LIMIT 1",
                (start.saga, pack_run(start.run)),
            ).get
            if holder is not None:
                return ClaimHeld(start.claim, unpack_transaction(holder))
        return None

    def begin(self, starts: Sequence[SagaStart], awaits: bytes | None) -> None:
        """Record the starts. Of two with the same id, the first wins.

        If `awaits` is set, a trigger in `schema` starts or deletes them when the outcome is
        recorded.
        """
        for start in starts:
            self._insert(start, awaits)


def _unpack_run(packed: bytes) -> RunId:
    return RunId(unpack_transaction(packed))
