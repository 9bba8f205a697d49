"""Decision log in Consul, shared by processes on many machines.

The module also implements `syncpoint check` for the Consul servers.

Requests go to the first agent in the URL, and move to the next when it fails or is silent. They
share 16 connections, and heartbeats have their own. Parts of large values are below
`PREFIX-parts/`. 100,000 decisions take about 200 MB of memory on each server.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any

from ..participant import Finding, Level
from ..stores.consul.client import ConsulStore
from ..stores.consul.keys import ConsulURL
from ..time_format import pluralize
from .check import must_change
from .kv import tombstones
from .kv.unidentified import UnidentifiedStoreLog
from .space import SHORTEN_ID_RETENTION

_MIN_VERSION = (1, 7)
_MAX_ELECTION_TIMEOUT_MS = 1000
"""The election timeout with `raft_multiplier = 1`. Consul's default multiplier is 5."""
_ID_WARNING_THRESHOLD = 250_000
"""At two keys each, this many saga ids take about a gigabyte. Consul reports no limit itself."""


class ConsulLog(UnidentifiedStoreLog):
    """A decision log below a prefix in Consul's key-value store."""

    location: ConsulURL

    def __init__(self, location: ConsulURL) -> None:
        super().__init__(location, location.prefix)

    def _connect(self) -> ConsulStore:
        return ConsulStore(self.location)

    async def find_space_shortage(self) -> Finding | None:
        """Implement `SpaceLimitedLog.find_space_shortage`."""
        if not await tombstones.has_more_than(self._require_open(), _ID_WARNING_THRESHOLD):
            return None
        message = f"Consul holds more than {_ID_WARNING_THRESHOLD:,} saga ids in memory"
        fix = f"give every server 4 KB of memory for each id, or {SHORTEN_ID_RETENTION}"
        return Finding("space", Level.NOTE, message, fix)

    async def _check_servers(self, client: ConsulStore) -> list[Finding]:
        return list(evaluate_servers(await client.servers(), await client.agent()))


def evaluate_servers(servers: Sequence[str], agent: dict[str, Any] | None) -> Iterator[Finding]:
    """Yield findings. `agent` is the response of `/v1/agent/self`, or None if access is denied."""
    if len(servers) < 3:
        message = (
            f"{pluralize(len(servers), 'Consul server holds', 'Consul servers hold')} the log: a "
            "single failure makes it unavailable or destroys it"
        )
        yield Finding("servers", Level.NOTE, message, "run three servers on separate machines")
    else:
        yield Finding("servers", Level.OK, f"{len(servers)} Consul servers hold the log")
    if agent is None:
        return
    version = str(agent.get("Config", {}).get("Version", ""))
    match = re.match(r"(\d+)\.(\d+)", version)
    if match is not None and (int(match[1]), int(match[2])) < _MIN_VERSION:
        message = f"the agent is Consul {version}: a log needs 1.7 or later"
        yield must_change(
            "version", message, "upgrade it, or use another location in the log's URL"
        )
    seconds = _parse_duration(
        str(agent.get("DebugConfig", {}).get("ConsulRaftElectionTimeout", ""))
    )
    if seconds * 1000 > _MAX_ELECTION_TIMEOUT_MS:
        message = f"if its leader fails, Consul waits {seconds:g} s before electing a new one"
        fix = "set `performance { raft_multiplier = 1 }` on its servers"
        yield Finding("take-over", Level.NOTE, message, fix)


def _parse_duration(text: str) -> float:
    """Parse a short Go duration, such as 5s, 1.5s or 500ms, into seconds."""
    match = re.fullmatch(r"([\d.]+)(ms|s)", text)
    return 0.0 if match is None else float(match[1]) / (1000 if match[2] == "ms" else 1)


__all__ = ["ConsulLog"]
