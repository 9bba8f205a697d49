"""Decision log in ZooKeeper, shared by processes on many machines.

The module also implements `syncpoint check` for the ZooKeeper servers.

Each server holds the log in memory: about 600 bytes per decision, and twice that per idempotency
key. Parts of large values are below `/PREFIX/part`. With a login, an administrator can create the
log's node with all rights for that user, which then needs none on the nodes above. Parent nodes
that Syncpoint creates let any client list them and create nodes, but only if the node above them
does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping

from ..errors import one_line
from ..participant import Finding, Level
from ..stores.zookeeper.client import ZooKeeperStatus, ZooKeeperStore, ZooKeeperURL, query_status
from .check import must_change
from .kv.unidentified import UnidentifiedStoreLog
from .space import SHORTEN_ID_RETENTION

_TIMEOUT = 2.0
_MIN_VERSION = (3, 8)
_MIN_DURABLE_VERSION = (3, 9, 4)
"""Earlier servers can lose acknowledged writes if the leader fails while a follower catches up.

In 3.9.3, a follower that has caught up can instead pass on a gap in its log.
"""
_NODE_WARNING_THRESHOLD = 1_000_000
"""At 600 bytes each, this many znodes fill more than half of a server's default heap."""

StatusResult = ZooKeeperStatus | str | None
"""A server's status, the reason why it is unreachable, or None if it rejects status queries."""


class ZooKeeperLog(UnidentifiedStoreLog):
    """A decision log below a path in ZooKeeper."""

    location: ZooKeeperURL

    def __init__(self, location: ZooKeeperURL) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> ZooKeeperStore:
        return ZooKeeperStore(self.location)

    async def find_space_shortage(self) -> Finding | None:
        """Implement `SpaceLimitedLog.find_space_shortage`."""
        findings = await self._evaluate_servers()
        return next((finding for finding in findings if finding.subject == "space"), None)

    async def find_unsafe_version(self) -> Finding | None:
        """Implement `VersionedLog.find_unsafe_version`."""
        findings = await self._evaluate_servers()
        return next((finding for finding in findings if finding.subject == "version"), None)

    async def _check_servers(self, client: ZooKeeperStore) -> list[Finding]:
        return await self._evaluate_servers()

    async def _evaluate_servers(self) -> list[Finding]:
        endpoints = self.location.endpoints
        results = await asyncio.gather(*(_query_status(each, self.location) for each in endpoints))
        return list(evaluate_statuses(dict(zip(endpoints, results, strict=True))))


async def _query_status(endpoint: str, location: ZooKeeperURL) -> StatusResult:
    try:
        return await query_status(endpoint, location, _TIMEOUT)
    except (OSError, TimeoutError) as error:
        return one_line(error) or f"no answer within {_TIMEOUT:g} s"


def evaluate_statuses(results: Mapping[str, StatusResult]) -> Iterator[Finding]:
    """Yield the findings for the status results, which are keyed by endpoint."""
    for endpoint, result in results.items():
        if isinstance(result, str):
            message = f"{endpoint} cannot be reached: {result}"
            fix = (
                "start it, or remove it from the log's URL: another failure may make the log "
                "unavailable"
            )
            yield Finding("servers", Level.NOTE, message, fix)
    statuses = {
        endpoint: value for endpoint, value in results.items() if isinstance(value, ZooKeeperStatus)
    }
    for endpoint, status in statuses.items():
        version = ".".join(map(str, status.version))
        if status.version < _MIN_VERSION:
            message = f"{endpoint} is ZooKeeper {version}: a log needs 3.9.4 or later"
            yield must_change(
                "version", message, "upgrade it, or use another location in the log's URL"
            )
        elif status.version < _MIN_DURABLE_VERSION and status.mode != "standalone":
            message = f"{endpoint} is ZooKeeper {version}, which can lose decisions in an election"
            yield must_change("version", message, "upgrade it to 3.9.4 or later")
    if any(status.mode == "standalone" for status in statuses.values()):
        message = "a single server holds the log: it is lost with that machine"
        yield Finding("servers", Level.NOTE, message, "run three servers on separate machines")
    elif statuses:
        servers = ", ".join(f"{endpoint} ({status.mode})" for endpoint, status in statuses.items())
        yield Finding("servers", Level.OK, f"ZooKeeper at {servers}")
    nodes = max((status.nodes for status in statuses.values()), default=0)
    if nodes > _NODE_WARNING_THRESHOLD:
        message = (
            f"{nodes} znodes of all applications take over {nodes * 600 // 1_000_000} MB of heap"
        )
        fix = f"increase the heap of every server (-Xmx), or {SHORTEN_ID_RETENTION}"
        yield Finding("space", Level.NOTE, message, fix)


__all__ = ["ZooKeeperLog"]
