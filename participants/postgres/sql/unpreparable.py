"""Recognize work that PostgreSQL can commit but not prepare.

A failed PREPARE rolls back, and no query reveals a pending NOTIFY, so the evidence comes from the
text of statements and from the catalog. It selects how a slow transaction commits, and both ways
are atomic. Work that depends on a condition is no evidence: a branch that may be preparable is
prepared, because every release can recover it then, also after a failover.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from itertools import accumulate, chain, pairwise

from ...sql_scanner import cache_by_text, split_statements

_COMMANDS = frozenset(("notify", "listen"))
_FUNCTIONS = frozenset(("pg_notify", "pg_export_snapshot"))
_BRANCHES = frozenset(("if", "case", "loop"))
_JUMPS = frozenset(("return", "exit"))
_LITERAL = re.compile(r"e?('|\$\w*\$)(.*)\1\s*", re.DOTALL)
_KEYWORDS = ("notify", "listen", "pg_export_snapshot")
_CALL = re.compile(r"pg_(?<!\wpg_)(?:notify|export_snapshot)\s*\(")  # faster than a leading \b

# The role may be denied these catalogs. The recursion inflates the plan's cost, which enables JIT.
BEGIN_SEARCH = b"SAVEPOINT syncpoint_search; SET LOCAL jit = off"
UNDO_SEARCH = b"ROLLBACK TO syncpoint_search"

NEEDS_SEARCH = b"""SELECT pg_my_temp_schema() <> 0 OR EXISTS (SELECT FROM pg_foreign_table)
    OR EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal)"""
"""Much cheaper than `SEARCH`, which matters when overload makes every transaction slow."""

# The counts of inserted (tgtype 4), deleted (8) and updated (16) rows can include the session's
# recent transactions and undone savepoints. So a trigger is taken to have fired only if it has no
# condition and covers every kind of change that was counted. A statement on a parent table fires
# only the row triggers (1) of its children, which are internal before PostgreSQL 15.
# Creating a temporary table locks its schema, and that lock remains if the table is dropped.
# A foreign partition can be locked without being read.
SEARCH = b"""SELECT * FROM (
WITH RECURSIVE held AS (
    SELECT relation, classid, objid, mode FROM pg_locks WHERE pid = pg_backend_pid()
), triggered(name, source) AS (
    SELECT ''::name, lower(prosrc) FROM pg_trigger JOIN pg_proc ON pg_proc.oid = tgfoid,
           LATERAL (SELECT 4 * (pg_stat_get_xact_tuples_inserted(tgrelid) > 0)::int
                         + 8 * (pg_stat_get_xact_tuples_deleted(tgrelid) > 0)::int
                         + 16 * (pg_stat_get_xact_tuples_updated(tgrelid) > 0)::int
                   ) AS counted(events)
     WHERE tgrelid = ANY (ARRAY(SELECT relation FROM held WHERE mode = 'RowExclusiveLock'))
       AND (NOT tgisinternal OR tgparentid <> 0) AND tgqual IS NULL
       AND tgenabled IN ('A', CASE current_setting('session_replication_role')
                              WHEN 'replica' THEN 'R'::"char" ELSE 'O' END)
       AND (tgtype & 1 > 0 OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = tgrelid))
       AND events > 0 AND tgtype & events = events
       AND (events & 16 = 0 OR cardinality(tgattr::int2[]) = 0)
    UNION
    SELECT proname, lower(prosrc) FROM triggered,
           LATERAL (SELECT DISTINCT found[1]::name
                      FROM regexp_matches(source, '([[:alnum:]_]+)[[:space:]]*[(]', 'g') AS found
                   ) AS called(callee)
      JOIN pg_proc ON proname = callee
)
SELECT EXISTS (SELECT FROM held JOIN pg_class ON pg_class.oid = relation WHERE relpersistence = 't')
    OR EXISTS (SELECT FROM held
                WHERE classid = 'pg_namespace'::regclass AND objid = pg_my_temp_schema())
    OR EXISTS (SELECT FROM held JOIN pg_foreign_table ON ftrelid = relation
                 JOIN pg_foreign_server AS server ON server.oid = ftserver
                 JOIN pg_foreign_data_wrapper AS wrapper ON wrapper.oid = srvfdw
                WHERE fdwname = 'postgres_fdw'
                  AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = relation)),
    (SELECT encode(convert_to(json_agg(json_build_array(name, source))::text, 'UTF8'), 'hex')
       FROM triggered HAVING bool_or(source ~ 'notify'))
) AS search"""
"""Whether the branch used a temporary or remote table, and the functions of its triggers.

The functions are returned only if one mentions NOTIFY, in hex to suit any client encoding. A
trigger's own function has an empty name.
"""


@cache_by_text
def prevents_prepare(text: str) -> bool:
    """Return True if a query always notifies, listens or exports a snapshot."""
    lowered = text.lower()
    if not any(keyword in lowered for keyword in _KEYWORDS):
        return False
    is_brief = not _CALL.search(lowered)
    statements = split_statements(text, "postgresql", standard_strings=True, is_brief=is_brief)
    return any(not _FUNCTIONS.isdisjoint(_find_calls(tokens)) for tokens in statements)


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
            # With several functions of one name, it is unknown which was called.
            if len(candidates := bodies.pop(name, [])) == 1:
                pending += candidates
    return False


def _find_calls(tokens: list[str]) -> frozenset[str]:
    """Return functions that a statement always calls. NOTIFY and LISTEN count as `pg_notify`."""
    match tokens:
        case [command, *rest] if command in _COMMANDS and rest[:1] not in (["="], ["."]):
            return frozenset(["pg_notify"])
        case ["do", *rest]:
            return frozenset().union(*(_find_calls_in_body(_unquote(token)) for token in rest))
        case ["execute", "format", "(", literal, *_] | ["execute", literal, *_]:
            return _find_calls_in_body(_unquote(literal))
        case ["select" | "perform", _, ".", name, "(", *rest] if _ends_after_arguments(rest):
            return frozenset([name.strip('"')])
        case ["select" | "perform", name, "(", *rest] if _ends_after_arguments(rest):
            return frozenset([name.strip('"')])
    return frozenset()


def _ends_after_arguments(tokens: list[str]) -> bool:
    """Return True if at most an alias follows the parenthesis that ends a call's arguments."""
    depths = accumulate((token == "(") - (token == ")") for token in tokens)
    for position, depth in enumerate(depths):
        if depth < 0:
            rest = tokens[position + 1 :]
            return not rest or rest[:-1] == ["as"]
    return False


@cache_by_text
def _find_calls_in_body(body: str) -> frozenset[str]:
    """Return functions that a body in PL/pgSQL or SQL always calls."""
    return frozenset().union(*map(_find_calls, _find_unconditional_statements(body)))


def _find_unconditional_statements(body: str) -> Iterator[list[str]]:
    """Yield the statements outside branches and loops, up to the first that may skip the rest."""
    blocks: list[str] = []
    is_declaration = False
    for tokens in split_statements(body, "postgresql", standard_strings=True):
        statement = tokens
        for position, word in enumerate(tokens):
            if word in ("declare", "begin"):
                is_declaration = word == "declare"
                statement = tokens[position + 1 :]
        if "exception" in (tokens[:1] + statement[:1]) or not _JUMPS.isdisjoint(tokens):
            return
        start = tokens[: len(tokens) - len(statement)]
        if not is_declaration and _BRANCHES.isdisjoint(chain(blocks, start)):
            yield statement
        # The keyword in END IF, END CASE and END LOOP opens nothing.
        words = ["end"] if tokens[:1] == ["end"] else tokens
        for before, word in pairwise(["", *words]):
            if word == "begin" or word in _BRANCHES:
                blocks.append(word)
            elif word == "end" and before not in (".", "as") and blocks:
                blocks.pop()


def _unquote(token: str) -> str:
    """Return the text of a literal, or "" for any other token."""
    match = _LITERAL.fullmatch(token)
    return match[2] if match else ""
