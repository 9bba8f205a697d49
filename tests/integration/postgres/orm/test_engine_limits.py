"""A participant keeps the pool limits of its SQLAlchemy engine."""

from __future__ import annotations

import asyncio

import pytest
from sqlalchemy import NullPool, StaticPool, create_engine, text
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator
from syncpoint.participants.postgres.connection import pool
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import sqlalchemy_url


@pytest.mark.parametrize(
    ("create", "driver"), [(create_engine, "psycopg"), (create_async_engine, "asyncpg")]
)
@pytest.mark.parametrize(
    ("options", "explicit", "size"),
    [
        ({}, {}, 15),
        ({"pool_size": 2, "max_overflow": 1}, {}, 3),
        ({"pool_size": 2, "max_overflow": -1}, {}, 20),
        ({"pool_size": 0}, {}, 20),
        ({"pool_size": 50}, {}, 20),
        ({"poolclass": NullPool}, {}, 20),
        ({"poolclass": StaticPool}, {}, 20),
        ({"pool_size": 2, "max_overflow": 0}, {"pool_size": 20}, 20),
        ({"poolclass": NullPool}, {"pool_size": 4}, 4),
    ],
)
def test_pool_size_follows_engine(create, driver, options, explicit, size):
    engine = create(f"postgresql+{driver}://127.0.0.1/shop", **options)
    participant = PostgreSQL("accounts", engine, **explicit)
    assert participant._pool_size == participant._pool_limits.size == size


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg2"])
async def test_engine_limit_bounds_sessions_on_other_driver(database, driver):
    create = create_async_engine if driver == "asyncpg" else create_engine
    engine = create(sqlalchemy_url(database, driver), pool_size=2, max_overflow=0)
    accounts = PostgreSQL("accounts", engine)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    statement = text("SELECT pg_backend_pid()")

    def read_blocking():
        with coordinator.blocking.transaction():
            return accounts.blocking.session().scalar(statement)

    async def read():
        if driver == "psycopg2":
            return await asyncio.to_thread(read_blocking)
        async with coordinator.transaction():
            return await (await accounts.session()).scalar(statement)

    async with coordinator:
        backends = await asyncio.gather(*(read() for _ in range(8)))
    await engine.dispose() if driver == "asyncpg" else engine.dispose()
    assert len(set(backends)) <= 2


async def read_backend(coordinator, participant):
    async with coordinator.transaction():
        cursor = await (await participant.connection()).execute("SELECT pg_backend_pid()")
        return (await cursor.fetchone())[0]


async def test_engine_limit_bounds_connections(database):
    # Without overflow, whose connections SQLAlchemy closes on return and opens again.
    engine = create_async_engine(sqlalchemy_url(database), pool_size=2, max_overflow=0)
    accounts = PostgreSQL("accounts", engine)
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        backends = await asyncio.gather(*(read_backend(coordinator, accounts) for _ in range(12)))
    await engine.dispose()
    assert len(set(backends)) <= 2


@pytest.mark.parametrize(("explicit", "count"), [({}, 3), ({"pool_size": 1}, 1)])
async def test_null_pool_reuses_no_connection_unless_overridden(database, explicit, count):
    engine = create_async_engine(sqlalchemy_url(database, "asyncpg"), poolclass=NullPool)
    accounts = PostgreSQL("accounts", engine, **explicit)
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        assert len({await read_backend(coordinator, accounts) for _ in range(3)}) == count


async def test_pool_recycle_replaces_old_connection(database, monkeypatch):
    engine = create_async_engine(sqlalchemy_url(database, "asyncpg"), pool_recycle=600)
    accounts = PostgreSQL("accounts", engine, pool_size=1)
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        first = await read_backend(coordinator, accounts)
        assert await read_backend(coordinator, accounts) == first
        clock = pool.monotonic
        monkeypatch.setattr(pool, "monotonic", lambda: clock() + 601)
        assert await read_backend(coordinator, accounts) != first
