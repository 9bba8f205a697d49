"""An engine's pool and the participants' copies of it share the engine's connection limit."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from contextlib import AsyncExitStack
from contextvars import ContextVar
from types import SimpleNamespace

import pytest
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

from syncpoint.mysql import MySQL
from syncpoint.participants.orm.sqlalchemy import participant_pool
from syncpoint.postgres import PostgreSQL
from tests.support.participants.engine_service import EngineService
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE, until, until_blocking

LIMIT = 4
ASYNC_DRIVERS = ("psycopg_async", "asyncpg", "asyncmy")
every_driver = pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pymysql", *ASYNC_DRIVERS])
both_apis = pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])

FORKING_PROGRAM = """
import os, sys
from sqlalchemy import create_engine, text
from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

engine = create_engine(sys.argv[1], pool_size=1, max_overflow=0)
engine.connect().close()
if os.fork() == 0:
    stock = PostgreSQL("stock", engine)
    coordinator = Coordinator("memory:", cluster="forked", participants=[stock])
    with coordinator.blocking.transaction():
        stock.blocking.session().execute(text("SELECT 1"))
    os._exit(0)
assert os.wait()[1] == 0
print(engine.connect().scalar(text("SELECT 'open'")))
"""


class Shop:
    """Page views on an engine's own pool, and orders on two participants with that engine."""

    def __init__(self, server, driver, *, has_creator=False, **options):
        self.server = server
        self.is_mysql = "my" in driver
        self.is_async = driver in ASYNC_DRIVERS
        self.backends = set()
        """The server's ids of all connections that views and orders have used."""
        url = server.engine_url(driver) if self.is_mysql else sqlalchemy_url(server, driver)
        create = create_async_engine if self.is_async else create_engine
        if has_creator and self.is_async:
            options["async_creator"] = self._connect_async
        elif has_creator:
            options["creator"] = self._connect
        engine = create(url, **{"pool_size": LIMIT, "max_overflow": 0, **options})
        adapter = MySQL if self.is_mysql else PostgreSQL
        self.services = [EngineService(engine, adapter(name, engine)) for name in ("a", "b")]
        self.engine = self.services[0].engine

    def _connect(self):
        args, options = self.engine.dialect.create_connect_args(self.engine.url)
        return self.engine.dialect.connect(*args, **options)

    async def _connect_async(self):
        return (await greenlet_spawn(self._connect)).driver_connection

    def _use(self, connection):
        function = "connection_id" if self.is_mysql else "pg_backend_pid"
        self.backends.add(connection.scalar(text(f"SELECT {function}()")))

    async def call(self, function):
        return await (greenlet_spawn if self.is_async else asyncio.to_thread)(function)

    async def view(self, hold=lambda: None):
        def body():
            with self.engine.connect() as connection:
                self._use(connection)
                hold()

        await self.call(body)

    async def order(self, hold=lambda: None, service=0):
        def body():
            self._use(self.services[service].session())
            hold()

        await self.services[service].run(body)

    async def order_elsewhere(self, hold):
        await self.order(hold, service=1)

    async def overlap(self, requests):
        """Run requests that hold their connections until each has one."""
        barrier = (asyncio if self.is_async else threading).Barrier(len(requests))

        def hold():
            if self.is_async:
                await_only(asyncio.wait_for(barrier.wait(), PATIENCE))
            else:
                barrier.wait(PATIENCE)

        await asyncio.gather(*(request(hold) for request in requests))

    def count_open(self):
        """Count the used connections that the server still has."""
        if self.is_mysql:
            return len(self.backends.intersection(self.server.sessions()))
        rows = query(self.server, "SELECT pid FROM pg_stat_activity")
        return len(self.backends.intersection(pid for (pid,) in rows))


@pytest.fixture
async def open_shop(server, driver):
    async with AsyncExitStack() as stack:

        async def open_shop(**options):
            shop = Shop(server, driver, **options)
            stack.push_async_callback(shop.call, shop.engine.dispose)
            for service in shop.services:
                await stack.enter_async_context(service.coordinator)
            return shop

        yield open_shop


async def check_bursts(shop):
    for request in (shop.view, shop.order, shop.order_elsewhere, shop.view):
        await shop.overlap([request] * LIMIT)
        await until(lambda: shop.count_open() <= LIMIT)


async def alternate_bursts(shop, rounds):
    for request in (shop.view, shop.order) * rounds:
        await shop.overlap([request] * LIMIT)


@pytest.fixture
def clock(monkeypatch):
    """The time by which the pools measure how often they close each other's connections."""
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(participant_pool, "monotonic", lambda: clock.now)
    return clock


@every_driver
async def test_pools_in_steady_use_keep_the_limit_and_warn_once(open_shop, clock, caplog):
    shop = await open_shop()
    await alternate_bursts(shop, 5)
    await until(lambda: shop.count_open() <= LIMIT)
    [warning] = [
        each for each in caplog.records if getattr(each, "what", "") == "pools-reconnecting"
    ]
    assert "max_overflow" in warning.getMessage()


@both_apis
async def test_occasional_bursts_keep_sharing_the_limit(open_shop, clock, caplog):
    shop = await open_shop()
    for _ in range(4):
        await alternate_bursts(shop, 1)
        clock.now += participant_pool.EVICTION_PERIOD
    await until(lambda: shop.count_open() <= LIMIT)
    assert "max_overflow" not in caplog.text


@every_driver
@pytest.mark.parametrize("has_creator", [False, True])
async def test_idle_connections_give_way_before_and_after_dispose(open_shop, has_creator):
    shop = await open_shop(has_creator=has_creator)
    await check_bursts(shop)
    await shop.call(shop.engine.dispose)
    await until(lambda: shop.count_open() == 0)
    await check_bursts(shop)


@both_apis
@pytest.mark.parametrize("options", [{"pool_size": 3, "max_overflow": 1}, {"max_overflow": -1}])
async def test_idle_connections_give_way_with_overflow(open_shop, options):
    await check_bursts(await open_shop(**options))


@both_apis
async def test_idle_connection_is_closed_before_the_new_one_opens(open_shop):
    shop = await open_shop(pool_size=1)
    counts = []

    def count_on_connect(*_):
        if checking.get(False):  # not for recovery, which connects in the background
            until_blocking(lambda: shop.count_open() == 0)
            counts.append(len(shop.backends))

    checking = ContextVar("checking")
    event.listen(shop.engine, "do_connect", count_on_connect)
    await shop.order()
    checking.set(True)
    await shop.view()
    assert counts == [1]


@both_apis
@pytest.mark.parametrize("lifo", [False, True])
async def test_light_load_after_bursts_reuses_connections(open_shop, lifo):
    shop = await open_shop(pool_use_lifo=lifo)
    await check_bursts(shop)
    shop.backends.clear()
    for _ in range(3 * LIMIT):
        await shop.order()
        await shop.view()
    assert len(shop.backends) <= LIMIT


@both_apis
@pytest.mark.parametrize("options", [{"pool_size": 1, "max_overflow": 1}, {"pool_size": 0}])
async def test_connections_within_the_limit_stay_open(open_shop, options):
    shop = await open_shop(**options)
    for request in (shop.view, shop.order) * 2:
        await request()
    assert len(shop.backends) == shop.count_open() == 2


@both_apis
async def test_competing_pools_serve_every_waiter_and_keep_their_capacity(open_shop):
    shop = await open_shop(pool_size=2, pool_timeout=None)

    async def alternate():
        for request in (shop.view, shop.view, shop.order) * 5:
            await request()

    await asyncio.gather(*(alternate() for _ in range(3)))
    await shop.overlap([shop.view, shop.order] * 2)
    assert shop.engine.pool.checkedout() == 0
    await until(lambda: shop.count_open() == 4)


@pytest.mark.parametrize("driver", ["asyncpg"])
async def test_waiter_connects_if_the_connection_returned_for_it_gives_way(open_shop):
    shop = await open_shop(pool_size=1, pool_timeout=None)
    copy = shop.services[0].stock._database._sqlalchemy.pool.get_pool()
    held = await shop.call(shop.engine.raw_connection)
    returned = held.driver_connection
    waiter = asyncio.create_task(shop.view())
    await asyncio.sleep(0)

    def overtake_waiter():
        held.close()
        copy.connect().close()

    await shop.call(overtake_waiter)
    await asyncio.wait_for(waiter, PATIENCE)
    assert returned.is_closed()


@pytest.mark.parametrize("driver", ["psycopg"])
def test_forked_child_leaves_the_idle_connection_of_its_parent_open(server, driver):
    command = [sys.executable, "-c", FORKING_PROGRAM, sqlalchemy_url(server, driver)]
    assert subprocess.check_output(command, text=True) == "open\n"
