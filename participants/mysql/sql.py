"""SQL text for the adapter's own statements: XA ids, lock names and session settings. No I/O."""

from __future__ import annotations

import re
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
OVERRIDE_DEFAULTS = (
    f"SET autocommit = 1, sql_select_limit = {2**64 - 1}, sql_big_selects = 1, "
    "sql_safe_updates = 0, sql_notes = 0"  # aiomysql would warn of tables that exist already
)
"""Makes a session for the adapter's own statements independent of the server's defaults."""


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


def format_kill(session: str, condition: str) -> str:
    """Return a KILL that fails with NO_SUCH_THREAD unless the condition holds when it arrives.

    By then the session may have other work, or a restart may have reused its id. ProxySQL would
    also take a plain number for the id of one of its own clients.
    """
    return f"KILL IF({condition}, {session}, NULL)"


def select_on_primary(*expressions: str) -> str:
    """Return a query for the expressions that also shows whether the server is read-only."""
    return f"SELECT {', '.join(('@@read_only', *expressions))} LIMIT 1"


def quote_name(name: str) -> str:
    """Quote an identifier, or one part of an account's name."""
    return "`" + name.replace("`", "``") + "`"
