"""The election of watchers and the evidence of death, on an in-memory store in virtual time."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator

import msgspec
import pytest

from syncpoint.coordinator.config import DEFAULT_FAILURE_TIMEOUT
from syncpoint.coordinator.errors import LogFull, LogUnavailable
from syncpoint.coordinator.members import detector, keys, kv, rounds
from syncpoint.coordinator.members.base import (
    DrainOrder,
    Heartbeat,
    InFlightTransaction,
    MemberCounters,
    drop_disconnected,
)
from syncpoint.coordinator.members.duties import HOLDERS, Duties
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.support.coordinator.optimistic_store import MemoryStore, MemoryStoreState
from tests.support.marks import long
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class Client(MemoryStore):
    """A client with one connection that others can see. It counts its reads of all members."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        super().__init__(cluster.state)
        self.cluster, self.connection, self.range_reads = cluster, f"{cluster.server}{name}", 0
        cluster.connections.add(self.connection)

    def list_connections(self):
        return (self.connection,)

    async def read_connections(self):
        return self.cluster.server, self.cluster.connections

    async def perform(self, txn, **options):
        if self.cluster.failure:
            raise self.cluster.failure
        await asyncio.sleep(0)
        reads = [step for step in txn.then if isinstance(step, Get)]
        self.range_reads += any(read.end == b"log/member0" for read in reads)
        self.cluster.reads += reads
        self.cluster.versions += [step.key for step in txn.then if isinstance(step, Put)]
        return await super().perform(txn, **options)


class Member:
    def __init__(self, cluster: Cluster, offers: tuple[str, ...], timeout: float) -> None:
        self.id = MemberId(f"{999 - len(cluster.members):016x}")
        self.client, self.duties = Client(cluster, self.id), Duties()
        self.membership = kv.KVMembership(
            "log", lambda: self.client, keeps_versions=cluster.is_quiet
        )
        self.membership._origin = (1, "another machine")
        self.heartbeat = Heartbeat(1, 1, offers=offers, failure_detection_timeout=timeout)
        self.is_running = True
        for duty in offers:
            self.duties.offer(duty)

    async def follow(self) -> None:
        while True:
            self.duties.assign((await self.membership.next_assignment()).ranks)

    async def publish(self, **fields) -> None:
        await self.membership.send_heartbeat(msgspec.structs.replace(self.heartbeat, **fields))

    def pause(self) -> None:
        self.is_running = False
        self.membership._keepalive_task.cancel()

    def resume(self) -> None:
        self.is_running = True
        self.membership._keepalive_task = asyncio.create_task(self.membership._rounds.run())

    def kill(self) -> None:
        self.pause()
        self.client.cluster.connections.remove(self.client.connection)


class Cluster:
    def __init__(self, *, is_quiet: bool) -> None:
        self.is_quiet = is_quiet
        self.versions: list[bytes] = []
        """The key of every write, as an old snapshot would keep them."""
        self.reads: list[Get] = []
        self.state, self.server = MemoryStoreState(), "first:"
        self.connections: set[str] = set()
        self.failure: Exception | None = None
        self.members: list[Member] = []
        self.tasks: list[asyncio.Task[None]] = []

    async def start(self, count, *offers, timeout=DEFAULT_FAILURE_TIMEOUT) -> list[Member]:
        for _ in range(count):
            member = Member(self, offers, timeout)
            self.members.append(member)
            await member.membership.join(member.id, member.heartbeat)
            self.tasks.append(asyncio.create_task(member.follow()))
        await asyncio.sleep(2)
        return self.members[-count:]

    def holders(self, duty: str) -> list[Member]:
        return [item for item in self.members if item.is_running and item.duties.holds(duty)]


quiet_only = pytest.mark.parametrize("cluster", ["quiet"], indirect=True)


@pytest.fixture(params=["default", "quiet"])
async def cluster(request) -> AsyncIterator[Cluster]:
    cluster = Cluster(is_quiet=request.param == "quiet")
    yield cluster
    cluster.failure = None
    for task, member in zip(cluster.tasks, cluster.members, strict=True):
        task.cancel()
        await member.membership.leave()


async def test_oldest_candidates_hold_each_duty_and_only_they_read_all_members(cluster) -> None:
    common, rare = await cluster.start(5, "orders"), await cluster.start(3, "orders", "mail")
    assert cluster.holders("orders") == common[:HOLDERS]
    assert cluster.holders("mail") == rare[:HOLDERS]
    assert [member.duties.leads("mail") for member in rare] == [True, False, False]
    for member in cluster.members:
        member.client.range_reads = 0
    await asyncio.sleep(5)
    readers = [member for member in cluster.members if member.client.range_reads]
    assert readers == common[:HOLDERS] + rare[:HOLDERS]
    assert len(await rare[-1].membership.alive()) == 8


async def check_all_watchers_are_replaced(cluster: Cluster) -> None:
    members = await cluster.start(5, "orders")
    for member in members[:HOLDERS]:
        member.kill()
    await asyncio.sleep(4)
    assert cluster.holders("orders") == members[HOLDERS : 2 * HOLDERS]
    assert len(drop_disconnected(await members[HOLDERS].membership.alive())) == 3


async def test_all_watchers_are_replaced(cluster) -> None:
    await check_all_watchers_are_replaced(cluster)


@pytest.mark.parametrize("cluster", ["default"], indirect=True)
async def test_large_cluster_writes_less_and_still_replaces_its_watchers(cluster, monkeypatch):
    monkeypatch.setattr(rounds, "LARGE_CLUSTER", 2)
    await check_all_watchers_are_replaced(cluster)
    membership, times = cluster.members[-1].membership, set()
    await asyncio.sleep(4)
    for _ in range(50):
        await asyncio.sleep(0.1)
        times.add(membership._rounds._answered_at)
    assert 9 <= len(times - {None}) <= 11


async def test_planted_bug_of_trusting_a_stale_roster_is_found(cluster, monkeypatch) -> None:
    monkeypatch.setattr(rounds, "STALE_ROSTER_SECONDS", 1e9)
    with pytest.raises(AssertionError):
        await check_all_watchers_are_replaced(cluster)


async def test_paused_watcher_loses_its_duties_but_stays_alive_until_its_timeout(cluster) -> None:
    first, second, third = await cluster.start(3, "orders")
    seen = third.duties.changes
    first.pause()
    await asyncio.sleep(5)
    assert cluster.holders("orders") == [second, third] and third.duties.changes > seen
    assert first.id in await second.membership.alive()
    await asyncio.sleep(2)
    assert first.id not in await third.membership.alive()


@pytest.mark.parametrize(("victim", "timeout"), [(0, 6.0), (3, 6.0), (3, 7.0)])
async def test_closed_connection_is_quick_evidence(cluster, victim, timeout) -> None:
    members = await cluster.start(4, "orders", timeout=timeout)
    members[victim].kill()
    await asyncio.sleep(1.6)
    assert members[victim].id not in drop_disconnected(await members[1].membership.alive())
    await asyncio.sleep(2)
    assert members[victim].id in await members[1].membership.alive(), "a proxy may be restarting"
    await asyncio.sleep(2)
    assert members[victim].id not in await members[1].membership.alive()


@pytest.mark.parametrize("doubt", ["failover", "outage", "long timeout", "reconnection", "local"])
async def test_closed_connection_proves_nothing_after(cluster, doubt, monkeypatch) -> None:
    (watcher,) = await cluster.start(1)
    timeout = 90.0 if doubt == "long timeout" else DEFAULT_FAILURE_TIMEOUT
    (member,) = await cluster.start(1, timeout=timeout)
    if doubt == "local":
        process = detector.ProcessIdentity(os.getpid(), "this machine")
        monkeypatch.setattr(detector, "identify_process", lambda: process)
        member.membership._origin = msgspec.structs.astuple(process)
        await member.publish()
    member.kill()
    if doubt == "failover":
        cluster.server = "second:"
    elif doubt == "outage":
        cluster.failure = LogUnavailable("restarting")
    await asyncio.sleep(0.9)
    cluster.failure = None
    if doubt == "reconnection":
        assert member.id in await watcher.membership.alive()
        member.client.connection += "again"
        cluster.connections.add(member.client.connection)
        await member.publish()
    await asyncio.sleep(3)
    assert member.id in drop_disconnected(await watcher.membership.alive())


async def test_drained_member_hands_over_unless_it_is_the_only_candidate(cluster) -> None:
    first, second = await cluster.start(2, "orders")
    await first.publish(drain_order=DrainOrder(1, True))
    await asyncio.sleep(2)
    assert cluster.holders("orders") == [second]
    await second.membership.leave()
    await asyncio.sleep(2)
    assert first.duties.holds("orders")


async def test_order_of_an_earlier_release_reaches_a_member_that_does_not_watch(cluster) -> None:
    *_, member = await cluster.start(4)
    await member.membership.alive()
    assert not member.membership.has_changes()
    order = {"clock_ms": 1, "count": 1, "orders": {member.id: {"number": 1, "drains": True}}}
    put = Put(b"log/member/" + b"e" * 16, msgspec.msgpack.encode(order))
    for _ in range(6):
        await MemoryStore(cluster.state).perform(KVTransaction(then=(put,)))
        await asyncio.sleep(0.3)
    assert (await member.membership.next_assignment()).is_watcher
    await member.membership.alive()
    assert member.membership.has_changes()


async def test_new_member_holds_its_duties_while_dead_ones_are_still_listed(cluster) -> None:
    for member in await cluster.start(3, "orders"):
        member.pause()
    starting = asyncio.create_task(cluster.start(1, "orders"))
    while not starting.done():
        await asyncio.sleep(0.1)
        assert cluster.members[-1].duties.holds("orders")


async def test_every_member_holds_its_duties_while_the_store_is_full(cluster) -> None:
    members = await cluster.start(3, "orders")
    cluster.failure = LogFull("no space")
    await asyncio.sleep(1)
    assert cluster.holders("orders") == members


@pytest.mark.parametrize("cluster", ["default", long("quiet")], indirect=True)
@pytest.mark.parametrize(("killed", "seconds"), [(HOLDERS, 4), (3 * HOLDERS, 6)])
async def test_few_of_many_members_react_to_a_stale_roster(cluster, monkeypatch, killed, seconds):
    monkeypatch.setattr(rounds, "LARGE_CLUSTER", 2)
    members = await cluster.start(40, "orders")
    for number, member in enumerate(reversed(members)):  # the oldest would react last
        member.membership._rounds._delay_share, member.client.range_reads = number / len(members), 0
    for member in members[:killed]:
        member.kill()
    await asyncio.sleep(seconds)
    assert cluster.holders("orders") == members[killed : killed + HOLDERS]
    assert sum(member.client.range_reads > 0 for member in members) < len(members) * 0.6


async def test_member_that_does_not_watch_is_told_of_a_departure(cluster) -> None:
    *_, member, victim = await cluster.start(4)
    before = await member.membership.next_assignment()
    victim.kill()
    await asyncio.sleep(7)
    after = await member.membership.next_assignment()
    assert not after.is_watcher and after.departures > before.departures


async def test_member_finds_a_death_that_the_watchers_miss(cluster) -> None:
    *watchers, member, victim = await cluster.start(4)
    for watcher in watchers:
        watcher.membership._rounds._count_silence = lambda connections: 0.0
    victim.pause()
    assert victim.id in await member.membership.peek()
    await asyncio.sleep(9)
    assert victim.id in await watchers[0].membership.peek()
    assert victim.id not in await member.membership.peek()


@pytest.mark.parametrize("phase", [0.0, long(0.8), long(1.6)])
async def test_paused_member_dies_after_its_timeout_and_returns_however_late(cluster, phase):
    watcher, _, member = await cluster.start(3)
    await asyncio.sleep(phase)
    member.pause()
    await asyncio.sleep(DEFAULT_FAILURE_TIMEOUT - 0.5)
    assert member.id in await watcher.membership.peek()
    await asyncio.sleep(3.2)
    assert member.id not in await watcher.membership.peek()
    await asyncio.sleep(70)
    member.resume()
    await asyncio.sleep(0.1)
    assert member.id in await watcher.membership.peek()


@pytest.mark.parametrize("phase", [0.0, 0.7, 1.4])
async def test_lowered_timeout_is_not_extended_by_rare_writes(cluster, phase) -> None:
    watcher, _, member = await cluster.start(3, timeout=5.0)
    await asyncio.sleep(phase)
    member.pause()
    await asyncio.sleep(4.5)
    assert member.id in await watcher.membership.peek()
    await asyncio.sleep(1.3)
    assert member.id not in await watcher.membership.peek()


async def test_concurrent_reads_share_requests(cluster) -> None:
    *_, member = await cluster.start(3)
    member.client.range_reads = 0
    await asyncio.gather(*(member.membership.peek() for _ in range(50)))
    assert member.client.range_reads == 2


async def check_reads_skip_old_versions(cluster: Cluster) -> None:
    members = await cluster.start(3, "orders")
    visited = []
    for _ in range(60):
        cluster.reads.clear()
        await asyncio.sleep(2)
        assert len(await members[-1].membership.peek()) == len(members)
        assert cluster.holders("orders") == members[:HOLDERS]
        ranges = {(read.key, read.end or read.key) for read in cluster.reads}
        visited.append(sum(any(a <= key <= b for a, b in ranges) for key in cluster.versions))
    assert max(visited[30:]) < 1.5 * max(visited[:30])
    assert len(cluster.state.pairs) == len(members) + 1


@quiet_only
async def test_reads_skip_old_versions(cluster) -> None:
    await check_reads_skip_old_versions(cluster)


@quiet_only
async def test_planted_bug_of_keys_that_never_move_is_found(cluster, monkeypatch) -> None:
    monkeypatch.setattr(keys, "WRITES_PER_KEY", 10**9)
    with pytest.raises(AssertionError):
        await check_reads_skip_old_versions(cluster)


@quiet_only
async def test_counters_are_written_slowly_and_transactions_immediately(cluster) -> None:
    watcher, _, member = await cluster.start(3)
    cluster.versions.clear()
    for count in range(2, 50):
        await member.publish(count=count, clock_ms=count, counters=MemberCounters(committed=count))
        await asyncio.sleep(0.5)
    writes = sum(key.endswith(member.id.encode()) for key in cluster.versions)
    seen = (await watcher.membership.peek())[member.id]
    assert writes == 10 and seen.counters.committed >= 44
    assert seen.count == 1 + writes, "recovery must not count heartbeats that it could not see"
    await member.publish(count=50, in_flight=[InFlightTransaction("id", 1.0, "active")])
    assert (await watcher.membership.peek())[member.id].in_flight


@quiet_only
async def test_members_stay_quiet_and_list_a_member_that_is_not(cluster) -> None:
    members = await cluster.start(4)
    fixed = {f"log/member/{member.id}".encode() for member in members}
    put = Put(b"log/member/" + b"e" * 16, msgspec.msgpack.encode({"clock_ms": 1, "count": 1}))
    for _ in range(10):
        cluster.versions.clear()
        await MemoryStore(cluster.state).perform(KVTransaction(then=(put,)))
        await asyncio.sleep(0.4)
        assert fixed.isdisjoint(cluster.versions)
        assert "e" * 16 in await members[-1].membership.peek()
    await asyncio.sleep(4)
    assert len(await members[0].membership.peek()) == len(members)


@quiet_only
async def test_deploy_of_large_cluster_adds_no_writes_by_idle_members(cluster, monkeypatch):
    monkeypatch.setattr(rounds, "LARGE_CLUSTER", 4)
    *_, idle = await cluster.start(8, "sweep")
    cluster.versions.clear()
    seconds = 10
    joins = []
    for _ in range(seconds):
        joins.append(asyncio.create_task(cluster.start(1, "sweep")))
        await asyncio.sleep(1)
        assert not cluster.members[-2].duties.holds("sweep")
    writes = sum(idle.id.encode() in key for key in cluster.versions)
    await asyncio.gather(*joins)
    assert 0 < writes <= seconds / keys.IDLE_WRITE_SECONDS + 1
