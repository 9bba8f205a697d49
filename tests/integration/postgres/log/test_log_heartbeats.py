"""Members of a PostgreSQL log behind a pooler, a restarting proxy and an old snapshot."""

from __future__ import annotations

import asyncio
import socket
from contextlib import AsyncExitStack
from urllib.parse import urlsplit

import psycopg
import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.members import detector, keys
from syncpoint.coordinator.members.base import Heartbeat, drop_disconnected
from syncpoint.coordinator.model import MemberId
from syncpoint.coordinator.stores.postgresql.session import StoreSession
from syncpoint.coordinator.stores.postgresql.sql import SET_TRANSACTION
from tests.support.marks import long
from tests.support.proxy import Proxy
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import new_database, new_log
from tests.support.waiting import until

MEMBER = MemberId("a" * 16)


@pytest.mark.parametrize("route", ["direct", long("pgbouncer")])
async def test_reads_do_not_visit_the_versions_that_a_snapshot_keeps(
    postgres_server, route, monkeypatch
):
    monkeypatch.setattr(keys, "FLOOR_DELAY_SECONDS", 0.0)
    direct = url = new_database(postgres_server)
    blocks = []
    send = StoreSession.query

    async def record(self, message, *arguments):
        count = "SELECT pg_stat_get_xact_blocks_fetched('syncpoint.log'::regclass)"
        prologue = SET_TRANSACTION if message.startswith(SET_TRANSACTION) else ""
        counted = f"{prologue}{count}; {message}; {count}"
        ((before,),), *results, ((after,),) = await send(self, counted, *arguments)
        blocks.append(after - before)
        return results

    async with AsyncExitStack() as stack:
        if route == "pgbouncer":
            url = stack.enter_context(Pgbouncer([direct], {"pool_mode": "transaction"})).urls[0]
        members = open_log(url)[1]
        await members.join(MEMBER, Heartbeat(1, 1))
        stack.push_async_callback(members.leave)
        dump = stack.enter_context(psycopg.connect(direct))
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        for count in range(1000):
            await members.send_heartbeat(Heartbeat(1, count, stalled=count))
        monkeypatch.setattr(StoreSession, "query", record)
        await members.send_heartbeat(Heartbeat(1, 1000))
        assert list(await members.peek()) == [MEMBER]
        monkeypatch.setattr(StoreSession, "query", send)
        assert 0 < max(blocks) < 60, "the table has over 100 pages"


async def test_proxy_restart_does_not_repeat_a_running_step(postgres_server, monkeypatch):
    monkeypatch.setattr(detector, "is_local", lambda process, observer: False)
    url = new_log(postgres_server)
    calls = []
    may_finish = asyncio.Event()

    def define(log):
        coordinator = Coordinator(log, cluster="shop")
        sagas = Sagas(coordinator, service="orders")

        @sagas.step(pivot=True)
        async def charge() -> None:
            calls.append(log)
            await may_finish.wait()

        @sagas.saga
        async def order() -> None:
            await charge()

        return coordinator, order

    async with Proxy(urlsplit(url).port) as proxy:
        other, _ = define(url)
        owner, order = define(proxy.url(url))
        async with other, owner:
            running = asyncio.ensure_future(order())
            member = owner._require_engine().member
            watcher = other._require_engine()
            await until(lambda: calls and member in watcher.cluster.known_members)
            with socket.socket() as refusing:
                refusing.bind(("127.0.0.1", 0))
                proxy.lead_to(refusing.getsockname()[1])
                await until(lambda: member not in drop_disconnected(watcher.cluster.known_members))
                assert member in watcher.cluster.known_members
            proxy.lead_to(urlsplit(url).port)
            may_finish.set()
            await running
    assert calls == [proxy.url(url)]
