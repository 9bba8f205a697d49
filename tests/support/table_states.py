"""The states of a PostgreSQL table in which a recurring statement may read more than it needs.

Enter a state while the table is small, and run the statement often enough for its plan to be
cached. Then let the table grow, and compare the reads at two sizes.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import psycopg

from tests.support.servers.postgres import query

STATES = ("empty statistics", "stale statistics", "old snapshot", "foreign transaction")


@contextmanager
def table_state(url: str, state: str, *tables: str) -> Iterator[None]:
    """Keep the tables in one of `STATES`, and turn their autovacuum off.

    - Empty statistics: the tables have pages but no rows, as when vacuum has found only dead ones.
    - Stale statistics: they describe the present rows, so insert a few first.
    - Old snapshot: a reader keeps all deleted rows, as a dump does.
    - Foreign transaction: a transaction with an xid stays open in another database.
    """
    assert state in STATES, state
    for table in tables:
        query(url, f"ALTER TABLE {table} SET (autovacuum_enabled = off)")
        if state == "stale statistics":
            query(url, f"ANALYZE {table}")
        elif state == "empty statistics":
            empty = "reltuples = 0, relpages = greatest(relpages, 1)"
            query(url, f"UPDATE pg_class SET {empty} WHERE {_with_indexes(table)}")
    options = {"dbname": "postgres"} if state == "foreign transaction" else {}
    with psycopg.connect(url, **options) as other:
        if state == "old snapshot":
            other.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SELECT")
        elif state == "foreign transaction":
            other.execute("SELECT txid_current()")
        yield


def reads_sql(table: str, *, own_session: bool = True) -> str:
    """Return a query for two counters of a table and its indexes: entries read, and buffers.

    Subtract two results from the same transaction. With `own_session=False`, the counters are those
    of all sessions, and are complete only for sessions that have ended.
    """
    prefix = "pg_stat_get_xact" if own_session else "pg_stat_get"
    return (
        f"SELECT sum({prefix}_tuples_returned(oid))::bigint, "
        f"sum({prefix}_blocks_fetched(oid))::bigint FROM pg_class WHERE {_with_indexes(table)}"
    )


def _with_indexes(table: str) -> str:
    indexes = f"SELECT indexrelid FROM pg_index WHERE indrelid = '{table}'::regclass"
    return f"oid = ANY (ARRAY({indexes}) || '{table}'::regclass::oid)"
