"""Find the tables that a statement reads and writes, from its text. No I/O.

A called service reports them to its caller; see `coordinator.transaction.stale_reads`. The server
shows them only with privileges on `performance_schema`, which MariaDB disables by default. The text
does not show the tables of views, triggers and routines.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import dropwhile

from ..sql_scanner import cache_by_text, find_command, split_statements

MAX_INSERT_HEAD = 2000
"""The characters of an INSERT without a query that are searched for its table."""

_INSERTS = ("insert", "replace")
_MODIFIERS = frozenset(("low_priority", "high_priority", "delayed", "quick", "ignore", "into"))
_LIST_ENDS = frozenset(
    ("select", "where", "group", "having", "window", "order", "limit", "union", "except",
     "intersect", "into", "set", "values", "returning", "duplicate", "with")
)  # fmt: skip


@cache_by_text
def find_tables(statement: str, schema: str) -> tuple[frozenset[str], frozenset[str]]:
    """Return the lowercase names of the tables that are read, and of those that are written.

    Each name begins with its database, which defaults to `schema`. Outside its subqueries, all
    tables of an UPDATE or a DELETE count as written.
    """
    is_insert = find_command(statement, "mysql") in _INSERTS
    if is_insert and ";" not in statement and "select" not in statement.lower():
        statement = statement[:MAX_INSERT_HEAD]  # skips the values of a large INSERT
    reads: set[str] = set()
    writes: set[str] = set()
    for tokens in split_statements(statement, "mysql", standard_strings=False):
        sources, targets = _list_tables([each for each in tokens if not each.startswith("/*")])
        reads.update(sources)
        writes.update(targets)
    return _qualify(reads, schema), _qualify(writes, schema)


def _qualify(names: set[str], schema: str) -> frozenset[str]:
    return frozenset(name if "." in name else f"{schema.lower()}.{name}" for name in names)


def _list_tables(tokens: list[str]) -> tuple[list[str], list[str]]:
    """Return the tables of one statement's queries, and the tables that it changes."""
    command, position = _find_main_command(tokens)
    rest = list(dropwhile(_MODIFIERS.__contains__, tokens[position + 1 :]))
    sources: list[str] = []
    targets: list[str] = []
    if command in _INSERTS:
        targets.append(_read_name(rest, 0))
    elif command == "load" and "table" in rest:
        return [], [_read_name(rest, rest.index("table") + 1)]
    elif command == "update":
        tokens = [*tokens[:position], "from", *rest]
    for name, is_in_query in _scan_table_lists(tokens):
        is_target = command in ("update", "delete") and not is_in_query
        (targets if is_target else sources).append(name)
    return sources, targets


def _find_main_command(tokens: list[str]) -> tuple[str, int]:
    """Return the command that follows any WITH clause, and its position."""
    depth = 0
    for position, token in enumerate(tokens):
        depth += (token == "(") - (token == ")")
        if not depth and token in (*_INSERTS, "select", "update", "delete", "load"):
            return token, position
    return "", 0


def _scan_table_lists(tokens: list[str]) -> Iterator[tuple[str, bool]]:
    """Yield each name in a list of tables, and whether it is inside a SELECT."""
    is_in_list = False
    is_in_query = False
    expects_name = False
    has_command = True  # False in the parentheses of EXTRACT(YEAR FROM ...), for example
    outer: list[tuple[bool, bool, bool]] = []
    for position, token in enumerate(tokens):
        if position and tokens[position - 1] == ".":  # a qualified name may be a keyword
            continue
        if token == "(":
            outer.append((is_in_list, is_in_query, has_command))
            is_in_list = expects_name
            has_command = False
        elif token == ")" and outer:
            is_in_list, is_in_query, has_command = outer.pop()
            expects_name = False
        elif (
            token in ("join", "table")
            or (has_command and token == "from")
            or (is_in_list and token in (",", "straight_join"))
        ):
            is_in_query |= token == "table"
            is_in_list = True
            expects_name = True
        elif token in _LIST_ENDS:
            has_command |= token == "select"
            is_in_query |= token == "select"
            is_in_list = False
            expects_name = False
        elif expects_name:
            expects_name = False
            yield _read_name(tokens, position), is_in_query


def _read_name(tokens: list[str], position: int) -> str:
    is_qualified = tokens[position + 1 : position + 2] == ["."]
    parts = tokens[position : position + (3 if is_qualified else 1)]
    return "".join(part.strip('`"') for part in parts)
