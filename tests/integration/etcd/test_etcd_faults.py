"""The etcd client when members crash, hang, lose responses or run out of space.

An acknowledged write is durable; after `LogUnavailable` it may have been applied. A write whose
response was lost is retried.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from syncpoint.coordinator.embedded.etcd import QUICK, EmbeddedEtcd
from syncpoint.coordinator.errors import LogFull, LogUnavailable
from syncpoint.coordinator.stores.etcd import grpc
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.etcd.http import read_alarm
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from tests.support.etcd import administer, connected, new_prefix, refusal_to_open
from tests.support.proxy import Fault, Proxy, is_probed

WRITERS = 16


def write(client: EtcdStore, name: str, value: bytes = b"") -> KVTransaction:
    return KVTransaction(then=(Put(f"{client.url.prefix}/{name}".encode(), value),))


async def versions(client: EtcdStore) -> dict[str, int]:
    """Return how often each key was written."""
    prefix = client.url.prefix
    result = await client.get(Get(f"{prefix}/".encode(), f"{prefix}0".encode()), seconds=20)
    return {pair.key.decode().removeprefix(f"{prefix}/"): pair.version for pair in result.pairs}


class Claims:
    """Records the reported outcome of single-key writes, and verifies it."""

    def __init__(self, client: EtcdStore) -> None:
        self.client = client
        self.done: set[str] = set()
        self.unknown: set[str] = set()

    async def write(self, name: str, value: bytes = b"") -> bool:
        try:
            await self.client.perform(write(self.client, name, value))
        except LogUnavailable:
            self.unknown.add(name)
        else:
            self.done.add(name)
        return name in self.done

    async def check(self) -> None:
        written = await versions(self.client)
        assert not self.done - written.keys(), "acknowledged and lost"
        assert not written.keys() - self.done - self.unknown


async def under_load(client: EtcdStore, disturb: Callable[[], Awaitable[object]]) -> Claims:
    """Inject a fault under concurrent writes; return once every writer has succeeded again."""
    tracker = Claims(client)
    is_disturbed = False

    async def writer(number: int) -> None:
        count = after = 0
        while after < 5:
            before = is_disturbed
            wrote = await tracker.write(f"{number}-{count}")
            count, after = count + 1, after + (wrote and before)

    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        for number in range(WRITERS):
            group.create_task(writer(number))
        while len(tracker.done) < WRITERS:
            await asyncio.sleep(0.001)
        await disturb()
        is_disturbed = True
    return tracker


async def test_a_killed_leader_costs_no_acknowledged_step(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix())) as client:
        tracker = await under_load(client, lambda: asyncio.to_thread(etcd_three.leader().kill))
        await tracker.check()


async def test_a_member_that_is_stopped_answers_what_it_has_begun(
    etcd_three: EmbeddedEtcd,
) -> None:
    leader = etcd_three.leader()
    follower = next(node for node in etcd_three.each if node is not leader)

    def restart() -> None:
        follower.stop()
        follower.start()

    async with connected(f"etcd://{follower.address}/{new_prefix()}") as client:
        tracker = await under_load(client, lambda: asyncio.to_thread(restart))
        await tracker.check()
        assert not tracker.unknown


async def test_a_client_outlives_its_servers(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix()), request_seconds=0.5) as client:
        await client.perform(write(client, "before"))
        await asyncio.to_thread(etcd_three.kill)
        with pytest.raises(LogUnavailable) as caught:
            await client.perform(write(client, "meanwhile"))
        assert all(node.address in str(caught.value) for node in etcd_three.each)
        with pytest.raises(LogUnavailable, match="no member of etcd"):
            await client.get(Get(b"any"))
        assert all(status.failure for status in await client.status())
        await asyncio.to_thread(etcd_three.start)
        await client.perform(write(client, "after"), seconds=20)
        assert {"before": 1, "after": 1}.items() <= (await versions(client)).items()


async def test_without_a_majority_nothing_is_written(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix()), request_seconds=0.5) as client:
        for node in etcd_three.each[:2]:
            node.kill()
        async with asyncio.timeout(30):
            while "etcdserver: no leader" not in (await client.status())[2].errors:
                await asyncio.sleep(0.01)
        with pytest.raises(LogUnavailable, match="no leader"):
            await client.perform(write(client, "alone"))
        await asyncio.to_thread(etcd_three.start)
        assert await versions(client) == {}


async def test_what_was_not_answered_is_asked_again(etcd: EmbeddedEtcd) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(through(proxy)) as client:
        proxy.on(b"/answered", Fault.LOSE_ANSWER)
        proxy.on(b"/unheard", Fault.LOSE_REQUEST)
        for name in ("answered", "unheard"):
            await client.perform(write(client, name))
        assert await versions(client) == {"answered": 2, "unheard": 1}
        assert proxy.fired == [Fault.LOSE_ANSWER, Fault.LOSE_REQUEST]


async def test_a_single_attempt_is_no_more_than_that(etcd: EmbeddedEtcd) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(through(proxy)) as client:
        proxy.on(b"/once", Fault.LOSE_ANSWER)
        with pytest.raises(LogUnavailable):
            await client.perform_once(write(client, "once"))
        assert await versions(client) == {"once": 1}


async def test_a_black_hole_is_left_behind(etcd: EmbeddedEtcd) -> None:
    """The member is listed twice, once behind a proxy that drops all traffic."""
    async with Proxy(etcd[0].port) as proxy:
        url = through(proxy).replace("etcd://", f"etcd://{etcd[0].address},")
        async with connected(url, request_seconds=1.0) as client:
            proxy.black_hole()
            tracker = Claims(client)
            await tracker.write("first")  # perhaps sent into it
            assert await tracker.write("second")
            assert (await client.get(Get(b"any"))).count == 0
            direct, hidden = await client.status()
            assert not direct.failure and "in time" in hidden.failure
            await tracker.check()


async def test_a_link_that_was_forgotten_while_it_rested_is_not_waited_for(
    etcd: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(through(proxy)) as client:
        assert is_probed(client._members[0]._connection)
        proxy.forget_links()
        monkeypatch.setattr(grpc, "MAX_IDLE_SECONDS", 0.0)
        await client.perform_once(write(client, "after a while"))


async def test_a_paused_member_is_passed_over(etcd_three: EmbeddedEtcd) -> None:
    leader = etcd_three.leader()
    paused = next(node for node in etcd_three.each if node is not leader)
    paused.pause()
    async with connected(etcd_three.url(new_prefix()), request_seconds=1.0) as client:
        assert await Claims(client).write("without it")


async def test_a_full_etcd_says_so_and_still_reads() -> None:
    settings = {**QUICK, "quota-backend-bytes": str(1 << 20)}
    with EmbeddedEtcd(1, settings) as etcd:
        async with connected(etcd.url("any")) as client:
            tracker = Claims(client)
            async with asyncio.timeout(30):
                while not tracker.unknown:
                    await tracker.write(f"{len(tracker.done)}", bytes(100_000))
            # The write that reached the quota was applied, although etcd returned an error.
            await tracker.check()
            written = await versions(client)
            with pytest.raises(LogFull, match="etcdctl alarm disarm"):
                await client.perform(write(client, "one more"))
            (status,) = await client.status()
            assert any("NOSPACE" in error for error in status.errors)
            assert await read_alarm(client.url, etcd[0].address) == "NOSPACE"
        async with connected(etcd.url("any")) as client:  # what is there can still be read
            assert await versions(client) == written
            # To delete and to compact is possible as well; the rest is for the operator.
            alarm = {"memberID": str(status.member), "alarm": "NOSPACE"}
            done = await client.perform(KVTransaction(then=(Delete(b"any/", b"any0"),)))
            await client.compact(done.revision)
            tracker = Claims(client)
            async with asyncio.timeout(30):
                while not await tracker.write(f"again-{len(tracker.unknown)}"):
                    administer(etcd[0], "maintenance/defragment")
                    administer(etcd[0], "maintenance/alarm", action="DEACTIVATE", **alarm)


def test_endpoints_of_two_clusters_are_refused(
    etcd: EmbeddedEtcd, etcd_three: EmbeddedEtcd
) -> None:
    error = refusal_to_open(f"etcd://{etcd[0].address},{etcd_three[0].address}/any")
    assert error.startswith("ConfigurationError: ") and "name members of one cluster" in error


def test_another_port_is_told(etcd: EmbeddedEtcd) -> None:
    assert "is not etcd" in refusal_to_open(f"etcd://127.0.0.1:{etcd[0].health_port}/any")
    assert "Connect call failed" in refusal_to_open("etcd://127.0.0.1:1/any")


def through(proxy: Proxy) -> str:
    """Return a log URL that goes through the proxy."""
    return f"etcd://127.0.0.1:{proxy.port}/{new_prefix()}"
