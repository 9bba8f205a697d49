"""Lifecycle of the etcd client: other event loops, forked processes and a missing package."""

from __future__ import annotations

import asyncio
import os
import re
import sys
import traceback

import pytest

from syncpoint.coordinator.embedded.etcd import EmbeddedEtcd
from syncpoint.coordinator.errors import ConfigurationError, LogUnavailable, install_command
from syncpoint.coordinator.stores.etcd.client import EtcdStore
from syncpoint.coordinator.stores.etcd.messages import EtcdURL
from syncpoint.coordinator.stores.operations import Get, KVTransaction, Put
from tests.support.servers.etcd import connected, new_prefix
from tests.support.waiting import PATIENCE

STEP = KVTransaction(then=(Put(b"processes", b"value"), Get(b"processes")))


def test_client_reopens_on_another_loop(etcd: EmbeddedEtcd) -> None:
    client = EtcdStore(EtcdURL.parse(etcd.url(new_prefix())))

    async def use() -> None:
        await client.open()
        assert (await client.perform(STEP)).succeeded
        await client.close()
        with pytest.raises(LogUnavailable, match="not open"):
            await client.perform(STEP)
        await client.close()

    asyncio.run(use())
    asyncio.run(use())


async def test_forked_child_must_open_own_client(etcd: EmbeddedEtcd) -> None:
    async with connected(etcd.url(new_prefix())) as client:
        child = os.fork()
        if child == 0:
            _in_child(client)
        _, status = await asyncio.to_thread(os.waitpid, child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        assert (await client.perform(STEP)).succeeded


def _in_child(client: EtcdStore) -> None:
    """Use the client in the forked child, and exit with status 0 on success."""

    async def use() -> None:
        with pytest.raises(ConfigurationError, match="open one in the child"):
            await client.perform(STEP)
        await client.open()  # for the child, and without harm to the parent
        assert (await client.perform(STEP)).succeeded
        await client.close()

    try:
        asyncio._set_running_loop(None)  # that of the parent, which does not run here
        asyncio.new_event_loop().run_until_complete(use())
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        os._exit(1)
    os._exit(0)


async def test_close_fails_pending_requests(etcd: EmbeddedEtcd) -> None:
    async with connected(etcd.url(new_prefix())) as client:
        etcd[0].pause()
        waiting = asyncio.create_task(client.perform(STEP))
        await asyncio.sleep(0)
        await client.close()
        with pytest.raises(LogUnavailable):
            await waiting
    etcd[0].resume()


async def test_client_survives_cancelled_request(etcd: EmbeddedEtcd) -> None:
    async with connected(etcd.url(new_prefix())) as client:
        etcd[0].pause()
        waiting = asyncio.create_task(client.perform(STEP))
        await asyncio.sleep(0)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        etcd[0].resume()
        assert (await client.perform(STEP, seconds=PATIENCE)).succeeded


async def test_missing_package_names_install_command(
    etcd: EmbeddedEtcd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ConfigurationError, match=re.escape(install_command("etcd"))):
        await EtcdStore(EtcdURL.parse(etcd.url())).open()
