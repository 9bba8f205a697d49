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
from syncpoint.coordinator.stores.etcd.endpoint import read_alarm
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.proxy import Fault, Proxy, has_keepalive
from tests.support.servers.etcd import administer, connected, get_open_error, new_prefix
from tests.support.waiting import PATIENCE, until

WRITERS = 16


def write(client: EtcdStore, name: str, value: bytes = b"") -> KVTransaction:
    return KVTransaction(then=(Put(f"{client.url.prefix}/{name}".encode(), value),))


async def versions(client: EtcdStore) -> dict[str, int]:
    """Return how often each key was written."""
    prefix = client.url.prefix
    result = await client.get(Get(f"{prefix}/".encode(), f"{prefix}0".encode()), seconds=PATIENCE)
    return {pair.key.decode().removeprefix(f"{prefix}/"): pair.version for pair in result.pairs}


class WriteTracker:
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


async def under_load(client: EtcdStore, disturb: Callable[[], Awaitable[object]]) -> WriteTracker:
    """Inject a fault under concurrent writes; return once every writer has succeeded again."""
    tracker = WriteTracker(client)
    is_disturbed = False

    async def writer(number: int) -> None:
        count = after = 0
        while after < 5:
            before = is_disturbed
            wrote = await tracker.write(f"{number}-{count}")
            count, after = count + 1, after + (wrote and before)

    async with asyncio.timeout(2 * PATIENCE), asyncio.TaskGroup() as group:
        for number in range(WRITERS):
            group.create_task(writer(number))
        await until(lambda: len(tracker.done) >= WRITERS)
        await disturb()
        is_disturbed = True
    return tracker


async def test_leader_kill_loses_no_acknowledged_write(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix())) as client:
        tracker = await under_load(client, lambda: asyncio.to_thread(etcd_three.leader().kill))
        await tracker.check()


async def test_graceful_member_restart_fails_no_write(
    etcd_three: EmbeddedEtcd,
) -> None:
    leader = etcd_three.leader()
    follower = next(node for node in etcd_three.each if node is not leader)

    def restart() -> None:
        follower.stop()
        follower.start()

    url = f"etcd://{follower.address}/{new_prefix()}"
    async with connected(url, request_seconds=PATIENCE) as client:
        tracker = await under_load(client, lambda: asyncio.to_thread(restart))
        await tracker.check()
        assert not tracker.unknown


async def test_client_recovers_after_cluster_restart(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix()), request_seconds=PATIENCE) as client:
        await client.perform(write(client, "before"))
        await asyncio.to_thread(etcd_three.kill)
        for _ in etcd_three.each:  # each attempt goes to the next member
            with pytest.raises(LogUnavailable) as caught:
                await client.perform_once(write(client, "meanwhile"))
        assert all(node.address in str(caught.value) for node in etcd_three.each)
        with pytest.raises(LogUnavailable, match="no member of etcd"):
            await client.get(Get(b"any"), seconds=0.1)  # timing: no member runs
        assert all(status.failure for status in await client.status())
        await asyncio.to_thread(etcd_three.start)
        await client.perform(write(client, "after"))
        assert {"before": 1, "after": 1}.items() <= (await versions(client)).items()


async def test_nothing_is_written_without_majority(etcd_three: EmbeddedEtcd) -> None:
    async with connected(etcd_three.url(new_prefix()), request_seconds=PATIENCE) as client:

        async def has_no_leader() -> bool:
            return "etcdserver: no leader" in (await client.status())[2].errors

        async def is_refused() -> bool:
            with pytest.raises(LogUnavailable) as caught:
                await client.perform_once(write(client, "alone"))
            return "no leader" in str(caught.value)

        for node in etcd_three.each[:2]:
            node.kill()
        await until(has_no_leader)
        await until(is_refused)  # each attempt goes to the next member
        await asyncio.to_thread(etcd_three.start)
        assert await versions(client) == {}


async def test_lost_request_or_response_is_retried(etcd: EmbeddedEtcd) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(proxied_url(proxy)) as client:
        proxy.on(b"/answered", Fault.LOSE_ANSWER)
        proxy.on(b"/unheard", Fault.LOSE_REQUEST)
        for name in ("answered", "unheard"):
            await client.perform(write(client, name))
        assert await versions(client) == {"answered": 2, "unheard": 1}
        assert proxy.fired == [Fault.LOSE_ANSWER, Fault.LOSE_REQUEST]


async def test_perform_once_does_not_retry(etcd: EmbeddedEtcd) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(proxied_url(proxy)) as client:
        proxy.on(b"/once", Fault.LOSE_ANSWER)
        with pytest.raises(LogUnavailable):
            await client.perform_once(write(client, "once"))
        assert await versions(client) == {"once": 1}


async def test_black_holed_endpoint_is_avoided(etcd: EmbeddedEtcd) -> None:
    """The member is listed twice, once behind a proxy that drops all traffic."""
    async with Proxy(etcd[0].port) as proxy:
        url = proxied_url(proxy).replace("etcd://", f"etcd://{etcd[0].address},")
        async with connected(url) as client:
            proxy.black_hole()
            tracker = WriteTracker(client)
            await tracker.write("first")  # perhaps sent into it
            assert await tracker.write("second")
            assert (await client.get(Get(b"any"))).count == 0
            direct, hidden = await client.status()
            assert not direct.failure and "in time" in hidden.failure
            await tracker.check()


async def test_idle_connection_dropped_by_network_is_replaced(
    etcd: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Proxy(etcd[0].port) as proxy, connected(proxied_url(proxy)) as client:
        assert has_keepalive(client._members[0]._connection)
        proxy.forget_links()
        monkeypatch.setattr(grpc, "MAX_IDLE_SECONDS", 0.0)
        await client.perform_once(write(client, "after a while"))


async def test_paused_member_is_skipped(etcd_three: EmbeddedEtcd) -> None:
    leader = etcd_three.leader()
    paused = next(node for node in etcd_three.each if node is not leader)
    paused.pause()
    async with connected(etcd_three.url(new_prefix()), request_seconds=PATIENCE) as client:
        assert await WriteTracker(client).write("without it")


async def test_full_etcd_raises_log_full_and_still_reads() -> None:
    settings = {**QUICK, "quota-backend-bytes": str(1 << 20)}
    with EmbeddedEtcd(1, settings) as etcd:
        async with connected(etcd.url("any")) as client:
            tracker = WriteTracker(client)
            async with asyncio.timeout(PATIENCE):
                while not tracker.unknown:
                    await tracker.write(f"{len(tracker.done)}", bytes(100_000))
            # The write that reached the quota was applied, although etcd returned an error.
            await tracker.check()
            written = await versions(client)
            with pytest.raises(LogFull, match="etcdctl alarm disarm"):
                await client.perform(write(client, "one more"))
            (status,) = await client.status()
            assert any("NOSPACE" in error for error in status.errors)
            if not status.version.startswith("3.4."):  # its health page names no alarm
                assert await read_alarm(client.url, etcd[0].address) == "NOSPACE"
        async with connected(etcd.url("any")) as client:  # what is there can still be read
            assert await versions(client) == written
            # To delete and to compact is possible as well; the rest is for the operator.
            alarm = {"memberID": str(status.member), "alarm": "NOSPACE"}
            done = await client.perform(KVTransaction(then=(Delete(b"any/", b"any0"),)))
            await client.compact(done.revision)
            tracker = WriteTracker(client)
            async with asyncio.timeout(PATIENCE):
                while not await tracker.write(f"again-{len(tracker.unknown)}"):
                    administer(etcd[0], "maintenance/defragment")
                    administer(etcd[0], "maintenance/alarm", action="DEACTIVATE", **alarm)


def test_endpoints_of_two_clusters_are_rejected(
    etcd: EmbeddedEtcd, etcd_three: EmbeddedEtcd
) -> None:
    error = get_open_error(f"etcd://{etcd[0].address},{etcd_three[0].address}/any")
    assert error.startswith("ConfigurationError: ") and "name members of one cluster" in error


def test_wrong_port_is_reported(etcd: EmbeddedEtcd) -> None:
    assert "is not etcd" in get_open_error(f"etcd://127.0.0.1:{etcd[0].health_port}/any")
    assert "Connect call failed" in get_open_error(f"etcd://{CLOSED_ADDRESS}/any")


def proxied_url(proxy: Proxy) -> str:
    """Return a log URL that goes through the proxy."""
    return f"etcd://127.0.0.1:{proxy.port}/{new_prefix()}"
