"""Real etcd servers, started on first use and shared by a test process.

A server that cannot start fails the test that requested it, with the reason. Every test uses a
separate key prefix.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest

from syncpoint.coordinator.embedded.etcd import OLD, QUICK, EmbeddedEtcd, EtcdNode
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from tests.support.waiting import until_blocking


@pytest.fixture(scope="session")
def etcd_servers() -> Iterator[dict[str, EmbeddedEtcd]]:
    """Unstarted clusters: one node, three nodes, and one node of the oldest supported version."""
    servers = {
        "one": EmbeddedEtcd(1, QUICK),
        "three": EmbeddedEtcd(3, QUICK),
        "old": EmbeddedEtcd(1, QUICK, version=OLD),
    }
    yield servers
    for cluster in servers.values():
        cluster.resume()
        cluster.close()


@pytest.fixture(scope="module", autouse=True)
def idle_etcd_is_paused() -> Iterator[None]:
    """Pause etcd between test modules, because it uses a fifth of a core when idle."""
    yield
    while _unpaused:
        _unpaused.pop().pause()


_unpaused: set[EmbeddedEtcd] = set()


@pytest.fixture
def etcd(etcd_servers: dict[str, EmbeddedEtcd]) -> EmbeddedEtcd:
    """One node, running again if an earlier test stopped or paused it."""
    return ensure_running(etcd_servers["one"])


@pytest.fixture
def etcd_three(etcd_servers: dict[str, EmbeddedEtcd]) -> EmbeddedEtcd:
    """A cluster of three, all running again."""
    return ensure_running(etcd_servers["three"])


def ensure_running(servers: EmbeddedEtcd) -> EmbeddedEtcd:
    """Resume and start every node, whatever state an earlier test left it in."""
    _unpaused.add(servers)
    servers.resume()
    return servers.start()


def new_prefix() -> str:
    """Return a unique key prefix."""
    return f"t{secrets.token_hex(6)}"


@asynccontextmanager
async def connected(url: str, **options: Any) -> AsyncIterator[EtcdStore]:
    """Yield an open client."""
    client = EtcdStore(EtcdURL.parse(url), **options)
    await client.open()
    try:
        yield client
    finally:
        await client.close()


def get_open_error(url: str) -> str:
    """Open a client, which must fail, and return the error's type and message."""

    async def opening() -> None:
        async with connected(url, request_seconds=2.0):
            raise AssertionError(f"{url} was opened")

    def find_cause() -> str | None:
        with pytest.raises(Exception, match="etcd") as caught:
            asyncio.run(opening())
        error = f"{type(caught.value).__name__}: {caught.value}"
        return None if error.endswith(" in time") else error  # a busy server has not responded yet

    return until_blocking(find_cause)


def administer(node: EtcdNode, path: str, *, token: str = "", **request: object) -> dict[str, Any]:
    """Call etcd's JSON API at `path`, such as `auth/enable`, as an operator's etcdctl would.

    If authentication is enabled, pass the `token` from `auth/authenticate`.
    """
    headers = {"Authorization": token} if token else {}
    connection = http.client.HTTPConnection("127.0.0.1", node.port, timeout=10)
    try:
        connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
        response = connection.getresponse()
        content = response.read()
    finally:
        connection.close()
    assert response.status == 200, content
    return dict(json.loads(content))


async def free_space(node: EtcdNode, revision: int) -> None:
    """Compact, defragment and disarm the alarm, as an operator does after deleting keys."""
    call = partial(asyncio.to_thread, administer, node)
    # Without `physical`, etcd responds first, and defragmenting can copy the deleted keys.
    await call("kv/compaction", revision=revision, physical=True)
    await call("maintenance/defragment")
    member = (await call("maintenance/status"))["header"]["member_id"]
    await call("maintenance/alarm", action="DEACTIVATE", memberID=member, alarm="NOSPACE")
