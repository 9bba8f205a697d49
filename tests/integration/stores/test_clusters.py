"""Logs in ZooKeeper and Consul when one of their servers is lost, and when they are restored."""

from __future__ import annotations

import asyncio
import urllib.request

import pytest

from syncpoint.coordinator.embedded.process import EmbeddedCluster
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.model import ABORT
from tests.integration.conformance.log_suite import LogHarness
from tests.support.coordinator.durability import assert_acknowledged_decisions_survive
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.zookeeper import EmbeddedZooKeeper


@pytest.mark.parametrize("kind", [EmbeddedConsul, EmbeddedZooKeeper])
async def test_server_kill_loses_no_decision(
    kind: type[EmbeddedConsul] | type[EmbeddedZooKeeper],
) -> None:
    cluster: EmbeddedCluster = kind(3)
    try:
        await asyncio.to_thread(cluster.start)
        for victim in cluster.each[:2]:
            await assert_acknowledged_decisions_survive(
                cluster.url(new_prefix()), lambda victim=victim: asyncio.to_thread(victim.kill)
            )
            await asyncio.to_thread(victim.start)
    finally:
        await asyncio.to_thread(cluster.close)


async def test_consul_snapshot_restore_is_detected(consul: EmbeddedConsul) -> None:
    """The snapshot is restored into the running server, which gives no other sign of it."""
    url = consul.url(new_prefix())
    harness = LogHarness(lambda: open_log(url)[0])
    log = await harness.open()
    snapshot = await asyncio.to_thread(_snapshot_request, consul, "GET")
    await log.raise_horizon(harness.draw())
    await asyncio.to_thread(_snapshot_request, consul, "PUT", snapshot)
    with pytest.raises(LogUnavailable, match="restored from a backup"):
        await log.read(harness.draw())
    with pytest.raises(LogUnavailable):
        await log.propose(Proposal(harness.draw(), ABORT))
    await harness.close()


def _snapshot_request(consul: EmbeddedConsul, method: str, body: bytes | None = None) -> bytes:
    url = f"http://{consul[0].address}/v1/snapshot"
    request = urllib.request.Request(url, data=body, method=method)
    with urllib.request.urlopen(request, timeout=20) as response:
        return response.read()
