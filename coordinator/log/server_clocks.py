"""Read the clocks of the servers that hold a decision log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from ..stores.etcd.url import EtcdURL
from ..stores.paxos.url import PaxosURL
from ..stores.postgresql.url import PostgresURL

TIMEOUT = 1.0
TOLERANCE_MS = 10_000
"""A smaller difference between clocks may be the delay of the response, and is ignored."""


async def read_server_clocks(location: object) -> list[int]:
    """Return the time of each server that responds in time, in milliseconds since the epoch.

    The list is empty for logs whose clock is not read: SQLite, memory, Consul and ZooKeeper.
    """
    requests: list[Awaitable[int]] = []
    if isinstance(location, PostgresURL):
        requests = [_read_postgresql_clock(location)]
    elif isinstance(location, PaxosURL):
        requests = [_read_postgresql_clock(database) for database in location.databases]
    elif isinstance(location, EtcdURL):
        from ..stores.etcd.http import read_clock

        requests = [read_clock(location, endpoint, TIMEOUT) for endpoint in location.endpoints]
    results = await asyncio.gather(*requests, return_exceptions=True)
    return [result for result in results if isinstance(result, int)]


async def _read_postgresql_clock(location: PostgresURL) -> int:
    from ..stores.postgresql.session import StoreSession

    session = await StoreSession.open(location, TIMEOUT)
    try:
        query = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
        return int((await session.query(query, TIMEOUT))[-1][0][0])
    finally:
        session.close()
