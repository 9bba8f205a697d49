"""The classification of an application's statements by their text. No I/O.

Branches, snapshots and the ORM integrations use it to learn whether a statement writes, takes locks
or changes its session.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from enum import Enum, auto
from itertools import dropwhile, pairwise

from ..sql_scanner import cache_by_text, find_command, is_plain_statement, split_statements

_STATELESS = frozenset(
    ("select", "insert", "update", "delete", "replace", "with", "show", "savepoint", "release",
     "rollback")
)  # fmt: skip
_QUERIES = frozenset(("select", "with", "table", "values", "show", "explain", "desc", "describe"))
_LOCKING_CLAUSES = frozenset((("for", "update"), ("for", "share"), ("lock", "in")))


def is_rollback_to_savepoint(statement: str) -> bool:
    """Return True for ROLLBACK TO SAVEPOINT."""
    return find_command(statement, "mysql") == "rollback" and "to" in _split(statement)[0][:3]


@cache_by_text
def is_consistent_read(statement: str) -> bool:
    """Return True for one statement that stays in a snapshot. Locking reads see the newest rows."""
    lowered = statement.lower()
    is_plain = ";" not in lowered and "update" not in lowered and "share" not in lowered
    if is_plain and find_command(statement, "mysql") in _QUERIES:  # needs no further tokens
        return True
    match _split(statement):
        case [["set", *rest]]:  # SET and DO would lock the rows that a subquery or function reads
            sets_modes = _mentions(rest, "transaction", "isolation", "read_only")
            return not (sets_modes or "(" in rest or "for" in rest)
        case [[command, *rest]] if command in _QUERIES:
            return not _locks_rows(rest)
        case [[command, *_]]:
            return command in ("savepoint", "release") or is_rollback_to_savepoint(statement)
    return False


@cache_by_text
def is_locking_read(statement: str) -> bool:
    """Return True if the text has FOR UPDATE, FOR SHARE or LOCK IN SHARE MODE."""
    lowered = statement.lower()
    if "for" not in lowered and "share" not in lowered:  # needs no tokens
        return False
    return any(map(_locks_rows, _split(statement)))


@cache_by_text
def may_change_session(statement: str) -> bool:
    """Return True if the statement may leave a setting, variable or temporary object behind."""
    if find_command(statement, "mysql") not in _STATELESS:
        return True
    if "@" not in statement and ";" not in statement.rstrip("; \n"):
        return False
    modes = (False, True) if "\\" in statement else (False,)
    readings = (
        _split(statement, standard_strings=mode)
        for mode in modes
        if not is_plain_statement(statement, "mysql", standard_strings=mode)
    )
    return any(others or "@" in first or _mentions(first, "/*") for first, *others in readings)


def count_found_rows(statement: str, summaries: Sequence[tuple[int, bytes]]) -> int | None:
    """Return the row count that the client flag FOUND_ROWS would give, or None if it is the same.

    ORMs need that flag and the drivers omit it, but it cannot change while a connection is open.
    `summaries` has the row count and the server's summary for each execution.
    """
    if (kind := _classify_update(statement)) is None:
        return None
    total = 0
    for rowcount, summary in summaries:
        numbers = [int(number) for number in re.findall(rb"\d+", summary)]
        if kind is _UpdateKind.UPDATE:  # "Rows matched: 1  Changed: 0  Warnings: 0"
            total += numbers[0] if numbers else max(rowcount, 0)
        elif not numbers:  # an upsert of a single row has no summary
            total += max(rowcount, 1)
        else:
            records, duplicates, warnings = numbers
            total += duplicates
            total += records if kind is _UpdateKind.UPSERT else rowcount - min(warnings, duplicates)
    return total


class _UpdateKind(Enum):
    """The statements whose row count depends on FOUND_ROWS."""

    UPDATE = auto()
    UPSERT = auto()
    UPSERT_IGNORE = auto()


@cache_by_text
def _classify_update(statement: str) -> _UpdateKind | None:
    command = find_command(statement, "mysql")
    if command == "insert" and "duplicate" in statement.lower():
        tokens = _split(statement)[0]
        if ("duplicate", "key") in pairwise(tokens):
            return _UpdateKind.UPSERT_IGNORE if "ignore" in tokens[:3] else _UpdateKind.UPSERT
    is_after_with = command == "with" and (")", "update") in pairwise(_split(statement)[0])
    return _UpdateKind.UPDATE if command == "update" or is_after_with else None


def find_effect(history: Sequence[tuple[str, object]] | None) -> str:
    """Describe what a transaction's statements do besides reading without locks, or return ""."""
    if not history:
        return "has run unknown statements"
    savepoints: set[str] = set()
    for statement, _ in history:
        effect, command, savepoint = _describe(statement)
        if effect:
            return effect
        if command == "savepoint":
            savepoints.add(savepoint)
        else:  # an ORM is done with a savepoint after a rollback to it
            savepoints.discard(savepoint)
    return "has a savepoint" if savepoints else ""


@cache_by_text
def _describe(statement: str) -> tuple[str, str, str]:
    """Return a statement's result for `find_effect`, its command, and the savepoint it names."""
    tokens, *others = _split(statement) or [[""]]
    command = tokens[0]
    if not others and (command in ("savepoint", "release") or is_rollback_to_savepoint(statement)):
        return "", command, tokens[-1].strip("`")
    effect = ""
    if _locks_rows(tokens):
        effect = "holds row locks"
    elif command == "set" and _mentions(tokens, "transaction", "isolation"):
        effect = "has changed its isolation level or access mode"
    elif others or not _is_read(tokens):
        effect = f"may have written, by {command.upper()}"
    return effect, command, ""


def _is_read(tokens: list[str]) -> bool:
    match tokens:
        case ["with", *rest]:
            return "update" not in rest and "delete" not in rest
        case ["set", target, *_]:
            return target != "statement"
    return tokens == ["begin"] or tokens[0] in ("select", "show", "describe", "do")


def _split(text: str, *, standard_strings: bool = False) -> list[list[str]]:
    """Return the tokens of each statement, from its command on."""
    statements = split_statements(text, "mysql", standard_strings=standard_strings)
    trimmed = (list(dropwhile(lambda token: token == "(", tokens)) for tokens in statements)
    return list(filter(None, trimmed))


def _locks_rows(tokens: list[str]) -> bool:
    return not _LOCKING_CLAUSES.isdisjoint(pairwise(tokens))


def _mentions(tokens: list[str], *parts: str) -> bool:
    """Return True if a keyword or a name contains one of the parts."""
    return any(part in token for token in tokens if token[0] not in "'\"" for part in parts)
