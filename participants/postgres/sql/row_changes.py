"""Follow the inserts of a called service's branch, and its UPDATEs and DELETEs that find no row.

See `coordinator.transaction.stale_reads`. The server cannot tell either: all three take the same
table lock, and the counters of `pg_stat_xact_user_tables` include earlier transactions. Also follow
what the branch may have read, since an error releases the locks that would show it. No I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import pairwise

from syncpoint.coordinator.runtime.log_setup import get_sqlstate

from ...sql_scanner import CONTROLS, cache_by_text, split_statements

CATALOG_QUERY = "/* syncpoint: catalogs */ "
"""Begins a query of Syncpoint's own in a branch, which reads none of the application's tables."""
_NAME = r'(?:"[^"]+"|[\w$]+)'
_CHANGE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+"
    r"(?:(?P<insert>(?:INSERT|MERGE)\s+INTO|COPY)|UPDATE|DELETE\s+FROM)\s+(?:ONLY\s+)?"
    rf"(?P<table>{_NAME}(?:\.{_NAME})?)",
    re.IGNORECASE | re.DOTALL,
)
_SOURCES = ("from", "using", "table")
"""The keywords with which a write names a table that it reads."""
_FOREIGN_KEY_VIOLATION = "23503"
_CHECKED_TABLE = re.compile(r' table "([^"]+)"\.\s*\Z')
"""The end of that error's detail, if the server's messages are in English."""
_WITHOUT_HIDDEN_READS = ("22", "23", "25P02")
"""Invalid data, the other constraints, and a statement after an earlier error.

A unique key that conflicts with an earlier call's row waits for it, and is reported as a deadlock.
A check does not wait. It is still no read, so that a loop of calls can change different rows.
"""


class RowChanges:
    """What a branch's statements did to the tables that they name.

    Queries are noted only with `follows_call`, since a first call cannot miss any write.
    """

    def __init__(self, *, follows_call: bool) -> None:
        self._follows_call = follows_call
        self.may_have_read_any = False
        """True after a query or subquery, or an error that may have come from one."""
        self.checked_tables: set[str] = set()
        """The tables, without a schema, in which the check of a foreign key has failed."""
        self._begins_with_insert: dict[str, bool] = {}
        self._inserted: set[str] = set()
        self._missed: set[str] = set()

    def note(self, statement: str, rowcount: int) -> None:
        """Record a statement that has succeeded. `rowcount` is negative if it is unknown."""
        self._note_query(statement)
        if (match := _CHANGE.match(statement)) is None:
            return
        table = _normalize(match["table"])
        is_insert = match["insert"] is not None
        if is_insert:
            self._inserted.add(table)
        elif rowcount == 0:
            self._missed.add(table)
        if rowcount != 0 or not is_insert:
            self._begins_with_insert.setdefault(table, is_insert)

    def note_error(self, statement: str, error: BaseException) -> None:
        """Record what a statement may have read before the server rejected it."""
        if (sqlstate := get_sqlstate(error)) is None:
            return
        self._note_query(statement)
        if sqlstate == _FOREIGN_KEY_VIOLATION:
            detail = getattr(error, "detail", None) or error  # psycopg has it in the message
            if match := _CHECKED_TABLE.search(str(detail)):
                self.checked_tables.add(_normalize(match[1]))
            else:
                self.may_have_read_any = True
        elif not sqlstate.startswith(_WITHOUT_HIDDEN_READS):
            self.may_have_read_any = True

    def _note_query(self, statement: str) -> None:
        if self._follows_call and not self.may_have_read_any:
            self.may_have_read_any = _may_read(statement)

    def list_inserted(self, written: Iterable[str]) -> list[str]:
        """Return the written tables with new rows, unless the call first looked for old ones."""
        names = {name for name, is_insert in self._begins_with_insert.items() if is_insert}
        return [table for table in written if _is_among(table, names)]

    def list_missed_names(self) -> list[str]:
        """Like `list_missed`, if the written tables are unknown. The names have no schema."""
        return [name.rpartition(".")[2] for name in self._missed - self._inserted]

    def list_missed(self, written: Iterable[str]) -> list[str]:
        """Return the written tables in which a statement found no row.

        A call that also inserts there expects that result, as in "update, or else insert".
        """
        return [
            table
            for table in written
            if _is_among(table, self._missed) and not _is_among(table, self._inserted)
        ]


def _may_read(text: str) -> bool:
    """Return False if the text only controls its session, or writes without a source table."""
    if text.startswith(CATALOG_QUERY):
        return False
    if (match := _CHANGE.match(text)) is not None:
        if _normalize(match["table"]).rpartition(".")[2].startswith("syncpoint_"):
            return False
        rest = text[match.end() :].rstrip("; \n").lower()
        if not any(word in rest for word in (";", "stdout", *_SOURCES)):
            return False  # saves the scan of a large INSERT
    return _has_reading_statement(text)


@cache_by_text
def _has_reading_statement(text: str, /) -> bool:
    statements = split_statements(text, "postgresql", standard_strings=True)
    return any(map(_is_reading, statements))


def _is_reading(tokens: list[str]) -> bool:
    match tokens:
        case ["copy", *rest]:
            return "stdin" not in rest
        case ["delete", "from", *rest] | ["insert" | "update", *rest]:
            return _has_source(rest)
    return bool(tokens) and tokens[0] not in CONTROLS


def _has_source(tokens: list[str]) -> bool:
    """Ignore the FROM in `IS DISTINCT FROM`, and in a function such as `extract`."""
    is_query = [True]  # for the statement and each open parenthesis
    for before, token in pairwise(tokens):
        if token == "(":
            is_query.append(False)
        elif token == ")" and len(is_query) > 1:
            is_query.pop()
        elif token in ("select", "table"):
            is_query[-1] = True
        if token in _SOURCES and is_query[-1] and before != "distinct":
            return True
    return False


def _is_among(qualified: str, names: set[str]) -> bool:
    name = _normalize(qualified)
    return name in names or name.partition(".")[2] in names


def _normalize(name: str) -> str:
    return name.replace('"', "").lower()
