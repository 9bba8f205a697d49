"""Count the backends of abandoned statements against the size of a connection pool.

A backend that waits for a lock, the disk or a synchronous standby does not notice that its client
has closed the socket. Without this limit every timeout would occupy one more server connection.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Sequence

from ..sql.replication import LABEL
from ..sql.responses import DatabaseUnavailable
from .server_connection import ServerConnection

POLL_SECONDS = 0.05
POLLS = 10


class BackendLimit:
    """Opens the connections of one pool, unless abandoned backends have taken their place."""

    def __init__(
        self, name: str, size: int, connect: Callable[[], Awaitable[ServerConnection]]
    ) -> None:
        self._name = name
        self._size = size
        self._connect = connect
        self._open: set[ServerConnection] = set()
        self._opening = 0
        self._abandoned: set[str] = set()
        """For each abandoned backend, an SQL condition on `pg_stat_activity`."""
        self._check_lock = asyncio.Lock()

    async def connect(self) -> ServerConnection:
        """Open a connection.

        Raises:
            DatabaseUnavailable: Open connections and abandoned backends already fill the pool.
        """
        if self._has_capacity(self._opening):
            return await self._connect_and_check()
        async with (
            self._check_lock
        ):  # the check needs a backend too: exceed the size by one at most
            return await self._connect_and_check()

    def track(self, connection: ServerConnection) -> None:
        """Count a connection until it is closed, and its backend until that has stopped."""
        server_info = connection.server_info
        if connection.is_pooled:
            tag = f"/* syncpoint {secrets.token_hex(6)} */ "
            connection.tag = tag.encode()
            condition = f"starts_with(query, '{tag}')"
        else:
            backend_start = "(extract(epoch FROM backend_start) * 1000000)::bigint"
            condition = (
                f"pid = {server_info.process_id:d} AND {backend_start} = "
                f"{server_info.backend_start_us:d}"
            )

        def closed(may_be_running: bool) -> None:
            self._open.discard(connection)
            if may_be_running:
                self._abandoned.add(condition)

        self._open.add(connection)
        connection.on_close = closed

    def _has_capacity(self, opening: int = 0) -> bool:
        return not self._abandoned or len(self._abandoned) + len(self._open) + opening < self._size

    async def _connect_and_check(self) -> ServerConnection:
        self._opening += 1
        try:
            connection = await self._connect()
            try:
                await self._wait_for_capacity(connection)
            except BaseException:
                connection.close()
                raise
        finally:
            self._opening -= 1
        self.track(connection)
        return connection

    async def _wait_for_capacity(self, connection: ServerConnection) -> None:
        for _ in range(POLLS):
            if conditions := list(self._abandoned):
                reply = await connection.execute(_list_running(conditions))
                if not reply.connected:
                    raise DatabaseUnavailable(f"{self._name} was lost: {reply}")
                # An error means that the role may not look, and must not keep the pool empty.
                running = {conditions[int(row[0] or 0)] for row in reply.rows}
                self._abandoned -= set(conditions) - running
            if self._has_capacity():
                return
            await asyncio.sleep(POLL_SECONDS)
        raise DatabaseUnavailable(
            f"{self._name} is still running {len(self._abandoned)} statements that timed out, and "
            "they count against the connection limit: they may wait for its synchronous standby or "
            "its disk; see wait_event in pg_stat_activity"
        )


def _list_running(conditions: Sequence[str]) -> bytes:
    """Build a query for the indexes of the conditions whose backends are still active.

    It terminates those that wait for a lock or only confirm replication. Ending any other wait for
    a standby would make a commit visible before it is replicated.
    """
    index = " ".join(f"WHEN {condition} THEN {i}" for i, condition in enumerate(conditions))
    return (
        f"SELECT number, CASE WHEN wait_event_type = 'Lock' OR strpos(query, '{LABEL}') > 0 "
        f"THEN pg_terminate_backend(pid) END FROM (SELECT *, CASE {index} END AS number "
        "FROM pg_catalog.pg_stat_activity WHERE state = 'active' AND pid <> pg_backend_pid()) "
        "AS backends WHERE number IS NOT NULL"
    ).encode()
