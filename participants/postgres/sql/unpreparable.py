"""Recognize work that PostgreSQL can commit but not prepare.

A failed PREPARE rolls back, and no query reveals a pending NOTIFY, so the evidence comes from the
text of statements and from the catalog. It selects how a slow transaction commits, and both ways
are atomic. Without evidence the branch is prepared, which every release can recover.
"""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from itertools import pairwise

from ...sql_scanner import cache_by_text, split_statements

_COMMANDS = frozenset(("notify", "listen", "unlisten"))
_FUNCTIONS = frozenset(("pg_notify", "pg_export_snapshot"))
_BEFORE_COMMAND = ("", "begin", "then", "else", "loop")
_AFTER_CASE_RESULT = ("when", "else", "end")
_LITERAL = re.compile(r"e?('|\$\w*\$)(.*)\1\s*", re.DOTALL)
_KEYWORD = re.compile("notify|listen|pg_export_snapshot")
_CALL = re.compile(r"\b(?:pg_notify|pg_export_snapshot)\s*\(")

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
SEARCH = b"""SELECT * FROM (
WITH RECURSIVE held AS (
    SELECT relation, mode FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
), locked AS (
    SELECT ARRAY(SELECT relation FROM held WHERE mode = 'RowExclusiveLock') AS written,
           ARRAY(SELECT relation FROM held WHERE mode = 'AccessExclusiveLock') AS truncated
), triggered(name, source) AS (
    SELECT ''::name, lower(prosrc)
      FROM locked JOIN pg_trigger ON tgrelid = ANY (written || truncated)
      JOIN pg_proc ON pg_proc.oid = tgfoid JOIN pg_class ON pg_class.oid = tgrelid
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
    SELECT proname, lower(prosrc) FROM triggered JOIN pg_proc ON proname = ANY (ARRAY(
        SELECT (regexp_matches(source, '([[:alnum:]_]+)[[:space:]]*[(]', 'g'))[1]::name))
)
SELECT pg_my_temp_schema() <> 0 AND EXISTS (
           SELECT FROM held LEFT JOIN pg_class ON pg_class.oid = relation
            WHERE coalesce(relpersistence, 't') = 't')
    OR EXISTS (SELECT FROM held JOIN pg_foreign_table ON ftrelid = relation
                 JOIN pg_foreign_server AS server ON server.oid = ftserver
                 JOIN pg_foreign_data_wrapper AS wrapper ON wrapper.oid = srvfdw
                WHERE fdwname = 'postgres_fdw'),
    (SELECT encode(convert_to(json_agg(json_build_array(name, source))::text, 'UTF8'), 'hex')
       FROM triggered HAVING bool_or(source ~ 'notify'))
) AS search"""
"""Whether the branch used a temporary or remote table, and the functions of its triggers.

The functions are returned only if one mentions NOTIFY, in hex to suit any client encoding. A
trigger's own function has an empty name.
"""


@cache_by_text
def prevents_prepare(text: str) -> bool:
    """Return True if a query notifies, listens or exports a snapshot."""
    lowered = text.lower()
    if not _KEYWORD.search(lowered):
        return False
    is_brief = not _CALL.search(lowered)
    for tokens in split_statements(text, "postgresql", standard_strings=True, is_brief=is_brief):
        if tokens[:1] == ["do"]:
            calls = {call for token in tokens for call in _find_calls_in_body(_unquote(token))}
        else:
            calls = _find_calls(tokens)
        if not _COMMANDS.isdisjoint(tokens[:1]) or not _FUNCTIONS.isdisjoint(calls):
            return True
    return False


def parse_search(row: Sequence[str | None]) -> bool:
    """Return True if the row of `SEARCH` shows work that cannot be prepared."""
    has_relation, encoded = row
    if has_relation == "t" or not encoded:
        return has_relation == "t"
    bodies: dict[str, list[str]] = {}
    for name, body in json.loads(bytes.fromhex(encoded)):
        bodies.setdefault(name, []).append(body)
    pending = bodies.pop("")
    while pending:
        calls = _find_calls_in_body(pending.pop())
        if not _FUNCTIONS.isdisjoint(calls):
            return True
        for name in calls:
            pending += bodies.pop(name, ())
    return False


def _find_calls(tokens: list[str]) -> set[str]:
    return {name.strip('"') for name, after in pairwise(tokens) if after == "("}


@cache_by_text
def _find_calls_in_body(body: str) -> frozenset[str]:
    """Return the functions that PL/pgSQL or SQL calls. NOTIFY counts as a call of `pg_notify`."""
    calls: set[str] = set()
    for tokens in split_statements(body, "postgresql", standard_strings=True):
        calls |= _find_calls(tokens)
        for before, word, after in zip(["", *tokens], tokens, [*tokens[1:], ""], strict=False):
            if word == "notify" and before in _BEFORE_COMMAND and after not in _AFTER_CASE_RESULT:
                calls.add("pg_notify")
        if "execute" in tokens:
            # The first literal begins the command. Later ones may be its values.
            literals = filter(None, map(_unquote, tokens[tokens.index("execute") :]))
            calls |= _find_calls_in_body(next(literals, ""))
    return frozenset(calls)


def _unquote(token: str) -> str:
    """Return the text of a literal, or "" for any other token."""
    match = _LITERAL.fullmatch(token)
    return match[2] if match else ""
