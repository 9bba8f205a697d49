"""SQL for the fencing-token table. No I/O.

Each row holds the highest token seen for a lock name. Every transaction under the lock writes that
row first, even if its token is equal or it only reads. This serializes the transactions of
successive holders: the later one starts with a snapshot that includes all of the earlier one's
work, and a prepared branch blocks the next holder until it completes.

A database can have several fence tables, in the schemas of different services. A transaction writes
all that it can use, so that it excludes every process that knows only one of them.

It skips a table that its role cannot write, or that is outside its `search_path` and owned by an
unrelated role, whose triggers would run with this role's privileges. Holders with no table in
common take turns through an advisory lock, which suffices only under READ COMMITTED.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import msgspec

from syncpoint.coordinator.model import HeldLock
from syncpoint.coordinator.stores.postgresql.ddl import READ_WRITE, Grant, TableGroup
from syncpoint.coordinator.stores.postgresql.quoting import hex_text

TABLE = "syncpoint_fence"

CREATE = f"""\
CREATE TABLE IF NOT EXISTS {TABLE} (
    name text PRIMARY KEY,
    token bigint NOT NULL
)"""

DEFINITION = TableGroup(CREATE, (Grant(READ_WRITE, TABLE),))
"""Privileges for the participant's role."""

_TOKEN_BITS = 42
_TOKEN_MASK = (1 << _TOKEN_BITS) - 1

# Writing a table runs its owner's triggers with this role's privileges. So a table outside the
# search path is used only if its owner could gain nothing by that.
FIND = f"""
SELECT quote_ident(nspname) || '.' || quote_ident(relname),
       has_schema_privilege(space.oid, 'USAGE')
       AND has_table_privilege(fence.oid, 'SELECT') AND has_table_privilege(fence.oid, 'INSERT')
       AND has_table_privilege(fence.oid, 'UPDATE')
       AND (pg_table_is_visible(fence.oid) OR pg_has_role(relowner, me.oid, 'MEMBER')
            OR relowner = (SELECT datdba FROM pg_database WHERE datname = current_database())
            OR (NOT me.rolsuper AND pg_has_role(me.oid, relowner, 'USAGE'))),
       EXISTS (
           SELECT FROM pg_roles AS other
            WHERE other.rolcanlogin AND NOT other.rolsuper
              AND has_table_privilege(other.oid, fence.oid, 'INSERT')
              AND (login.rolsuper OR NOT (pg_has_role(other.oid, login.oid, 'USAGE')
                   OR pg_has_role(other.oid, 'pg_signal_backend', 'USAGE')))),
       pg_table_is_visible(fence.oid)
  FROM pg_class AS fence JOIN pg_namespace AS space ON space.oid = relnamespace,
       pg_roles AS me, pg_roles AS login
 WHERE relname = '{TABLE}' AND relkind IN ('r', 'p') AND relpersistence <> 't'
   AND me.rolname = current_user AND login.rolname = session_user
 ORDER BY fence.oid
"""


class FenceTables(msgspec.Struct, frozen=True):
    """The fence tables of a database, as one role sees them.

    Attributes:
        usable: The qualified names of the tables to write, in the same order for every process.
        has_unusable: Another table exists that this role cannot or should not write.
        needs_idle_timeout: A role that writes fence tables cannot terminate this role's sessions.
        is_on_search_path: The unqualified name refers to a table, usable or not.
    """

    usable: tuple[str, ...]
    has_unusable: bool
    needs_idle_timeout: bool
    is_on_search_path: bool

    @classmethod
    def from_rows(cls, rows: Sequence[Sequence[str | None]]) -> FenceTables:
        """Interpret the result of `FIND`."""
        usable = tuple(str(row[0]) for row in rows if row[1] == "t")
        needs_idle_timeout, is_on_path = (any(row[n] == "t" for row in rows) for n in (2, 3))
        return cls(usable, len(usable) < len(rows), needs_idle_timeout, is_on_path)


def fence_statements(
    tables: FenceTables, locks: Sequence[HeldLock], ttl_ms: int | None
) -> list[str]:
    """Return the statements that begin a fenced transaction; each must change a row per lock."""
    # The shared advisory lock shows this transaction's token to the next holder, in pg_locks.
    calls = [f"pg_try_advisory_xact_lock_shared({_advisory_key(lock):d})" for lock in locks]
    if tables.needs_idle_timeout and ttl_ms is not None:
        setting = "'idle_in_transaction_session_timeout'"
        limit = f"extract(epoch FROM current_setting({setting})::interval) * 1000"
        calls.append(f"set_config({setting}, least({limit}, {ttl_ms:d})::bigint::text, true)")
    if tables.has_unusable:  # serialize holders that have no table in common
        calls += [
            f"pg_advisory_xact_lock({_advisory_key(lock) & ~_TOKEN_MASK:d})" for lock in locks
        ]
    first, *others = tables.usable
    return [
        store_tokens_sql(first, locks, calls),
        *(store_tokens_sql(table, locks) for table in others),
    ]


def store_tokens_sql(table: str, locks: Sequence[HeldLock], calls: Sequence[str] = ()) -> str:
    """Return the statement that stores each token unless the table has a greater one.

    The locks come in the same order in every process, which prevents deadlocks. The SQL function
    `calls` are evaluated before any row is written.
    """
    rows = "VALUES " + ", ".join(f"({hex_text(lock.name)}, {lock.token:d})" for lock in locks)
    if calls:
        evaluated = " || ".join(f"{call}::text" for call in calls)
        rows = f"SELECT * FROM ({rows}) AS held WHERE (SELECT {evaluated}) IS NOT NULL"
    return (
        f"INSERT INTO {table} AS known {rows} ON CONFLICT (name) "
        "DO UPDATE SET token = excluded.token WHERE known.token <= excluded.token"
    )


def _advisory_key(lock: HeldLock) -> int:
    """Return an advisory lock key: 21 bits of the name's hash, followed by the token."""
    return (zlib.crc32(lock.name.encode()) >> 11 << _TOKEN_BITS) | (lock.token & _TOKEN_MASK)


def former_sessions_sql(freed: HeldLock, *, terminate: bool) -> str:
    """Return a query with a row for each session that runs under a lock's token or an older one."""
    key = _advisory_key(freed)
    return f"""
SELECT {"pg_terminate_backend(pid)" if terminate else "pid"} FROM pg_locks
 WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ShareLock' AND pid <> 0
   AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
   AND (classid::bigint << 32 | objid::bigint) BETWEEN {key & ~_TOKEN_MASK:d} AND {key:d}
"""


def evict_previous_holders_sql(locks: Sequence[HeldLock]) -> str:
    """Return the statement that ends transactions which block these locks with an older token.

    It terminates their sessions where the role may, and returns the gids of prepared ones.
    """
    labels = ", ".join(f"({_advisory_key(lock):d}::bigint)" for lock in locks)
    return f"""
WITH locks AS MATERIALIZED (SELECT * FROM pg_locks),
labels AS (
    SELECT pid, virtualtransaction, classid::bigint << 32 | objid::bigint AS label FROM locks
     WHERE locktype = 'advisory' AND objsubid = 1 AND mode = 'ShareLock' AND granted
       AND database = (SELECT oid FROM pg_database WHERE datname = current_database())
),
former AS MATERIALIZED (
    SELECT DISTINCT older.pid, older.virtualtransaction
      FROM (VALUES {labels}) AS ours (label) JOIN labels AS waiter USING (label)
      JOIN labels AS older ON older.label < ours.label
       AND older.label >> {_TOKEN_BITS} = ours.label >> {_TOKEN_BITS}
     WHERE coalesce(older.pid, 0) = ANY (pg_blocking_pids(waiter.pid))
)
SELECT gid, NULL FROM former JOIN locks USING (virtualtransaction)
  JOIN pg_prepared_xacts ON transaction = transactionid
 WHERE former.pid IS NULL AND locks.pid IS NULL
UNION ALL
SELECT NULL, pg_terminate_backend(pid) FROM former WHERE pid IS NOT NULL
"""


def purge_sql(table: str, start: str, before: int, limit: int) -> str:
    """Build a DELETE of unlocked rows whose tokens are too old for a smaller one to arrive.

    It begins at the name `start`, and returns the last deleted name in hexadecimal, or NULL.
    """
    return (
        f"WITH deleted AS (DELETE FROM {table} WHERE name = ANY (ARRAY(SELECT name FROM {table} "
        f"WHERE name >= {hex_text(start)} AND token < {before:d} "
        f"ORDER BY name LIMIT {limit:d} FOR UPDATE SKIP LOCKED)) RETURNING name) "
        "SELECT encode(convert_to(max(name), 'UTF8'), 'hex') FROM deleted"
    )
