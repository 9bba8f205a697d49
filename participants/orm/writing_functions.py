"""Find out from their source whether the functions that queries have called write.

Like a statement, a function counts as a write by its text. The server could tell only by comparing
counters from before and after each query, which would slow down the queries that only read.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import chain

from ..sql_scanner import split_statements

SourceReader = Callable[[str], Awaitable[Iterable[Sequence[str | None]]]]
"""Receives a list of SQL literals, and returns each function's lowercase name and source."""

_WRITES = ("insert", "update", "delete", "merge", "replace", "truncate", "create", "alter", "drop")
_BEFORE_LOCK = ("for", "key")
"""The words before UPDATE in a query that only locks rows."""
_TOKEN = re.compile(r"\w+|[^\w\s'\"]")


async def find_writers(names: Iterable[str], dialect: str, read: SourceReader) -> set[str]:
    """Return those of the functions that write, or call a function or procedure that does."""
    wanted = set(names)
    callees: dict[str, set[str]] = {}
    writers: set[str] = set()
    pending = wanted
    while new := [name for name in pending if name not in callees and name.isidentifier()]:
        callees |= {name: set() for name in new}
        for name, source in await read(", ".join(f"'{name}'" for name in new)):
            has_write, calls = _scan_source(source or "", dialect)
            callees.setdefault(str(name), set()).update(calls)
            if has_write:
                writers.add(str(name))
        pending = set(chain(*callees.values()))
    while callers := {name for name, calls in callees.items() if calls & writers} - writers:
        writers |= callers
    return writers & wanted


def _scan_source(source: str, dialect: str) -> tuple[bool, set[str]]:
    """Return whether a source has a write, and the names that it may call."""
    statements = split_statements(source, dialect, standard_strings=dialect == "postgresql")
    tokens = [token for statement in statements for token in (*statement, ";")]
    if "execute" in tokens:  # its literals may be SQL
        tokens = _TOKEN.findall(source.lower())
    has_write = False
    calls = set()
    for before, token, after in zip(("", *tokens), tokens, (*tokens[1:], ""), strict=False):
        if after == "(" or before == "call":
            calls.add(token.strip('"`'))
        elif token in _WRITES and before not in _BEFORE_LOCK:
            has_write = True
    return has_write, calls
