"""The embedded etcd of the tests and the demo: start, crash, restart and shutdown."""

from __future__ import annotations

import asyncio
import socket

import pytest

from syncpoint.coordinator.embedded import etcd, process
from syncpoint.coordinator.embedded.etcd import QUICK, EmbeddedEtcd
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.support.servers.etcd import connected, new_prefix


async def test_acknowledged_write_survives_cluster_crash(etcd_three: EmbeddedEtcd) -> None:
    url = etcd_three.url(new_prefix())
    async with connected(url) as client:
        at = f"{client.url.prefix}/key".encode()
        await client.perform(KVTransaction(then=(Put(at, b"value"),)))
    await asyncio.to_thread(etcd_three.kill)
    assert not etcd_three.is_running
    await asyncio.to_thread(etcd_three.start)
    assert etcd_three.url(new_prefix()).split("/")[2] == url.split("/")[2]
    async with connected(url) as client:
        assert (await client.get(Get(at))).pairs[0].value == b"value"


def test_new_leader_is_elected_after_kill(etcd_three: EmbeddedEtcd) -> None:
    first = etcd_three.leader()
    first.kill()
    second = etcd_three.leader()
    assert second is not first
    first.start()
    assert first.is_healthy and etcd_three.is_running


class TestFailures:
    def test_invalid_setting_reports_etcd_error(self) -> None:
        for settings, expected in (
            ({"quota-backend-bytes": "soon"}, 'invalid value "soon" for flag'),
            ({"cert-file": "/nowhere", "key-file": "/nowhere"}, "open /nowhere: no such file"),
        ):
            with (
                pytest.raises(ConfigurationError, match=f"node 1 ended: .*{expected}"),
                EmbeddedEtcd(1, settings),
            ):
                raise AssertionError("it has started")

    def test_single_node_cannot_start_before_cluster(self) -> None:
        with pytest.raises(ConfigurationError, match="start the whole cluster first"):
            EmbeddedEtcd()[0].start()

    def test_start_retries_if_port_is_taken(self, monkeypatch: pytest.MonkeyPatch) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            taken = [listener.getsockname()[1]]

            def ports(count: int) -> list[int]:
                free = process.free_ports(count)
                return [*free[1:], taken.pop()] if taken else free

            monkeypatch.setattr(etcd, "free_ports", ports)
            with EmbeddedEtcd(1, QUICK) as nodes:
                assert not taken and nodes[0].port != listener.getsockname()[1]
