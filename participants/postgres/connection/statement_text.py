"""Read the text of a user's query, in any form that psycopg accepts.

Statements that would end the transaction or change its modes are found before they are sent. The
running statement is kept for timeout messages, which must not show its values.
"""

from __future__ import annotations

import re
import weakref
from collections import deque
from enum import Enum, auto
from itertools import pairwise
from string.templatelib import Template
from typing import Any

import msgspec
from psycopg import sql

from ...sql_scanner import cache_by_text, scan, split_statements

# These search lowercase text, including its literals. A false match only causes a further check.
_MAY_END = re.compile(r"[;/\n\r][ \t\f\v]*+(?:commit|end|prepare|rollback|abort)\b")
_MAY_SET_MODES = (
    re.compile(r"isolation"),
    re.compile(r"re(?:ad(?:\s+only|\s*[/-][*-])|voke\s|set\s+all)"),
    re.compile(r"transaction_read_only"),
    re.compile(r"foreign\s+(?:table|schema)"),
    re.compile(r"session[\s_]+authorization"),
)
"""Patterns that each begin with a literal search a large text faster than their union."""


class TransactionEnd(Enum):
    """The way in which a query would end its transaction."""

    COMMIT = auto()
    """It would commit or prepare some work."""
    ROLLBACK = auto()
    """It would only roll back."""


def find_transaction_end(query: object, *, standard_strings: bool) -> TransactionEnd | None:
    """Return how the query would end the transaction, or None if it would not."""
    found: TransactionEnd | None = None
    is_in_body = False
    text = text_without_values(query)
    for tokens in split_statements(
        text, "postgresql", standard_strings=standard_strings, is_brief=True
    ):
        match tokens:
            case [] | ["prepare", "transaction", "as" | "(", *_]:
                pass
            case _ if found:  # it follows a ROLLBACK, and so would commit on its own
                return TransactionEnd.COMMIT
            case ["end", *_] if is_in_body:
                is_in_body = False
            case ["commit" | "end", *_] | ["prepare", "transaction", *_]:
                return TransactionEnd.COMMIT
            case ["rollback" | "abort", *rest] if "to" not in rest:
                found = TransactionEnd.ROLLBACK
            case ["create", *rest] if "function" in rest[:3] or "procedure" in rest[:3]:
                is_empty = rest[-3:] == ["begin", "atomic", "end"]
                is_in_body = ("begin", "atomic") in pairwise(rest) and not is_empty
    return found


@cache_by_text
def may_control_transaction(text: str) -> bool:
    """Return False if neither `find_transaction_end` nor `may_set_modes` would find anything."""
    lowered = f";{text.lower()}"
    return bool(_MAY_END.search(lowered) or _mentions_modes(lowered))


def takes_no_snapshot(text: str) -> bool:
    """Return True for a single statement that may precede its transaction's snapshot."""
    return scan(text, "postgresql").commands in (("set",), ("show",), ("lock",))


def may_set_modes(query: object) -> bool:
    """Return True if the query may change the modes, or what else a decision record needs."""
    return _mentions_modes(text_without_values(query).lower())


def _mentions_modes(lowered: str) -> bool:
    return any(pattern.search(lowered) for pattern in _MAY_SET_MODES)


class RunningStatement(msgspec.Struct, eq=False):
    """The statement for which a managed connection is waiting."""

    _query: object = None
    _cursor_id: int = 0
    _is_current: bool = False
    _pipelined: deque[tuple[weakref.ref[Any], object]] | None = None

    def record(self, cursor: object, query: object, *, in_pipeline: bool) -> None:
        """Record an exchange. One without a query continues its cursor's last statement."""
        if query is not None:
            self._query = query
            self._cursor_id = id(cursor)
        self._is_current = self._cursor_id == id(cursor)
        if not in_pipeline:
            self._pipelined = None
            return
        pipelined = self._pipelined = self._pipelined or deque()
        while pipelined and not _awaits_result(pipelined[0][0]()):
            pipelined.popleft()
        if query is not None and hasattr(cursor, "pgresult"):
            pipelined.append((weakref.ref(cursor), query))

    def is_from(self, cursor: object) -> bool:
        """Return True if the latest exchange was that cursor's."""
        return self._is_current and self._cursor_id == id(cursor)

    @property
    def text(self) -> str:
        """The statement with placeholders for its values; empty if it is unknown."""
        for cursor, query in tuple(self._pipelined or ()):  # pipeline results arrive in order
            if _awaits_result(cursor()):
                return text_without_values(query)
        return text_without_values(self._query) if self._is_current else ""


def searchable_text(query: object) -> str:
    """Return the query with its literals, for a search only: it need not be valid SQL."""
    if isinstance(query, sql.Composed):
        return "".join(map(searchable_text, query))
    if isinstance(query, sql.SQL):  # its repr escapes line breaks, which hides word boundaries
        return query.as_string(None)
    return query.decode("latin-1") if isinstance(query, bytes) else str(query)


def _awaits_result(cursor: Any) -> bool:
    return cursor is not None and cursor.pgresult is None


def text_without_values(query: Any) -> str:
    """Return the query's SQL, with a placeholder for each value that was composed into it."""
    if isinstance(query, sql.Composed):
        return "".join(map(text_without_values, query))
    if isinstance(query, sql.Literal):
        return "%s"
    if isinstance(query, sql.Composable):
        return query.as_string(None)
    if isinstance(query, bytes):
        return query.decode("utf-8", "replace")
    if isinstance(query, str):
        return query
    return "%s".join(query.strings) if isinstance(query, Template) else ""
