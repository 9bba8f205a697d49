"""Report a branch's writes and savepoints to the `SavepointLedger`, from the text of its SQL.

Every ORM and driver sets its savepoints by SQL, so each adapter calls `note_sql` where it sees the
statements of a branch.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextvars import ContextVar

from syncpoint.coordinator.transaction.savepoints import SavepointLedger

from ..sql_scanner import cache_by_text, may_write, scan, split_statements

is_for_session: ContextVar[bool] = ContextVar("syncpoint.savepoint_for_session", default=False)
"""True while SQLAlchemy sends the savepoint of a block that the ledger already has."""
is_measured: ContextVar[bool] = ContextVar("syncpoint.query_is_measured", default=False)
"""True while a query runs whose sender asks the server whether its functions have written."""

SESSION_SAVEPOINT = "syncpoint_session"
"""The savepoint of a `create_savepoint` session, which itself checks what its rollback undoes."""
_SINGLE_USE = ("sa_savepoint_", "__asyncpg_savepoint_")
"""SQLAlchemy and asyncpg neither release nor reuse a savepoint after a rollback to it."""
_FENCE_CHECK = re.compile(r"INSERT INTO [^(]*\bsyncpoint_fence AS known ")
"""The check of a lock's token writes a row, but is no work of the application."""
_MAY_CONTROL = re.compile("savepoint|release|rollback", re.IGNORECASE)


def note_sql(ledger: SavepointLedger, database: str, text: str, dialect: str) -> None:
    """Record a text that has run in a branch, or that is next to run there."""
    if not ledger.is_used and "savepoint" not in text.lower():
        return
    for command, name in _list_effects(text, dialect):
        if command == "write":
            note_write(ledger, database)
        elif command == "call":
            if not is_measured.get():
                ledger.note_call(database, name)
        elif command == "savepoint":
            has_block = name != SESSION_SAVEPOINT and not is_for_session.get()
            ledger.set_savepoint(database, name, has_block=has_block)
        elif command == "release":
            ledger.release(database, name)
        elif name == SESSION_SAVEPOINT:
            ledger.withdraw(database, name)
        else:
            ledger.roll_back(database, name, stays_open=not name.startswith(_SINGLE_USE))


def note_write(ledger: SavepointLedger, database: str) -> None:
    """Record a write in a branch, which may be the row of an outbox."""
    ledger.note_work(f"a write to {database}", database)


@cache_by_text
def _list_effects(text: str, dialect: str, /) -> tuple[tuple[str, str], ...]:
    """Return each write, and each call or command on a savepoint with its name."""
    if _FENCE_CHECK.match(text):
        return ()
    commands = scan(text, dialect).commands
    if len(commands) > 1 or commands == ("copy",) or _MAY_CONTROL.search(text):
        return tuple(_split_effects(text, dialect))
    return _list_work(text, dialect)


def _list_work(statement: str, dialect: str) -> tuple[tuple[str, str], ...]:
    if may_write(statement, dialect):
        return (("write", ""),)
    return tuple(("call", name) for name in sorted(scan(statement, dialect).calls))


def _split_effects(text: str, dialect: str) -> Iterator[tuple[str, str]]:
    for tokens in split_statements(text, dialect, standard_strings=dialect == "postgresql"):
        match tokens:
            case ["savepoint" | "release" as command, *_, name]:
                yield command, name.strip('"`')
            case ["rollback", *words, name] if "to" in words:
                yield "rollback", name.strip('"`')
            case ["copy", *words] if "stdout" in words:
                if words[0] == "(" and may_write(" ".join(words), dialect):
                    yield "write", ""
            case _:
                yield from _list_work(" ".join(tokens), dialect)
