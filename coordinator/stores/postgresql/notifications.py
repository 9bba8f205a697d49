"""LISTEN and NOTIFY for wake-ups, which are only hints and so must cost other clients nothing."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from hashlib import sha256
from typing import Protocol

from .quoting import escape_literal
from .session import Rows
from .sql import INCARNATION

SPARE_CONNECTIONS = 20
"""A listener needs this many unused connections under the server's, role's and database's limit."""
CHECK_INTERVAL = 15.0
SILENCE_SECONDS = 60
"""The server ends a listener that is silent for this long, since it keeps the queue from shrinking.
"""

# It returns the server's incarnation, and the fewest unused connections under any limit.
INSPECT_SERVER = f"""
SELECT {INCARNATION}, least(
    current_setting('max_connections')::int - count(*)
        - current_setting('superuser_reserved_connections')::int
        - coalesce(current_setting('reserved_connections', true)::int, 0),
    (SELECT nullif(rolconnlimit, -1) FROM pg_catalog.pg_roles WHERE rolname = session_user)
        - count(*) FILTER (WHERE usename = session_user),
    (SELECT nullif(datconnlimit, -1) FROM pg_catalog.pg_database WHERE datname = current_database())
        - count(*) FILTER (WHERE datname = current_database()))
  FROM pg_catalog.pg_stat_activity WHERE datid IS NOT NULL"""

# PostgreSQL 13 lacks the first. The second applies once the server is blocked in sending.
_LIMIT_SILENCE = (
    f"SELECT set_config(name, '{SILENCE_SECONDS}s', false) FROM pg_catalog.pg_settings "
    "WHERE name IN ('idle_session_timeout', 'tcp_user_timeout')"
)


class ListeningSession(Protocol):
    """A connection that is used only for listening; see `ScriptRunner`."""

    async def query(self, script: str, seconds: float, /) -> Sequence[Rows]: ...

    async def receive(self, deadline: float, /) -> tuple[str, str]: ...


def name_channel(schema: str, channel: str) -> str:
    """Return an identifier that differs between the logs of one database."""
    digest = sha256(f"{schema}/{channel}".encode(errors="replace")).hexdigest()
    return f"syncpoint_{digest[:16]}"


def notify_sql(schema: str, messages: Collection[tuple[str, str]]) -> str:
    """Return a transaction that writes no row, and so waits for neither the disk nor a standby."""
    statements = [
        f"NOTIFY {name_channel(schema, channel)}, {escape_literal(text)}"
        for channel, text in messages
    ]
    return "; ".join(["SET LOCAL lock_timeout = '100ms'", *statements])


async def receive_notifications(
    session: ListeningSession,
    names: Mapping[str, str],
    deliver: Callable[[str, str], None],
    is_suitable: Callable[[int, int], bool],
    seconds: float,
) -> None:
    """Deliver notifications for as long as `is_suitable` accepts the row of `INSPECT_SERVER`.

    `names` has the channel to report for each identifier to listen to.
    """
    await session.query("; ".join([_LIMIT_SILENCE, *(f"LISTEN {name}" for name in names)]), seconds)
    while True:  # checked immediately, since other processes may have connected at the same time
        ((row,),) = await session.query(INSPECT_SERVER, seconds)
        if not is_suitable(*row):
            return
        check_at = asyncio.get_running_loop().time() + CHECK_INTERVAL
        with suppress(TimeoutError):
            while asyncio.get_running_loop().time() < check_at:
                name, text = await session.receive(check_at)
                deliver(names[name], text)
