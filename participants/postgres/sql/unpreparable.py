"""Recognize work that PostgreSQL can commit but not prepare.

A failed PREPARE rolls back, and no query reveals a pending NOTIFY, so the evidence comes from the
text of statements and from the catalog. It selects how a slow transaction commits, and both ways
are atomic. Without evidence the branch is prepared, which every release can recover.
"""

from __future__ import annotations

import re
from itertools import pairwise

from ...sql_scanner import cache_by_text, split_statements

_COMMANDS = ("notify", "listen", "unlisten")
_KEYWORD = re.compile("notify|listen|pg_export_snapshot")
_CALL = re.compile(r"\b(?:pg_notify|pg_export_snapshot)\s*\(")
_CALL_TOKENS = frozenset((("pg_notify", "("), ("pg_export_snapshot", "(")))

# The role may be denied these catalogs. The recursion inflates the plan's cost, which enables JIT.
BEGIN_SEARCH = b"SAVEPOINT syncpoint_search; SET LOCAL jit = off"
UNDO_SEARCH = b"ROLLBACK TO syncpoint_search"

NEEDS_SEARCH = b"""SELECT pg_my_temp_schema() <> 0 OR EXISTS (SELECT FROM pg_foreign_table)
    OR EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal)"""
"""Much cheaper than `SEARCH`, which matters when overload makes every transaction slow."""

# An AFTER ROW trigger (tgtype & 67 = 1) on a plain table fires only if a row was inserted (4),
# deleted (8) or updated (16). The counts can include the session's recent transactions, and
# TRUNCATE (32), which takes the exclusive lock, resets them. A partitioned table's row triggers (1)
# fire as clones on its partitions, which are internal before PostgreSQL 15.
# A locked relation without a row in pg_class was dropped by this transaction.
# A function's comments are ignored, and so are its literals unless it may EXECUTE them.
SEARCH = rb"""SELECT * FROM (
WITH RECURSIVE held AS (
    SELECT relation, mode FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
), locked AS (
    SELECT ARRAY(SELECT relation FROM held WHERE mode = 'RowExclusiveLock') AS written,
           ARRAY(SELECT relation FROM held WHERE mode = 'AccessExclusiveLock') AS truncated
), routine AS NOT MATERIALIZED (
    SELECT oid, proname, regexp_replace(
               lower(prosrc), $$('[^']*')|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/$$,
               CASE WHEN prosrc ~* $$\mexecute\M$$ THEN $$\1 $$ ELSE ' ' END, 'g') AS code
      FROM pg_proc
), triggered(source) AS (
    SELECT code FROM locked JOIN pg_trigger ON tgrelid = ANY (written || truncated)
      JOIN routine ON routine.oid = tgfoid JOIN pg_class ON pg_class.oid = tgrelid
     WHERE (NOT tgisinternal OR tgparentid <> 0) AND tgenabled <> 'D'
       AND (tgtype & 1 = 0 OR relkind <> 'p')
       AND (tgtype & 28 > 0 AND tgrelid = ANY (written)
            OR tgtype & 32 > 0 AND tgrelid = ANY (truncated))
       AND (tgtype & 67 <> 1 OR NOT current_setting('track_counts')::bool
            OR relkind <> 'r' OR tgrelid = ANY (truncated)
            OR tgtype & 4 > 0 AND pg_stat_get_xact_tuples_inserted(tgrelid) > 0
            OR tgtype & 8 > 0 AND pg_stat_get_xact_tuples_deleted(tgrelid) > 0
            OR tgtype & 16 > 0 AND pg_stat_get_xact_tuples_updated(tgrelid) > 0)
    UNION
    SELECT code FROM triggered JOIN routine ON proname = ANY (ARRAY(
        SELECT (regexp_matches(source, '([[:alnum:]_]+)[[:space:]]*[(]', 'g'))[1]::name))
)
SELECT EXISTS (SELECT FROM triggered
                WHERE source = 'pg_notify'
                   OR source ~ $$(^|[;'$]|\m(begin|then|else|loop))\s*\mnotify\s+\S+\s*[,;]$$)
    OR pg_my_temp_schema() <> 0 AND EXISTS (
           SELECT FROM held LEFT JOIN pg_class ON pg_class.oid = relation
            WHERE coalesce(relpersistence, 't') = 't')
    OR EXISTS (SELECT FROM held JOIN pg_foreign_table ON ftrelid = relation
                 JOIN pg_foreign_server AS server ON server.oid = ftserver
                 JOIN pg_foreign_data_wrapper AS wrapper ON wrapper.oid = srvfdw
                WHERE fdwname = 'postgres_fdw')
) AS search"""
"""Whether the branch wrote to a table whose trigger notifies, or used a temporary or remote one."""


@cache_by_text
def prevents_prepare(text: str) -> bool:
    """Return True if a query notifies, listens or exports a snapshot."""
    lowered = text.lower()
    if not _KEYWORD.search(lowered):
        return False
    is_brief = not _CALL.search(lowered)
    statements = split_statements(text, "postgresql", standard_strings=True, is_brief=is_brief)
    return any(_is_unpreparable(tokens) for tokens in statements if tokens)


def _is_unpreparable(tokens: list[str]) -> bool:
    if tokens[0] == "do":  # its code is in a literal
        return any(_CALL.search(token) for token in tokens)
    return tokens[0] in _COMMANDS or not _CALL_TOKENS.isdisjoint(pairwise(tokens))
