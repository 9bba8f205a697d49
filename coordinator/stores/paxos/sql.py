"""The SQL of one acceptor database: its tables, and a script for each request. No I/O.

A script that changes the log first locks the single row of `acceptor`, and reads in a later
statement. A statement that did both would see the snapshot from before it waited for the lock.

A database votes as long as the unlogged table `since_crash` says so. A crash, a promotion or a
restored base backup empties that table. Other kinds of copy keep its row, so the row's nonce ends
with the incarnation in which it was written. Every request compares it, because behind a pooler the
server can change between any two transactions.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import NamedTuple

from ..evaluation import AccessSet
from ..operations import Compare
from ..postgresql.ddl import READ_WRITE, Grant, TableGroup
from ..postgresql.sql import (
    ASYNC_COMMIT,
    BEGIN,
    COMMIT,
    DURABLE_COMMIT,
    compare_sql,
    idle_timeout_sql,
    select_keys,
    unnest_sql,
)
from .messages import Accept, AcceptorState, Append, EntryRow, LogPosition, StartBallot

_CREATE = """\
CREATE TABLE IF NOT EXISTS {schema}.acceptor (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    id text NOT NULL,
    promised bigint NOT NULL DEFAULT 0,
    ballot bigint NOT NULL DEFAULT 0,
    last bigint NOT NULL DEFAULT 0,
    chosen bigint NOT NULL DEFAULT 0,
    swept bigint NOT NULL DEFAULT 0,
    trimmed bigint NOT NULL DEFAULT 0,
    is_primary boolean NOT NULL DEFAULT false,
    members text[] NOT NULL DEFAULT '{{}}',
    former text[] NOT NULL DEFAULT '{{}}',
    admits text[] NOT NULL DEFAULT '{{}}'
) WITH (fillfactor = 20);
CREATE TABLE IF NOT EXISTS {schema}.entry (
    key bytea NOT NULL,
    slot bigint NOT NULL,
    created bigint NOT NULL,
    value bytea,
    PRIMARY KEY (key, slot)
) WITH (autovacuum_vacuum_scale_factor = 0.01, autovacuum_vacuum_threshold = 9999);
CREATE INDEX IF NOT EXISTS entry_slot ON {schema}.entry (slot);
CREATE INDEX IF NOT EXISTS entry_standing ON {schema}.entry (key) WHERE value IS NOT NULL;
CREATE TABLE IF NOT EXISTS {schema}.peer (
    id text PRIMARY KEY,
    ballot bigint NOT NULL,
    last bigint NOT NULL
) WITH (fillfactor = 20);
CREATE UNLOGGED TABLE IF NOT EXISTS {schema}.since_crash (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    votes boolean NOT NULL,
    nonce text NOT NULL,
    server bigint NOT NULL,
    home oid NOT NULL
);
INSERT INTO {schema}.acceptor (id) VALUES (gen_random_uuid()) ON CONFLICT DO NOTHING;
"""


def log_tables(schema: str) -> TableGroup:
    """Return the definition of the log's objects in one database."""
    tables = [f"{schema}.{name}" for name in ("acceptor", "entry", "peer", "since_crash")]
    grants = (Grant("USAGE", schema, "SCHEMA"), *(Grant(READ_WRITE, table) for table in tables))
    return TableGroup(_CREATE.format(schema=schema), grants, schema, (tables[0], tables[-1]))


def create_tables_sql(schema: str, role: str = "") -> str:
    """Return the script that creates the tables of one database and grants `role` access."""
    return log_tables(schema).log_script(role)


def grant_sql(schema: str, role: str) -> str:
    return log_tables(schema).grant_script(role)


LOCK_SECONDS = 1
MAX_TRIM_SLOTS = 2_000
"""Slots per trim, which bounds how long it blocks writers."""
MAX_TRIM_ROWS = 5_000
"""Rows after which trimming stops at the end of their slot: one slot can have a thousand."""
TOMBSTONE_RETENTION_SLOTS = 100_000
"""Tombstones are kept this long, so that a database that was down needs no full copy."""
COPY_PAGE_ROWS = 5_000
"""Rows per page when the log is copied."""
COPY_IDLE_SECONDS = 20
"""Idle timeout during a copy, in which each of the two databases waits for the other."""

_KEEP_HIGHEST = (
    "ON CONFLICT (id) DO UPDATE SET ballot = excluded.ballot, last = excluded.last "
    "WHERE (former.ballot, former.last) < (excluded.ballot, excluded.last); "
)
_INCARNATION = (
    "(extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint || ':' || "
    "pg_relation_filepath({table})"
)
"""Changes with a restart (cold backup, snapshot), another database (TEMPLATE) or table (dump).

It is part of the nonce, which is otherwise opaque, so it needs no column of its own.
"""


def _is_current(row: str) -> str:
    """Return the condition that this row of `since_crash` belongs to the running incarnation."""
    incarnation = _INCARNATION.format(table=f"{row}.tableoid")
    return f"({row}.home = {row}.tableoid AND split_part({row}.nonce, '@', 2) = {incarnation})"


def current_rows_sql(schema: str) -> str:
    """Return a table expression with the latest version of each key that exists."""
    return (
        f"(SELECT key, value, created, slot AS modified FROM {schema}.entry AS entry "
        f"WHERE value IS NOT NULL AND slot = (SELECT max(newer.slot) FROM {schema}.entry "
        "AS newer WHERE newer.key = entry.key)) AS log"
    )


def stored_keys_sql(schema: str) -> str:
    """Return a table expression with all keys that exist, and with versions not yet trimmed."""
    return f"(SELECT key FROM {schema}.entry WHERE value IS NOT NULL) AS log"


class AcceptorSQL:
    """Builds the SQL scripts of an acceptor for one schema."""

    def __init__(self, schema: str) -> None:
        self._schema = schema
        is_current = _is_current("since_crash")
        self._votes = f"EXISTS (SELECT FROM {schema}.since_crash WHERE votes AND {is_current})"
        incarnation = _INCARNATION.format(table=f"'{schema}.since_crash'::regclass")
        self._new_nonce = f"gen_random_uuid()::text || '@' || {incarnation}"
        self._notes = f"SELECT id, ballot, last FROM {schema}.peer"
        self._begin = f"{BEGIN}{DURABLE_COMMIT}SET LOCAL lock_timeout = '{LOCK_SECONDS}s'; "
        self._current_rows = current_rows_sql(schema)
        self._state = (
            "SELECT id, promised, ballot, last, chosen, trimmed, is_primary, members, former, "
            f"admits, votes, nonce FROM {schema}.acceptor JOIN {schema}.since_crash ON {is_current}"
        )

    # Ballots.

    def get_state(self) -> str:
        """Select the state and notes, after revoking the vote if the incarnation has changed."""
        return (
            f"INSERT INTO {self._schema}.since_crash AS former (votes, nonce, server, home) "
            f"SELECT false, {self._new_nonce}, system_identifier, '{self._schema}.since_crash'"
            "::regclass FROM pg_control_system() ON CONFLICT (only_row) DO UPDATE SET "
            "votes = false, nonce = excluded.nonce, server = excluded.server, home = excluded.home "
            f"WHERE former.server <> excluded.server OR NOT {_is_current('former')}; "
            f"{self._state}; {self._notes}"
        )

    def bootstrap(self, members: Collection[str]) -> str:
        table = f"{self._schema}.acceptor"
        member_array = _text_array(members)
        return (
            f"{self._begin}UPDATE {table} SET members = {member_array}, former = {member_array} "
            f"WHERE members = '{{}}'; SELECT members = {member_array} FROM {table}; {COMMIT}"
        )

    def restore_vote(self, nonce: str) -> str:
        return (
            f"{self._begin}WITH believed AS (UPDATE {self._schema}.since_crash SET votes = true "
            f"WHERE nonce = '{nonce}' AND {_is_current('since_crash')} RETURNING nonce) "
            f"UPDATE {self._schema}.acceptor SET is_primary = false FROM believed; "
            f"{self._state} WHERE nonce = '{nonce}'; {COMMIT}"
        )

    def verify(self, position: LogPosition) -> str:
        """Revoke the vote of a member whose log ends below `position`, and select its state."""
        return (
            f"{self._begin}WITH stale AS MATERIALIZED (SELECT id FROM {self._schema}.acceptor "
            f"WHERE id = '{position.id}' AND (ballot, last) < ({position.ballot}, {position.last}) "
            f"FOR UPDATE), revoked AS (UPDATE {self._schema}.since_crash SET votes = false, "
            f"nonce = {self._new_nonce} FROM stale) "
            f"INSERT INTO {self._schema}.peer AS former SELECT id, {position.ballot}, "
            f"{position.last} "
            f"FROM stale {_KEEP_HIGHEST}{self._state}; {self._notes}; {COMMIT}"
        )

    def promise(self, ballot: int) -> str:
        return self._update_acceptor(f"promised = {ballot}", f"promised < {ballot}")

    def start(self, start: StartBallot) -> str:
        return self._update_acceptor(
            f"ballot = {start.ballot}, is_primary = true, members = {_text_array(start.members)}, "
            f"former = {_text_array(start.former)}, admits = {_text_array(start.admits)}",
            f"promised = {start.ballot}",
        )

    def open(self, ballot: int) -> str:
        is_primary = f"promised = {ballot} AND ballot = {ballot} AND is_primary"
        return self._update_acceptor("former = members", is_primary)

    def _update_acceptor(self, change: str, condition: str) -> str:
        """Update the acceptor row and select the new state, if `condition` holds and it votes."""
        return (
            f"{self._begin}WITH changed AS (UPDATE {self._schema}.acceptor SET {change} "
            f"WHERE {condition} AND {self._votes} RETURNING *) "
            f"{self._state.replace(f'{self._schema}.acceptor', 'changed')}; {COMMIT}"
        )

    # The log.

    def put_if_absent(
        self, append: Append, compares: Sequence[Compare], rows: Sequence[PutIfAbsentRow]
    ) -> str:
        """Insert write-once keys in one round trip. Nearly all writes are of this kind.

        The script has three results: the slot, unless this is not the primary; the slot with each
        inserted key, unless a comparison fails; and the other rows after slot `known`.
        """
        entry = f"{self._schema}.entry"
        conditions = " AND ".join(compare_sql(self._current_rows, compare) for compare in compares)
        return (
            f"{self._reserve_slots(append, 1)}; "
            f"WITH step AS MATERIALIZED (SELECT last AS slot FROM {self._schema}.acceptor "
            f"WHERE {self._may_append(append)} AND {conditions}), "
            "new AS MATERIALIZED (SELECT decode(key, 'hex') AS key, decode(value, 'hex') AS value, "
            "decode(beside, 'hex') AS beside, decode(rest, 'hex') AS rest "
            f"FROM {unnest_sql(rows)} AS new (key, value, beside, rest)), "
            f"made AS (INSERT INTO {entry} SELECT new.key, slot, slot, new.value FROM new, step "
            f"WHERE (SELECT former.value FROM {entry} AS former WHERE former.key = new.key "
            "ORDER BY former.slot DESC LIMIT 1) IS NULL RETURNING key), "
            f"beside AS (INSERT INTO {entry} SELECT beside, slot, slot, rest "
            "FROM new JOIN made USING (key), step WHERE rest IS NOT NULL) "
            "SELECT slot, encode(key, 'hex') FROM step LEFT JOIN made ON true; "
            f"{self._select_unknown_rows(append)} AND slot < (SELECT last FROM "
            f"{self._schema}.acceptor); "
            f"{self._record_positions(append.notes)}{COMMIT}"
        )

    def reserve(self, append: Append, count: int, access: AccessSet | None) -> str:
        """Begin an append: lock the acceptor, reserve `count` slots and read the current rows."""
        select = f"; {select_keys(self._current_rows, access)}" if access else ""
        return self._reserve_slots(append, count, idle_timeout_sql()) + select

    def _reserve_slots(self, append: Append, count: int, bound: str = "") -> str:
        return (
            f"{self._begin}{bound}UPDATE {self._schema}.acceptor "
            f"SET last = last + {count}, chosen = greatest(chosen, {append.known}) "
            f"WHERE {self._may_append(append)} RETURNING last, trimmed"
        )

    def _select_unknown_rows(self, append: Append) -> str:
        return (
            f"SELECT encode(key, 'hex'), slot, created, encode(value, 'hex') "
            f"FROM {self._schema}.entry WHERE slot > {append.known}"
        )

    def append(self, append: Append, last: int, rows: Sequence[EntryRow]) -> str:
        """Finish an append: select earlier rows after slot `known`, insert `rows` and commit."""
        return (
            f"{self._select_unknown_rows(append)} AND slot <= {last}; "
            f"{self._insert(rows)}{self._record_positions(append.notes)}{COMMIT}"
        )

    def accept(self, accept: Accept) -> str:
        """Replicate rows. Slots up to the acceptor's last are skipped: they may be trimmed."""
        ballot = accept.ballot
        written = accept.written
        may_accept = (
            f"promised <= {ballot} AND ballot = {ballot} AND {self._votes} "
            f"AND last >= {max(written.known, written.trimmed)}"
        )
        condition = f", {self._schema}.acceptor WHERE {may_accept} AND new.slot::bigint > last"
        return (
            f"{self._begin}SELECT 1 FROM {self._schema}.acceptor FOR UPDATE; "
            f"{self._insert(written.rows, condition)}"
            f"UPDATE {self._schema}.acceptor SET last = greatest(last, {written.last}), "
            f"chosen = greatest(chosen, {written.known}), former = members "
            f"WHERE {may_accept} RETURNING id, ballot, last; "
            f"{self._record_positions(accept.notes)}{COMMIT}"
        )

    def read(self, ballot: int, access: AccessSet) -> str:
        """Read in one statement, and so from one snapshot. Row -3 has the last slot."""
        primary = (
            f"(SELECT -3, NULL, NULL, last, 0 FROM {self._schema}.acceptor "
            f"WHERE {self._is_primary(ballot)})"
        )
        select = select_keys(self._current_rows, access)
        return f"{select} UNION ALL {primary}" if select else primary

    def select(self, ballot: int, query: str) -> str:
        """Select the last slot, if this is the primary, and run `query` on the same snapshot."""
        return (
            "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY; "
            f"SELECT last FROM {self._schema}.acceptor WHERE {self._is_primary(ballot)}; "
            f"{query}; {COMMIT}"
        )

    def confirm(self, ballot: int) -> str:
        return (
            f"SELECT id, ballot, last FROM {self._schema}.acceptor "
            f"WHERE promised = {ballot} AND ballot = {ballot} AND {self._votes}"
        )

    def _may_append(self, append: Append) -> str:
        return f"{self._is_primary(append.ballot)} AND last >= {append.known}"

    def _is_primary(self, ballot: int) -> str:
        return (
            f"promised = {ballot} AND ballot = {ballot} AND is_primary AND former = members "
            f"AND {self._votes}"
        )

    def _insert(self, rows: Sequence[EntryRow], condition: str = "") -> str:
        if not rows:
            return ""
        columns = ((row.key, row.slot, row.created, row.value) for row in rows)
        return (
            f"INSERT INTO {self._schema}.entry SELECT decode(new.key, 'hex'), new.slot::bigint, "
            "new.created::bigint, decode(new.value, 'hex') "
            f"FROM {unnest_sql(columns)} AS new (key, slot, created, value){condition}; "
        )

    def _record_positions(self, notes: Iterable[LogPosition]) -> str:
        """Record the positions of other members, to detect later whether they have lost data."""
        rows = ", ".join(f"('{note.id}', {note.ballot}, {note.last})" for note in notes)
        if not rows:
            return ""
        return (
            f"INSERT INTO {self._schema}.peer AS former SELECT new.* FROM (VALUES {rows}) "
            f"AS new (id, ballot, last) ORDER BY id {_KEEP_HIGHEST}"
        )

    # Joining a ballot: the log is copied from its primary, in pages.

    def lock(self) -> str:
        """Lock the joining database until the copy completes or fails, and select its state."""
        return (
            f"{self._begin}{idle_timeout_sql(COPY_IDLE_SECONDS)}SELECT 1 FROM "
            f"{self._schema}.acceptor "
            f"FOR UPDATE; {self._state}; {self._notes}"
        )

    def primary(self, ballot: int) -> str:
        """Open a snapshot of the primary's log to copy from, and select its state."""
        return (
            "BEGIN ISOLATION LEVEL REPEATABLE READ, READ ONLY; "
            f"{idle_timeout_sql(COPY_IDLE_SECONDS)}"
            f"{self._state} WHERE ballot = {ballot} AND is_primary AND {self._votes}"
        )

    def page(self, slot: int, key: str) -> str:
        """Select the page of rows that follows this slot and key."""
        return (
            f"SELECT encode(key, 'hex'), slot, created, encode(value, 'hex') "
            f"FROM {self._schema}.entry WHERE (slot, key) > ({slot}, decode('{key}', 'hex')) "
            f"ORDER BY slot, key LIMIT {COPY_PAGE_ROWS}"
        )

    def drop(self, known: int) -> str:
        return f"DELETE FROM {self._schema}.entry WHERE slot > {known}"

    def insert(self, rows: Sequence[EntryRow]) -> str:
        return self._insert(rows) or "SELECT 1"

    def join(self, primary: AcceptorState, *, is_whole: bool) -> str:
        """Finish a copy: adopt the primary's ballot and position, vote again, and commit."""
        trimmed = f", trimmed = {primary.trimmed}, swept = {primary.trimmed}" if is_whole else ""
        return (
            f"UPDATE {self._schema}.acceptor SET ballot = {primary.ballot}, "
            f"promised = {primary.ballot}, last = {primary.last}, is_primary = false, "
            f"chosen = least(greatest(chosen, {primary.chosen}), {primary.last}){trimmed}, "
            f"members = {_text_array(primary.members)}, former = {_text_array(primary.former)} "
            f"RETURNING id, ballot, last; "
            f"UPDATE {self._schema}.since_crash SET votes = true; {COMMIT}"
        )

    # Garbage collection.

    def trim(self) -> str:
        """Delete superseded row versions and expired tombstones.

        The result is True if more remains to be trimmed.
        """
        entry = f"{self._schema}.entry"
        return (
            f"{BEGIN}{ASYNC_COMMIT}SELECT 1 FROM {self._schema}.acceptor FOR UPDATE; "
            f"WITH part AS MATERIALIZED (SELECT swept, least(chosen, swept + {MAX_TRIM_SLOTS}, "
            f"(SELECT slot FROM {entry} WHERE slot > swept ORDER BY slot "
            f"OFFSET {MAX_TRIM_ROWS} LIMIT 1)) "
            f"AS until FROM {self._schema}.acceptor), "
            f"newest AS (SELECT key, max(slot) AS slot FROM {entry}, part "
            "WHERE slot > swept AND slot <= until GROUP BY key), "
            # Delete by ctid and by scalar bounds. With a join, the planner would scan the whole
            # table.
            f"replaced AS (DELETE FROM {entry} WHERE ctid = ANY(ARRAY(SELECT former.place "
            f"FROM newest, LATERAL (SELECT ctid AS place FROM {entry} WHERE key = newest.key "
            "AND slot < newest.slot OFFSET 0) AS former))), "
            f"deleted AS (DELETE FROM {entry} WHERE value IS NULL "
            f"AND slot > (SELECT swept FROM part) - {TOMBSTONE_RETENTION_SLOTS} "
            f"AND slot <= (SELECT until FROM part) - {TOMBSTONE_RETENTION_SLOTS} RETURNING slot) "
            f"UPDATE {self._schema}.acceptor SET swept = until, "
            "trimmed = greatest(trimmed, (SELECT max(slot) FROM deleted)) FROM part "
            f"RETURNING acceptor.swept < chosen; {COMMIT}"
        )


class PutIfAbsentRow(NamedTuple):
    """The keys and values of a `PutIfAbsent`, in hexadecimal."""

    key: str
    value: str
    extra_key: str
    extra_value: str | None


def _text_array(values: Collection[str]) -> str:
    quoted_values = (f"'{value}'" for value in sorted(values))
    return f"ARRAY[{', '.join(quoted_values)}]::text[]"
