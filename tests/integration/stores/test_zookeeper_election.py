"""An election in which ZooKeeper 3.8 loses acknowledged writes."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

from syncpoint.coordinator.log.base import Proposal, Recorded
from tests.integration.postgres.logs import COMMIT, open_log_with_harness
from tests.support.servers.zookeeper import EmbeddedZooKeeper
from tests.support.waiting import until

pytestmark = pytest.mark.long


def read_epoch(server):
    return (server._directory / "data" / "version-2" / "currentEpoch").read_text()


def kill_leader_while_follower_starts(leader, follower, paused):
    """Kill the leader as soon as the follower has its new epoch, and resume the third server."""
    epoch = read_epoch(follower)
    with ThreadPoolExecutor(1) as threads:
        starting = threads.submit(follower.start)
        while read_epoch(follower) == epoch and not starting.done():
            pass  # the follower applies the missing writes only milliseconds later
        leader.kill()
        paused.resume()
        starting.result()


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
        await until(lambda: b"not currently serving" in leader.fetch_status())

        await asyncio.to_thread(kill_leader_while_follower_starts, leader, lagging, other)
        await until(lambda: lagging.is_leader and other.serves)

        async with open_log_with_harness(f"zookeeper://{other.address}/shop") as (log, _):
            readings = [await log.read(transaction) for transaction in transactions]
        assert all(reading.record is not None for reading in readings)
