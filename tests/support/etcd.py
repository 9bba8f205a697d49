"""Real etcd servers for tests, started once in a test process, on first use.

A server that does not start fails the test that asked for it, with the reason. Every test has a
prefix of its own.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Any

import pytest

from syncpoint.coordinator.embedded.etcd import QUICK, EmbeddedEtcd, EtcdNode
from syncpoint.coordinator.embedded.etcd_binary import OLD
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.etcd.url import EtcdURL


@pytest.fixture(scope="session")
def etcd_servers() -> Iterator[dict[str, EmbeddedEtcd]]:
    """One node, three, and one of the oldest version that is supported; not started yet."""
    servers = {
        "one": EmbeddedEtcd(1, QUICK),
        "three": EmbeddedEtcd(3, QUICK),
        "old": EmbeddedEtcd(1, QUICK, version=OLD),
    }
    yield servers
    for each in servers.values():
        each.resume()
        each.close()


@pytest.fixture(scope="module", autouse=True)
def idle_etcd_is_paused() -> Iterator[None]:
    """Between the modules that use them; else they take a fifth of a core for nothing."""
    yield
    while _awake:
        _awake.pop().pause()


_awake: set[EmbeddedEtcd] = set()


@pytest.fixture
def etcd(etcd_servers: dict[str, EmbeddedEtcd]) -> EmbeddedEtcd:
    """One node, running again if an earlier test stopped or paused it."""
    return running(etcd_servers["one"])


@pytest.fixture
def etcd_three(etcd_servers: dict[str, EmbeddedEtcd]) -> EmbeddedEtcd:
    """A cluster of three, all running again."""
    return running(etcd_servers["three"])


def running(servers: EmbeddedEtcd) -> EmbeddedEtcd:
    """All of them, after whatever an earlier test did to them."""
    _awake.add(servers)
    servers.resume()
    return servers.start()


def new_prefix() -> str:
    """One that no other test uses."""
    return f"t{secrets.token_hex(6)}"


@asynccontextmanager
async def connected(url: str, **options: Any) -> AsyncIterator[EtcdStore]:
    """An open client in the block."""
    client = EtcdStore(EtcdURL.parse(url), **options)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


def refusal_to_open(url: str) -> str:
    """Open a client, which has to fail, and return what is said."""

    async def opening() -> None:
        async with connected(url, request_seconds=2.0):
            raise AssertionError(f"{url} was opened")

    with pytest.raises(Exception, match="etcd") as caught:
        asyncio.run(opening())
    return f"{type(caught.value).__name__}: {caught.value}"


def administer(node: EtcdNode, path: str, *, token: str = "", **request: object) -> dict[str, Any]:
    """What an operator does with etcdctl; `path` such as `auth/enable` is one of its JSON API.

    `token` is that of `auth/authenticate`, where users are asked for.
    """
    headers = {"Authorization": token} if token else {}
    connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=10)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
        answer = connection.getresponse()
        content = answer.read()
    finally:
        connection.close()
    assert answer.status == 200, content
    return dict(json.loads(content))
