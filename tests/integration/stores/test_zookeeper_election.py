"""An election in which ZooKeeper 3.8 loses acknowledged writes."""

from __future__ import annotations

import asyncio
import time

import pytest

from syncpoint.coordinator.log.base import Proposal, Recorded
from tests.integration.postgres.logs import COMMIT, open_log_with_harness
from tests.support.servers.zookeeper import EmbeddedZooKeeper
from tests.support.waiting import PATIENCE, until

pytestmark = pytest.mark.long


def kill_when_follower_has_new_epoch(leader, follower):
    """The follower applies the missing writes milliseconds later, so this polls without a pause."""
    file = follower._directory / "data" / "version-2" / "currentEpoch"
    epoch = file.read_text()
    deadline = time.monotonic() + PATIENCE
    while file.read_text() == epoch:
        assert time.monotonic() < deadline
    leader.kill()


async def test_decisions_survive_leader_crash_while_follower_catches_up():
    with EmbeddedZooKeeper(3) as cluster:
        leader = cluster.leader()
        lagging, other = (server for server in cluster.each if server is not leader)
        async with open_log_with_harness(f"zookeeper://{leader.address}/shop") as (log, harness):
            lagging.kill()
            transactions = [harness.draw() for _ in range(100)]
            for transaction in transactions:
                assert isinstance(await log.propose(Proposal(transaction, COMMIT)), Recorded)
        other.pause()
        await until(lambda: not leader.serves)

        starting = asyncio.create_task(asyncio.to_thread(lagging.start))
        await asyncio.to_thread(kill_when_follower_has_new_epoch, leader, lagging)
        other.resume()
        await starting
        await until(lambda: lagging.is_leader and other.serves)

        async with open_log_with_harness(f"zookeeper://{other.address}/shop") as (log, _):
            readings = [await log.read(transaction) for transaction in transactions]
        assert all(reading.record is not None for reading in readings)
