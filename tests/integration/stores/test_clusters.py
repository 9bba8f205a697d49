"""Logs in ZooKeeper and Consul when one of their servers is lost."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint.coordinator.embedded.process import EmbeddedCluster
from tests.support.coordinator.durability import assert_acknowledged_decisions_survive
from tests.support.marks import long
from tests.support.servers.consul import EmbeddedConsul
from tests.support.servers.etcd import new_prefix
from tests.support.servers.zookeeper import EmbeddedZooKeeper


@pytest.mark.long
@pytest.mark.parametrize("kills", [1, long(2)])
@pytest.mark.parametrize("kind", [EmbeddedConsul, EmbeddedZooKeeper])
async def test_server_kill_loses_no_decision(
    kind: type[EmbeddedConsul] | type[EmbeddedZooKeeper], kills: int
) -> None:
    cluster: EmbeddedCluster = kind(3)
    try:
        for victim in cluster.each[:kills]:
            await asyncio.to_thread(cluster.start)
            await assert_acknowledged_decisions_survive(
                cluster.url(new_prefix()), lambda victim=victim: asyncio.to_thread(victim.kill)
            )
    finally:
        await asyncio.to_thread(cluster.close)
