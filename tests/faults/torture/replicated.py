"""A log on three servers of a store, each behind its own faulty network."""

from __future__ import annotations

import asyncio

from tests.faults.torture.network import Network
from tests.support.servers.clusters import CLUSTERS, MEMBERS

PREFIX = "torture"
RECORDS = {"paxos": b"record/".hex().encode()}
"""The bytes that identify a proposal, for stores that encode its key."""


class ReplicatedLog:
    """A replicated log. A fault holds `lock` while servers are down, to limit their number."""

    def __init__(self, store: str) -> None:
        self.servers = CLUSTERS[store](MEMBERS)
        self.proposal = RECORDS.get(store, b"record/")
        self.lock = asyncio.Lock()
        self.networks: tuple[Network, ...] = ()

    async def start(self) -> None:
        await asyncio.to_thread(self.servers.start)
        self.networks = tuple(Network(node.port) for node in self.servers.each)
        for network in self.networks:
            await network.open()

    async def close(self) -> None:
        for network in self.networks:
            network.close()
        await asyncio.to_thread(self.servers.close)

    @property
    def url(self) -> str:
        """The log's URL through the faulty networks."""
        url = self.direct
        for server, network in zip(self.servers.each, self.networks, strict=True):
            url = url.replace(server.address, f"127.0.0.1:{network.port}")
        return url

    @property
    def direct(self) -> str:
        return self.servers.url(PREFIX)
