"""Publish a branch's deadline on the server, and end the sessions that have passed theirs.

Named locks are the only state of a session that others can read without a privilege. They cannot
be listed, only tested by name. An unprepared branch therefore holds four with predictable names:

    spd:LOG:SESSION             the session has such a branch of this log
    spd:LOG:SESSION:UNIT:TIME   its expiry on the server's clock, in seconds, minutes and hours

A sweep tests the names of the last 60 seconds, 60 minutes and 48 hours. Processes of every release
must use the same names.
"""

from __future__ import annotations

from math import ceil

from pymysql.constants import ER

from syncpoint.adapter import LogId

from .drivers import ServerSession
from .errors import ServerError
from .sql import format_kill

GRACE_SECONDS = 3
"""The time after the deadline in which a live process ends its branch. Rounding adds up to 2 s."""
_LOOKBACK = {1: 60, 60: 60, 3600: 48}
"""How many past values a sweep tests, by the unit in seconds."""
_HAS_SERVER_CLOCK = "abs(timestampdiff(SECOND, now(), sysdate())) < 2"
"""False after `SET timestamp`, which could make a new branch look overdue."""


class DeadlineLocks:
    """The SQL expressions by which a branch's own session takes and releases its locks."""

    def __init__(self, log: LogId) -> None:
        self._log = log
        self._unprepared = _format_name(log, "connection_id()")
        self.expiry = ""
        """The value of `format_acquire`, which the caller stores here."""

    def format_acquire(self, remaining: float) -> str:
        """Take the locks for a deadline in `remaining` seconds. The value is the expiry."""
        expiry = f"(unix_timestamp() + {ceil(remaining + GRACE_SECONDS)})"
        taken = " AND ".join(f"GET_LOCK({name}, 0)" for name in self._format_names(expiry))
        return f"{expiry} + 0 * IF({_HAS_SERVER_CLOCK}, ({taken}) IS TRUE, 0) AS expiry"

    def format_exempt(self) -> str:
        """Keep sweeps from ending the session."""
        return f"RELEASE_LOCK({self._unprepared})"

    def format_release(self) -> str:
        """Release all of the locks."""
        return ", ".join(f"RELEASE_LOCK({name})" for name in self._format_names(self.expiry))

    def _format_names(self, expiry: str) -> list[str]:
        times = (f"connection_id(), {unit}, {expiry} DIV {unit}" for unit in _LOOKBACK)
        return [self._unprepared, *(_format_name(self._log, time) for time in times)]


async def end_overdue_sessions(log: LogId, control: ServerSession) -> list[str]:
    """Kill the sessions of the log's unprepared branches that have expired. Return their ids.

    Raises:
        ServerError: The only such sessions are those of other users.
    """
    sessions = "FROM information_schema.processlist"  # without PROCESS, those of the same user
    is_unprepared = f"IS_USED_LOCK({_format_name(log, 'id')}) = id"
    # The full test is long, so an idle server is spared it.
    clock = await control.execute(
        f"SELECT unix_timestamp() {sessions} WHERE {is_unprepared} LIMIT 1"
    )
    if not clock:
        return []
    now = int(clock[0][0])
    overdue = await control.execute(f"SELECT id {sessions} WHERE {_format_overdue(log, 'id', now)}")
    ended = []
    is_denied = False
    for (session,) in overdue:
        try:
            await control.execute(format_kill(session, _format_overdue(log, session, now)))
        except ServerError as error:
            if error.code not in (ER.NO_SUCH_THREAD, ER.KILL_DENIED_ERROR):
                raise
            is_denied |= error.code == ER.KILL_DENIED_ERROR
        else:
            ended.append(session)
    if is_denied and not ended:  # otherwise the next sweep reports it
        message = "they belong to another user. Fix: give all processes the same database user"
        raise ServerError(ER.KILL_DENIED_ERROR, message)
    return ended


def _format_overdue(log: LogId, session: str, now: int) -> str:
    """Return the condition that a session has an unprepared branch that expired before `now`."""
    names = (
        _format_name(log, f"{session}, {unit}, {time}")
        for unit, count in _LOOKBACK.items()
        for time in range(now // unit - count, now // unit)
    )
    owners = ", ".join(f"IS_USED_LOCK({name})" for name in names)
    is_unprepared = f"IS_USED_LOCK({_format_name(log, session)}) = {session}"
    return f"IF({is_unprepared}, coalesce({owners}) = {session}, 0)"


def _format_name(log: LogId, expressions: str) -> str:
    return f"concat_ws(':', 'spd:{log}', {expressions})"
