"""The round trips of a transfer through SQLAlchemy and on enlisted connections."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, closing

import asyncpg
import psycopg
import psycopg2
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.integration.postgres.transaction.round_trip_fixtures import (
    WARM_UP_CALLS,
    counter,
    log_url,
    urls,
)
from tests.support.participants.postgres.orm import sqlalchemy_url

__all__ = ["counter", "log_url", "urls"]


UPDATE = "UPDATE counted SET balance = balance + 1"
ROUND_TRIPS = {
    "psycopg-async-url_session": 4,
    "psycopg-async-session": 4,
    "psycopg-async-enlisted_session": 4,
    "psycopg-sync-url_session": 4,
    "psycopg-sync-session": 4,
    "psycopg-sync-enlisted_session": 4,
    "psycopg-sync-connection": 6,
    "asyncpg-async-session": 6,
    "asyncpg-async-connection": 11,
    "psycopg2-sync-session": 6,
    "psycopg2-sync-connection": 11,
}
"""With the log in a file. A log in one of the databases adds one."""
QUICK = {
    ("psycopg-async-url_session", "file"),
    ("psycopg-async-enlisted_session", "database"),
    ("psycopg-sync-connection", "file"),
    ("asyncpg-async-session", "database"),
    ("psycopg2-sync-session", "database"),
}


async def connect(stack, driver, url):
    if driver == "asyncpg":
        connection = await asyncpg.connect(url)
        stack.push_async_callback(connection.close)
        return connection
    if driver == "psycopg2":
        return stack.enter_context(closing(psycopg2.connect(url)))
    options = {"autocommit": True, "cursor_factory": psycopg.ClientCursor}  # Django's defaults
    return stack.enter_context(psycopg.connect(url, **options))


def open_engine(stack, driver, url, *, is_async):
    engine = (create_async_engine if is_async else create_engine)(sqlalchemy_url(url, driver))
    (stack.push_async_callback if is_async else stack.callback)(engine.dispose)
    return engine


async def update(database, shape, source):
    if shape == "connection":
        await database.enlist(source)
        await source.execute(UPDATE)
    elif shape in ("session", "url_session"):
        await (await database.session()).execute(text(UPDATE))
    else:
        async with AsyncSession(source) as session:
            await database.enlist(session)
            await session.execute(text(UPDATE))


def update_blocking(database, shape, source):
    if shape == "connection":
        database.blocking.enlist(source)
        with source.cursor() as cursor:
            cursor.execute(UPDATE)
    elif shape in ("session", "url_session"):
        database.blocking.session().execute(text(UPDATE))
    else:
        with Session(source) as session:
            database.blocking.enlist(session)
            session.execute(text(UPDATE))


@pytest.mark.parametrize(
    ("kind", "log"),
    [
        pytest.param(kind, log, marks=() if (kind, log) in QUICK else pytest.mark.long)
        for kind in ROUND_TRIPS
        for log in ("file", "database")
    ],
)
async def test_round_trips_of_transfer_through_client(kind, log, log_url, urls, counter):
    driver, api, shape = kind.split("-")
    expected = ROUND_TRIPS[kind] + (log == "database")
    async with AsyncExitStack() as stack:
        sources = [
            await connect(stack, driver, url)
            if shape == "connection"
            else open_engine(stack, driver, url, is_async=api == "async")
            for url in urls
        ]
        targets = sources if shape == "session" else urls
        databases = list(map(PostgreSQL, ("accounts", "ledger"), targets, strict=True))
        coordinator = Coordinator(log_url, cluster="bank", participants=databases)
        await stack.enter_async_context(coordinator)

        @coordinator.transactional
        async def transfer():
            for database, source in zip(databases, sources, strict=True):
                await update(database, shape, source)

        @coordinator.transactional
        def transfer_blocking():
            for database, source in zip(databases, sources, strict=True):
                update_blocking(database, shape, source)

        call = transfer if api == "async" else lambda: asyncio.to_thread(transfer_blocking)
        for _ in range(WARM_UP_CALLS):
            await call()
        assert await counter.count(call, expected=expected) == expected, counter.describe()
