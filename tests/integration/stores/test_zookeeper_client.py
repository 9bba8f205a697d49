"""The ZooKeeper client with old connections and with ACLs."""

from __future__ import annotations

import base64
import hashlib
import struct
from contextlib import asynccontextmanager

import pytest

from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.coordinator.stores.operations import Delete, Get, KVTransaction, Put
from syncpoint.coordinator.stores.zookeeper import messages
from syncpoint.coordinator.stores.zookeeper.client import ZooKeeperStore, ZooKeeperURL
from tests.support.servers.etcd import new_prefix


@asynccontextmanager
async def connect(zookeeper, prefix, user=None):
    login = f"{user}:secret@" if user else ""
    client = ZooKeeperStore(
        ZooKeeperURL.parse(f"zookeeper://{login}{zookeeper[0].address}/{prefix}")
    )
    await client.open()
    try:
        yield client
    finally:
        await client.close()


async def write_and_read(client, name="horizon"):
    key = f"{client.url.prefix}/{name}".encode()
    await client.perform_once(KVTransaction(then=(Put(key, b"1"),)))
    assert (await client.get(Get(key))).pairs[0].value == b"1"
    return key


def only_for(user):
    digest = base64.b64encode(hashlib.sha1(f"{user}:secret".encode()).digest())
    identity = messages.encode_buffer(b"digest") + messages.encode_buffer(
        user.encode() + b":" + digest
    )
    return struct.pack(">ii", 1, 31) + identity


async def test_request_id_wraps_on_the_same_connection(zookeeper):
    async with connect(zookeeper, new_prefix()) as client:
        connection = client._connection
        connection._xid = 2**31 - 3
        await write_and_read(client)
        assert client._connection is connection and 0 < connection._xid < 100


async def test_unreadable_node_is_an_error_and_not_absent(zookeeper):
    prefix = new_prefix()
    async with connect(zookeeper, prefix) as anonymous, connect(zookeeper, prefix, "shop") as owner:
        key = await write_and_read(owner, "record/0123456789")
        for read in Get(key), Get(f"{prefix}/record/".encode(), f"{prefix}/record0".encode()):
            with pytest.raises(ConfigurationError, match="refuses access"):
                await anonymous.get(read)
        assert not (await anonymous.get(Get(f"{prefix}/record/9876543210".encode()))).pairs


async def test_node_created_by_an_administrator_is_enough(zookeeper):
    top = new_prefix()
    async with connect(zookeeper, new_prefix(), "admin") as admin:
        for path, user in (top, "admin"), (f"{top}/apps", "admin"), (f"{top}/apps/shop", "shop"):
            assert (await admin._request(messages.create(f"/{path}", b"", only_for(user)), 5))[
                0
            ] == 0
    for prefix in f"{top}/apps/shop", f"{top}/apps/shop/logs/first":
        async with connect(zookeeper, prefix, "shop") as client:
            await write_and_read(client)
    for prefix in f"{top}/apps/shop", f"{top}/apps/billing", f"{top}/apps/new/billing":
        with pytest.raises(ConfigurationError, match="refuses access"):
            async with connect(zookeeper, prefix, "billing"):
                pass


async def test_users_share_a_parent_but_not_their_logs(zookeeper):
    top = new_prefix()
    for user in "shop", "billing":
        async with connect(zookeeper, f"{top}/{user}", user) as client:
            await write_and_read(client)
    with pytest.raises(ConfigurationError, match="refuses access"):
        async with connect(zookeeper, f"{top}/shop", "billing"):
            pass


async def test_listing_of_names_is_not_a_restore(zookeeper):
    prefix = new_prefix()
    async with connect(zookeeper, prefix) as client:
        await write_and_read(client, "member/a")
        names = Get(f"{prefix}/member/".encode(), f"{prefix}/member0".encode(), keys_only=True)
        assert len((await client.get(names)).pairs) == 1


async def test_new_parent_is_not_more_open_than_the_node_above_it(zookeeper):
    top = new_prefix()
    async with connect(zookeeper, new_prefix()) as anonymous:
        await anonymous._request(messages.create(f"/{top}", b"", only_for("shop")), 5)
    async with connect(zookeeper, f"{top}/logs/first", "shop") as client:
        await write_and_read(client)
    with pytest.raises(ConfigurationError, match="refuses access"):
        async with connect(zookeeper, f"{top}/logs/second"):
            pass


@pytest.mark.parametrize("deleted", [1, 4, 9])
async def test_page_is_full_if_listed_keys_are_deleted_before_the_read(
    zookeeper, monkeypatch, deleted
):
    prefix = new_prefix()
    async with connect(zookeeper, prefix) as client:
        keys = [f"{prefix}/past/{number}".encode() for number in range(10)]
        await client.perform(KVTransaction(then=tuple(Put(key, b"") for key in keys)))
        list_ranges, deletes = client._lister.list_ranges, [*map(Delete, keys[:deleted])]

        async def delete_after_listing(*arguments):
            listed = await list_ranges(*arguments)
            if listed and deletes:
                await client.perform(KVTransaction(then=tuple(deletes)))
                deletes.clear()
            return listed

        monkeypatch.setattr(client._lister, "list_ranges", delete_after_listing)
        page = await client.get(Get(f"{prefix}/past/".encode(), f"{prefix}/past0".encode(), 3))
        assert [pair.key for pair in page.pairs] == keys[deleted : deleted + 3]
        assert page.more == (deleted + 3 < len(keys))
