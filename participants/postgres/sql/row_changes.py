"""Follow the inserts of a called service's branch, and its UPDATEs and DELETEs that find no row.

See `coordinator.transaction.stale_reads`. The server cannot tell either: all three take the same
table lock, and the counters of `pg_stat_xact_user_tables` include earlier transactions. Also follow
what the branch may have read, since an error releases the locks that would show it. No I/O.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from syncpoint.coordinator.runtime.log_setup import get_sqlstate

_NAME = r'(?:"[^"]+"|[\w$]+)'
_CHANGE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+"
    r"(?:(?P<insert>(?:INSERT|MERGE)\s+INTO|COPY)|UPDATE|DELETE\s+FROM)\s+(?:ONLY\s+)?"
    rf"(?P<table>{_NAME}(?:\.{_NAME})?)",
    re.IGNORECASE | re.DOTALL,
)
_QUERY = re.compile(r"\bSELECT\b", re.IGNORECASE)
_FOREIGN_KEY_VIOLATION = "23503"
_CHECKED_TABLE = re.compile(r' table "([^"]+)"\.\s*\Z')
"""The end of that error's detail, if the server's messages are in English."""
_WITHOUT_HIDDEN_READS = ("22", "23", "25P02")
"""Invalid data, the other constraints, and a statement after an earlier error.

A constraint that conflicts with an earlier call's row waits for it, and is reported as a deadlock.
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
            self.may_have_read_any = _QUERY.search(statement) is not None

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


def _is_among(qualified: str, names: set[str]) -> bool:
    name = _normalize(qualified)
    return name in names or name.partition(".")[2] in names


def _normalize(name: str) -> str:
    return name.replace('"', "").lower()
