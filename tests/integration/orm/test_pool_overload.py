"""Surplus transactions wait in the limiter, whose rule rejects them, and never in a pool.

The pools and the prepared slots are plain FIFO queues. A long queue there would serve every
transaction just before its deadline.
"""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from syncpoint import Coordinator
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.waiting import until

POOL_SIZE = 2
CALLS = 12


@pytest.mark.parametrize("pool", ["own", "engine", "auto_enlist"])
@pytest.mark.parametrize("kind", [PostgreSQL, MySQL])
async def test_surplus_waits_in_the_limiter(kind, pool, server):
    url, engine_url = server
    engine = create_async_engine(engine_url, pool_size=POOL_SIZE, max_overflow=0)
    if pool == "own":
        stock = kind("stock", url, pool_size=POOL_SIZE)
    else:
        stock = kind("stock", engine, auto_enlist="strict" if pool == "auto_enlist" else False)
    connected = []
    may_finish = asyncio.Event()

    async def call(number):
        async with coordinator.transaction(timeout=120):
            if pool == "auto_enlist":
                async with AsyncSession(engine) as session:
                    await session.execute(text("SELECT 1"))
            else:
                await stock.connection()
            connected.append(number)
            await may_finish.wait()

    async with Coordinator("memory:", cluster="shop", participants=[stock]) as coordinator:
        limiter = coordinator._require_engine().limiter
        calls = asyncio.gather(*map(call, range(CALLS)))
        try:
            await until(lambda: len(connected) == POOL_SIZE)
            await until(lambda: limiter.in_use + limiter.waiting == CALLS)
            assert limiter.in_use == POOL_SIZE
        finally:
            may_finish.set()
            await calls
    await engine.dispose()


@pytest.fixture
def server(kind, request):
    """The URLs of a new database, for a participant and for an engine."""
    if kind is MySQL:
        database = request.getfixturevalue("mysql_database")
        return database.url, database.engine_url("asyncmy")
    url = request.getfixturevalue("database")
    return url, sqlalchemy_url(url)
