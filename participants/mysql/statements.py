"""The names of a branch in SQL, and the classification of an application's statements. No I/O."""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import sha256

from syncpoint.adapter import Xid

FORMAT_ID = 2**31 - 1
"""MySQL's crash recovery orders XA ids inconsistently if their format ids differ, and rolls back a
prepared branch that it then fails to find. An id of the greatest lengths, with the greatest format
id that MariaDB and JTA allow, sorts after their shorter ids either way.
"""
XA_RECOVER = "XA RECOVER /*!80000 CONVERT XID */"
"""Lists ids in hexadecimal on MySQL, which would otherwise send binary ids as invalid text."""
_XA_ID = re.compile(r"syncpoint1:(\w{16}):([\w-]{36})(\w{16}):(\w{16}):(\w{30})")
_START = r"(?:\s|\(|/\*(?!M?!)(?:(?!\*/).)*\*/)*"  # /*! ... */ is code, not a comment
_ROLLBACK_TO = re.compile(_START + r"ROLLBACK\s+(?:WORK\s+)?TO\b", re.I | re.S)
_STATELESS = re.compile(
    _START + r"(?:SELECT|INSERT|UPDATE|DELETE|REPLACE|WITH|SHOW|SAVEPOINT|RELEASE|ROLLBACK)\b",
    re.I | re.S,
)
_VARIABLE_OR_SECOND_STATEMENT = re.compile(r"(?<![\w@])@(?!@)|INTO@|;\s*\S", re.I)
_LITERAL_OR_COMMENT = re.compile(
    r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|`[^`]*`|/\*(?!M?!).*?\*/|(?:#|--\s)[^\n]*""", re.S
)
_SAVEPOINT = re.compile(r"\s*(SAVEPOINT|RELEASE|ROLLBACK\s+TO)\b[^;]*?([\w$]+)`?\s*", re.I)
_READ = re.compile(
    r"[\s(]*(?:SELECT|WITH(?!.*\b(?:UPDATE|DELETE)\b)|SHOW|DESCRIBE|DO|BEGIN\s*$"
    r"|SET(?!\s+STATEMENT))\b[^;]*;?\s*",
    re.I | re.S,
)
_UPDATE = re.compile(r"[\s(]*(?:WITH\b.*?\)\s*)?UPDATE\b", re.I | re.S)
_UPSERT = re.compile(r"\s*INSERT\b([\s\w]*\bIGNORE\b)?.*\bDUPLICATE\s+KEY\s+UPDATE\b", re.I | re.S)
_LOCKS = re.compile(r"\bFOR\s+(?:UPDATE|SHARE)\b|\bLOCK\s+IN\s+SHARE\b", re.I)


def quote_name(name: str) -> str:
    """Quote an identifier, or one part of an account's name."""
    return "`" + name.replace("`", "``") + "`"


def format_xa_id(xid: Xid, database: str) -> str:
    """Return the argument of the XA statements: two strings of 64 bytes, and the format id."""
    qualifier = f"{xid.member}:{xid.branch}:{_tag(database)}"
    return f"'syncpoint1:{xid.log}:{xid.transaction}','{qualifier}',{FORMAT_ID}"


def parse_xa_id(data: str, database: str) -> Xid | None:
    """Parse the last column of XA RECOVER. Return None unless it is a branch in `database`."""
    match = _XA_ID.fullmatch(data)
    if match is None or match[5] != _tag(database):
        return None
    log, transaction, member, branch, _ = match.groups()
    return Xid.parse(f"sp:{log}:{member}:{transaction}:{branch}")


def _tag(database: str) -> str:
    """Identify the database in an XA id, because XA RECOVER lists the whole server."""
    return sha256(database.encode()).hexdigest()[:30]


def format_lock_name(xid: Xid) -> str:
    """Return the named lock that a branch's session holds, by which others can find the session."""
    return f"'sp:{xid.transaction}:{xid.branch}'"


def format_one_phase_lock_name(xid: Xid) -> str:
    """Return the named lock that a branch's session holds during a one-phase commit on MySQL."""
    return f"'sp1:{xid.transaction}:{xid.branch}'"


def is_rollback_to_savepoint(statement: str) -> bool:
    """Return True for ROLLBACK TO SAVEPOINT."""
    return _ROLLBACK_TO.match(statement) is not None


def may_change_session(statement: str) -> bool:
    """Return True if the statement may leave a setting, variable or temporary object behind."""
    return not _STATELESS.match(statement) or bool(_VARIABLE_OR_SECOND_STATEMENT.search(statement))


def count_found_rows(statement: str, summaries: Sequence[tuple[int, bytes]]) -> int | None:
    """Return the row count that the client flag FOUND_ROWS would give, or None if it is the same.

    ORMs need that flag and the drivers omit it, but it cannot change while a connection is open.
    `summaries` has the row count and the server's summary for each execution.
    """
    code, total = _LITERAL_OR_COMMENT.sub(" ", statement), 0
    if not ((upsert := _UPSERT.match(code)) or _UPDATE.match(code)):
        return None
    for rowcount, summary in summaries:
        numbers = [int(number) for number in re.findall(rb"\d+", summary)]
        if not (upsert and numbers):  # an UPDATE's begin with the matches; a single row has none
            total += numbers[0] if numbers else max(rowcount, bool(upsert))
        else:
            records, duplicates, warnings = numbers
            total += duplicates + (rowcount - min(warnings, duplicates) if upsert[1] else records)
    return total


def find_effect(history: Sequence[tuple[str, object]] | None) -> str:
    """Describe what a transaction's statements do besides reading without locks, or return ""."""
    savepoints: set[str] = set()
    for statement, _ in history or ():
        code = _LITERAL_OR_COMMENT.sub(" ", statement)
        if match := _SAVEPOINT.fullmatch(statement):  # an ORM is done with one after a rollback
            (savepoints.add if match[1].upper() == "SAVEPOINT" else savepoints.discard)(match[2])
        elif _LOCKS.search(code):
            return "holds row locks"
        elif re.match(r"\s*SET\b.*(?:TRANSACTION|ISOLATION)", code, re.I | re.S):
            return "has changed its isolation level or access mode"
        elif not _READ.fullmatch(code):
            return f"may have written, by {' '.join(code.split()[:1]).upper()}"
    return "has a savepoint" if savepoints else "" if history else "has run unknown statements"
