"""SQL that finds the tables which a called service's branch has used, from its relation locks.

See `coordinator.transaction.stale_reads`. The locks also show the work of views, functions and
immediate triggers, but not that of a savepoint that was rolled back. A partition counts as its root
table. Locks on the root itself are ignored, because an INSERT into a partition can take one too.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

# Oids below 16384 belong to the system's catalogs.
_LIST_TABLES = """(
WITH held AS (
    SELECT relation, mode, coalesce(pg_partition_root(relation)::oid, relation) AS root
    FROM pg_catalog.pg_locks
    WHERE pid = pg_backend_pid() AND locktype = 'relation')
SELECT json_build_array(
    EXISTS (SELECT FROM held WHERE mode = 'RowShareLock'),
    EXISTS (SELECT FROM held
        WHERE mode NOT IN ('AccessShareLock', 'RowShareLock', 'SIReadLock')
            AND (mode, (SELECT relkind FROM pg_catalog.pg_class WHERE oid = relation))
                IS DISTINCT FROM ('RowExclusiveLock', 'S')),
    coalesce(json_agg(json_build_array(
        mode = 'RowExclusiveLock',
        (pg_identify_object('pg_catalog.pg_class'::regclass, root, 0)).identity
    )), '[]')
)::text
FROM held
WHERE relation >= 16384
    AND (SELECT relkind FROM pg_catalog.pg_class WHERE oid = relation) = 'r' AND ({}))"""

_IS_WRITE = "mode = 'RowExclusiveLock'"

# The check of a foreign key takes the same lock as SELECT FOR UPDATE. It is no stale read: it fails
# on a parent that an earlier call has inserted, and waits for the calls that hold the parent's row.
# Writing a child locks its parent, and deleting a parent locks both. The subquery is uncorrelated,
# so that it runs once, and not for each of hundreds of partitions.
_IS_READ = """mode = 'AccessShareLock' OR mode = 'RowShareLock' AND root NOT IN (
    SELECT coalesce(pg_partition_root(checked)::oid, checked)
    FROM (
        SELECT confrelid FROM pg_catalog.pg_constraint
        WHERE contype = 'f'
            AND conrelid = ANY (ARRAY(SELECT relation FROM held WHERE mode = 'RowExclusiveLock'))
        UNION
        SELECT unnest(ARRAY[conrelid, confrelid]) FROM pg_catalog.pg_constraint
        WHERE contype = 'f'
            AND conrelid = ANY (ARRAY(SELECT relation FROM held WHERE mode = 'RowShareLock'))
            AND confrelid = ANY (ARRAY(
                SELECT relation FROM held
                WHERE mode = 'RowExclusiveLock' AND pg_stat_get_xact_tuples_deleted(relation) > 0))
    ) AS keys (checked))"""

WRITES = _LIST_TABLES.format(_IS_WRITE)
"""An expression for `parse`, which lists only the written tables."""
READS_AND_WRITES = _LIST_TABLES.format(f"{_IS_WRITE} OR {_IS_READ}")


class UsedTables(NamedTuple):
    """The qualified names of a branch's tables.

    Attributes:
        has_row_locks: True after a statement such as SELECT FOR UPDATE.
        has_changes: True if it has written to a relation of any kind, other than by `nextval`.
            A change of the catalogs alone, such as CREATE SCHEMA, leaves no lock.
    """

    reads: list[str]
    writes: list[str]
    has_row_locks: bool
    has_changes: bool


def parse(value: str) -> UsedTables:
    """Decode the value of `WRITES` or `READS_AND_WRITES`."""
    has_row_locks, has_changes, locks = msgspec.json.decode(
        value, type=tuple[bool, bool, list[tuple[bool, str]]]
    )
    reads = [name for is_write, name in locks if not is_write]
    writes = [name for is_write, name in locks if is_write]
    return UsedTables(reads, writes, has_row_locks, has_changes)
