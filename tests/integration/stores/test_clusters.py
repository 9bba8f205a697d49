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
from tests.conformance.log_suite import Place
from tests.support.answered import keeps_what_it_answered
from tests.support.consul import EmbeddedConsul
from tests.support.etcd import new_prefix
from tests.support.zookeeper import EmbeddedZooKeeper


@pytest.mark.parametrize("kind", [EmbeddedConsul, EmbeddedZooKeeper])
async def test_a_killed_server_costs_no_decision(
    kind: type[EmbeddedConsul] | type[EmbeddedZooKeeper],
) -> None:
    cluster: EmbeddedCluster = kind(3)
    try:
        await asyncio.to_thread(cluster.start)
        for victim in cluster.each[:2]:
            await keeps_what_it_answered(
                cluster.url(new_prefix()), lambda victim=victim: asyncio.to_thread(victim.kill)
            )
            await asyncio.to_thread(victim.start)
    finally:
        await asyncio.to_thread(cluster.close)


async def test_a_consul_that_went_back_is_noticed(consul: EmbeddedConsul) -> None:
    """A snapshot is restored into the running server, where nothing else tells of it."""
    url = consul.url(new_prefix())
    place = Place(lambda: open_log(url)[0])
    log = await place.open()
    snapshot = await asyncio.to_thread(_ask, consul, "GET")
    await log.raise_horizon(place.draw())
    await asyncio.to_thread(_ask, consul, "PUT", snapshot)
    with pytest.raises(LogUnavailable, match="restored from a backup"):
        await log.read(place.draw())
    with pytest.raises(LogUnavailable):
        await log.propose(Proposal(place.draw(), ABORT))
    await place.close()


def _ask(consul: EmbeddedConsul, method: str, body: bytes | None = None) -> bytes:
    url = f"http://{consul[0].address}/v1/snapshot"
    asked = urllib.request.Request(url, data=body, method=method)
    with urllib.request.urlopen(asked, timeout=20) as answer:
        return answer.read()
