"""Applications that send arbitrary records through each driver, with unusual connection setups.

Django can be configured once per process, so its application runs as a program.
"""

from __future__ import annotations

import asyncio
import random
import sys
from contextlib import AsyncExitStack, asynccontextmanager, closing
from unittest.mock import patch
from urllib.parse import urlsplit

import asyncpg
import psycopg
import psycopg2
from psycopg.adapt import Dumper, Loader
from psycopg.pq import Format
from psycopg2 import extensions
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.participants.postgres.string_settings import FRAGMENTS, generate_text
from tests.support.waiting import PATIENCE

KINDS = (
    "psycopg-async",
    "psycopg-sync",
    "psycopg-async-client_cursor",
    "psycopg-sync-raw_cursor",
    "psycopg-async-engine",
    "psycopg-sync-engine",
    "asyncpg-async",
    "asyncpg-async-engine",
    "psycopg2-sync",
    "psycopg2-sync-engine",
)
DJANGO_VARIANTS = ("client_side_binding", "server_side_binding", "psycopg2")


def generate_records(seed):
    """Return tuples of a key, a value, a timestamp and headers."""
    rng = random.Random(seed)

    def generate_bytes():
        return rng.choice((None, rng.randbytes(rng.randrange(40)), generate_text(rng).encode()))

    all_bytes = bytes(range(256))
    records = [(all_bytes, all_bytes, 1, [(text, text.encode()) for text in FRAGMENTS])]
    records += [(value, value, 2, [("", value)]) for value in (None, b"", all_bytes)]
    for _ in range(40):
        headers = [(generate_text(rng), generate_bytes()) for _ in range(rng.randrange(4))]
        records.append((generate_bytes(), generate_bytes(), rng.randrange(2**40), headers))
    return records


def send_records(events, topic, records, **options):
    """Send the records singly and again as a batch; yield the result of each call."""
    batch = events.create_batch()
    for key, value, timestamp, headers in records:
        yield events.send(topic, value, key, timestamp_ms=timestamp, headers=headers, **options)
        assert batch.append(key=key, value=value, timestamp=timestamp, headers=headers)
    yield events.send_batch(batch, topic, partition=0, **options)


class _ReplacingDumper(Dumper):
    def dump(self, value):
        return b"7"


class _ReplacingLoader(Loader):
    format = Format.BINARY

    def load(self, data):
        return b"7"


def replace_dumpers(connection):
    for cls in (bytes, str, int, list):
        connection.adapters.register_dumper(cls, _ReplacingDumper)


async def replace_loaders(connection):
    for name in ("bytea", "text"):
        connection.adapters.register_loader(name, _ReplacingLoader)


async def _replace_codecs(connection):
    for name in ("bytea", "text", "int8"):
        await connection.set_type_codec(
            name, schema="pg_catalog", encoder=lambda _: "7", decoder=str
        )


def replace_psycopg2_adapters():
    keys = [(cls, extensions.ISQLQuote) for cls in (bytes, int, list)]
    return patch.dict(extensions.adapters, dict.fromkeys(keys, lambda _: extensions.AsIs("'7'")))


class Sender:
    """An application whose transactions run on its `connection`, or else on the participant's."""

    def __init__(self, database, servers, mode, *, is_async=False, connection=None):
        self.database = database
        self.connection = connection
        self.is_async = is_async
        options = {"outbox": database} if mode == "outbox" else {}
        self.events = Kafka("events", servers, mode=mode, **options)
        participants = [database, self.events]
        self.coordinator = Coordinator("memory:", cluster="shop", participants=participants)

    async def run(self, calls):
        """Run `calls(events)` in a transaction, and await each item if the driver requires it."""

        @self.coordinator.transactional(timeout=PATIENCE)
        async def run():
            if self.connection is not None:
                await self.database.enlist(self.connection)
            for call in calls(self.events):
                await call

        @self.coordinator.transactional(timeout=PATIENCE)
        def run_blocking():
            if self.connection is not None:
                self.database.blocking.enlist(self.connection)
            list(calls(self.events.blocking))

        await (run() if self.is_async else asyncio.to_thread(run_blocking))


@asynccontextmanager
async def open_sender(kind, url, servers, mode="outbox", *, has_codecs=False, **options):
    """Yield a `Sender` of one of `KINDS`. The options are those of the driver's `connect`."""
    async with AsyncExitStack() as stack:
        if has_codecs:
            stack.enter_context(replace_psycopg2_adapters())
        if kind.endswith("engine"):
            engine = open_engine(stack, kind, url, has_codecs, options)
            database = PostgreSQL("ledger", engine, auto_enlist="strict")
            connection = None
        else:
            database = PostgreSQL("ledger", url)
            connection = await connect(stack, kind, url, has_codecs, options)
        sender = Sender(database, servers, mode, is_async="-async" in kind, connection=connection)
        async with sender.coordinator:
            yield sender


def open_engine(stack, kind, url, has_codecs, options):
    driver = kind.partition("-")[0]
    if "-async" in kind:
        engine = create_async_engine(sqlalchemy_url(url, driver), connect_args=options)
        stack.push_async_callback(engine.dispose)
    else:
        engine = create_engine(sqlalchemy_url(url, driver), connect_args=options)
        stack.callback(engine.dispose)

    def customize(connection, record):
        if driver == "asyncpg":
            connection.run_async(_replace_codecs)
        elif driver == "psycopg":
            replace_dumpers(record.driver_connection)

    if has_codecs:
        event.listen(getattr(engine, "sync_engine", engine), "connect", customize)
    return engine


async def connect(stack, kind, url, has_codecs, options):
    if kind == "asyncpg-async":
        init = _replace_codecs if has_codecs else None
        pool = asyncpg.create_pool(url, min_size=1, max_size=1, init=init, **options)
        await stack.enter_async_context(pool)
        return await stack.enter_async_context(pool.acquire())
    if kind == "psycopg2-sync":
        return stack.enter_context(closing(psycopg2.connect(url, **options)))
    if "-async" in kind:
        factory = psycopg.AsyncClientCursor if "client_cursor" in kind else None
        connection = await psycopg.AsyncConnection.connect(url, cursor_factory=factory, **options)
        await stack.enter_async_context(connection)
    else:
        factory = psycopg.RawCursor if "raw_cursor" in kind else None
        connection = stack.enter_context(psycopg.connect(url, cursor_factory=factory, **options))
    if has_codecs:
        replace_dumpers(connection)
    return connection


def configure_django(variant, url, **others):
    """Set up Django. `others` are further aliases, as their differences from the default one."""
    import django
    from django.conf import settings
    from django.db.backends.signals import connection_created

    def customize(connection, **_):
        if variant != "psycopg2":
            connection.connection.adapters.register_dumper(bytes, _ReplacingDumper)

    if variant == "psycopg2":  # Django takes it only if it cannot import psycopg
        sys.modules["psycopg"] = None
        import django.db.backends.postgresql.base

        sys.modules["psycopg"] = psycopg
    parts = urlsplit(url)
    alias = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": parts.path[1:],
        "USER": parts.username,
        "PASSWORD": parts.password,
        "HOST": parts.hostname,
        "PORT": parts.port,
        "OPTIONS": {"server_side_binding": variant == "server_side_binding"},
    }
    databases = {name: alias | changes for name, changes in others.items()}
    settings.configure(DATABASES={"default": alias, **databases})
    django.setup()
    connection_created.connect(customize)


async def send_with_django(variant, url, servers, mode, topic, seed):
    configure_django(variant, url)
    from django.db import connection, transaction

    from syncpoint.django import participant

    @transaction.atomic
    def send_on_connection():
        events = Kafka("events", servers, outbox=participant(name="ledger")).blocking
        list(send_records(events, topic, generate_records(seed), connection=connection))

    if mode == "connection":
        await asyncio.to_thread(send_on_connection)
        return
    sender = Sender(participant(name="ledger"), servers, mode)
    async with sender.coordinator:
        await sender.run(lambda events: send_records(events, topic, generate_records(seed)))


if __name__ == "__main__":
    asyncio.run(send_with_django(*sys.argv[1:]))
