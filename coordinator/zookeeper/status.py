"""The status of a ZooKeeper server, from the four-letter command `srvr`."""

from __future__ import annotations

import asyncio
import re

import msgspec

from syncpoint.coordinator.stores.place import split_endpoint
from syncpoint.coordinator.stores.security import tls_context
from syncpoint.coordinator.zookeeper.place import ZooKeeperURL

_VERSION = re.compile(r"^Zookeeper version: (\d+)\.(\d+)[.\d]*", re.MULTILINE)
_MODE = re.compile(r"^Mode: (.+?)\s*$", re.MULTILINE)
_NODES = re.compile(r"^Node count: (\d+)", re.MULTILINE)
_MAX_RESPONSE_BYTES = 65536


class ZooKeeperStatus(msgspec.Struct, frozen=True):
    """A server's status. `mode` is leader, follower, observer, standalone or read-only."""

    version: tuple[int, int]
    mode: str
    nodes: int


def parse_status(response: str) -> ZooKeeperStatus | None:
    """Parse a `srvr` response; return None if the server is not serving or denies the command."""
    version, mode, nodes = (pattern.search(response) for pattern in (_VERSION, _MODE, _NODES))
    if version is None or mode is None:
        return None
    count = int(nodes[1]) if nodes else 0
    return ZooKeeperStatus((int(version[1]), int(version[2])), mode[1], count)


async def query_status(endpoint: str, url: ZooKeeperURL, seconds: float) -> ZooKeeperStatus | None:
    """Send `srvr` to a server. Raises `OSError` or `TimeoutError` if it is unreachable."""
    host, port = split_endpoint(endpoint)
    async with asyncio.timeout(seconds):
        reader, writer = await asyncio.open_connection(host, port, ssl=tls_context(url))
        try:
            writer.write(b"srvr")
            response = b""
            while len(response) < _MAX_RESPONSE_BYTES and (chunk := await reader.read(4096)):
                response += chunk
        finally:
            writer.close()
    return parse_status(response.decode(errors="replace"))
