"""Read the clocks of the servers that hold a decision log."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable

from syncpoint.coordinator.etcd.place import EtcdPlace
from syncpoint.coordinator.paxos.place import PaxosPlace
from syncpoint.coordinator.postgresql.place import PostgreSQLPlace

TIMEOUT = 1.0
TOLERANCE_MS = 10_000
"""A smaller difference between clocks may be the delay of the response, and is ignored."""


async def read_server_clocks(location: object) -> list[int]:
    """Return the time of each server that answers promptly, in milliseconds since the epoch.

    The list is empty for logs whose clock is not read: SQLite, memory, Consul and ZooKeeper.
    """
    requests: list[Awaitable[int]] = []
    if isinstance(location, PostgreSQLPlace):
        requests = [_read_postgresql_clock(location)]
    elif isinstance(location, PaxosPlace):
        requests = [_read_postgresql_clock(database) for database in location.databases]
    elif isinstance(location, EtcdPlace):
        from syncpoint.coordinator.etcd.pages import read_clock

        requests = [read_clock(location, endpoint, TIMEOUT) for endpoint in location.endpoints]
    results = await asyncio.gather(*requests, return_exceptions=True)
    return [result for result in results if isinstance(result, int)]


async def _read_postgresql_clock(location: PostgreSQLPlace) -> int:
    from syncpoint.coordinator.postgresql.session import Session

    session = await Session.open(location, TIMEOUT)
    try:
        query = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint"
        return int((await session.ask(query, TIMEOUT))[-1][0][0])
    finally:
        session.close()
