"""An application on each kind of object that `connection=` accepts.

Tests are coroutines, which call a synchronous object directly.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager
from inspect import isawaitable

from sqlalchemy import text
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker
from sqlalchemy.orm import scoped_session, sessionmaker

from syncpoint import Coordinator, Settings
from syncpoint.kafka import Kafka
from syncpoint.participants.local.connections import run_blocking
from syncpoint.postgres import PostgreSQL
from tests.integration.kafka import record_senders
from tests.support.participants.kafka.outbox import UNREACHABLE_BROKER
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.waiting import PATIENCE

DRIVERS = ("psycopg-sync", "psycopg-async", "psycopg2-sync", "asyncpg-async")
SESSIONS = tuple(f"{driver}-session" for driver in DRIVERS)
ORM_KINDS = (
    *SESSIONS,
    *(f"{driver}-core" for driver in DRIVERS),
    "psycopg2-sync-scoped",
    "asyncpg-async-scoped",
    "psycopg-sync-flask",
)
CALLERS = (*DRIVERS, "psycopg-async-client_cursor", "psycopg-sync-raw_cursor", *ORM_KINDS)


async def resolve(result):
    return await result if isawaitable(result) else result


async def enter(stack, manager):
    if hasattr(manager.__class__, "__aenter__"):
        return await stack.enter_async_context(manager)
    return stack.enter_context(manager)


class Caller:
    """An application with one connection or session. Its coordinator is not open."""

    def __init__(self, kind, connection, database, ordered=False):
        self.kind = kind
        self.connection = connection
        self.database = database
        self.is_async = "-async" in kind
        self.kafka = Kafka("events", UNREACHABLE_BROKER, outbox=database, ordered=ordered)
        self.events = self.kafka if self.is_async else self.kafka.blocking

    def create_coordinator(self, *others, **settings):
        participants = [self.database, self.kafka, *others]
        return Coordinator(
            "memory:", cluster="shop", participants=participants, settings=Settings(**settings)
        )

    async def send(self, *arguments, topic="orders", **options):
        sending = self.events.send(topic, *arguments, connection=self.connection, **options)
        return await resolve(sending)

    async def send_batch(self, batch):
        sending = self.events.send_batch(batch, "orders", partition=0, connection=self.connection)
        return await resolve(sending)

    async def execute(self, statement):
        if self.kind == "psycopg2-sync" or self.kind.startswith("django"):
            with self.connection.cursor() as cursor:
                cursor.execute(statement)
        else:
            clause = text(statement) if self.kind in ORM_KINDS else statement
            await resolve(self.connection.execute(clause))

    def _begin(self, is_nested):
        if self.kind.startswith("django"):
            from django.db.transaction import atomic

            return atomic()
        if self.kind in ORM_KINDS:
            return self.connection.begin_nested() if is_nested else self.connection.begin()
        if self.kind == "psycopg2-sync":
            return self._savepoint_in_sql() if is_nested else self.connection
        return self.connection.transaction()

    @asynccontextmanager
    async def _savepoint_in_sql(self):
        await self.execute("SAVEPOINT nested")
        try:
            yield
        except Exception:
            await self.execute("ROLLBACK TO nested")
            raise

    @asynccontextmanager
    async def transaction(self, *, is_nested=False):
        async with AsyncExitStack() as stack:
            await enter(stack, self._begin(is_nested))
            yield

    @property
    def database_api(self):
        return self.database if self.is_async else self.database.blocking

    async def enlist_driver(self):
        """Enlist a driver's connection. The ORMs join by themselves."""
        if self.kind not in (*ORM_KINDS, "django"):
            await resolve(self.database_api.enlist(self.connection))

    async def run_global(self, body, *others, **settings):
        """Run a coroutine function in a transaction of a new coordinator, with the object's API."""
        coordinator = self.create_coordinator(*others, **settings)

        def run():
            with coordinator.blocking, coordinator.blocking.transaction(timeout=PATIENCE):
                return run_blocking(body())

        if not self.is_async:
            return run() if self.kind == "django" else await asyncio.to_thread(run)
        async with coordinator, coordinator.transaction(timeout=PATIENCE):
            return await body()


@asynccontextmanager
async def open_caller(kind, url, *, ordered=False, has_codecs=False, auto_enlist=False, **options):
    """Yield a `Caller` of one of `CALLERS`. The options are those of the driver's `connect`."""
    async with AsyncExitStack() as stack:
        if has_codecs:
            stack.enter_context(record_senders.replace_psycopg2_adapters())
        if kind not in ORM_KINDS:
            connection = await record_senders.connect(stack, kind, url, has_codecs, options)
            yield Caller(kind, connection, PostgreSQL("ledger", url), ordered)
            return
        if kind.endswith("flask"):
            extension = open_flask(stack, url, options)
            engine, connection = extension.engine, extension.session
        else:
            engine = record_senders.open_engine(stack, kind, url, has_codecs, options)
        database = PostgreSQL("ledger", engine, auto_enlist=auto_enlist)
        if not kind.endswith("flask"):
            connection = await _open_on_engine(stack, kind, engine)
        yield Caller(kind, connection, database, ordered)


def open_flask(stack, url, options, **binds):
    import flask
    from flask_sqlalchemy import SQLAlchemy

    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = sqlalchemy_url(url, "psycopg")
    app.config["SQLALCHEMY_BINDS"] = binds
    extension = SQLAlchemy(app, engine_options={"connect_args": options})
    with app.app_context():
        for engine in extension.engines.values():
            stack.callback(engine.dispose)
    stack.enter_context(app.app_context())
    return extension


async def _open_on_engine(stack, kind, engine):
    if kind.endswith("core"):
        return await enter(stack, engine.connect())
    is_async = "-async" in kind
    factory = (async_sessionmaker if is_async else sessionmaker)(engine)
    if kind.endswith("session"):
        return await enter(stack, factory())
    scoped = (async_scoped_session if is_async else scoped_session)(factory, lambda: "request")
    await enter(stack, scoped())
    return scoped
