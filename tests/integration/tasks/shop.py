"""A service with one function for each kind of write. Each stores a note, which `count` finds."""

from __future__ import annotations

from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import httpx
from fastapi import FastAPI
from sqlalchemy import create_engine, insert, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from syncpoint import Coordinator, Sagas
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.outbox.table import ORDERED_DEFINITION
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.http.services import SECRET, serving
from tests.support.servers.postgres import new_database, query

INSERT = "INSERT INTO note (text) VALUES (%s)"


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Shop:
    """`write_async` and `write_sync` map the kinds of write to their functions."""

    def __init__(self, urls, called_url, called_app, others):
        self.urls = urls
        self.url = called_url
        self.app = called_app
        self.async_engine = create_async_engine(urls["async"].replace("://", "+psycopg://"))
        self.asyncpg_engine = create_async_engine(urls["asyncpg"].replace("://", "+asyncpg://"))
        self.sync_engine = create_engine(urls["sync"].replace("://", "+psycopg://"))
        self.sessions = async_sessionmaker(self.async_engine)
        self.main = PostgreSQL("main", urls["main"])
        self.raw = PostgreSQL("raw", urls["raw"])
        self.events = Kafka("events", CLOSED_ADDRESS, mode="outbox", outbox=self.raw)
        services = Services("services", [called_url], secret=SECRET)
        participants = [
            self.main,
            self.raw,
            PostgreSQL("async", self.async_engine, auto_enlist="strict"),
            PostgreSQL("asyncpg", self.asyncpg_engine, auto_enlist="strict"),
            PostgreSQL("sync", self.sync_engine, auto_enlist="strict"),
            self.events,
            services,
            *others,
        ]
        self.coordinator = Coordinator(urls["main"], cluster="shop", participants=participants)
        self.sagas = Sagas(self.coordinator)
        self.client = httpx.AsyncClient(transport=services.transport(), base_url=called_url)
        self.sync_client = httpx.Client(
            transport=services.blocking.transport(), base_url=called_url
        )
        self._enqueued = []
        self._define_writes()
        self.app.add_middleware(TransactionMiddleware, coordinator=self.coordinator, secret=SECRET)
        self.app.post("/note")(self.coordinator.transactional(self.write_in_called_service))

    def _define_writes(self):
        transactional = self.coordinator.transactional

        @self.sagas.saga
        async def async_saga(text: str) -> None:
            pass

        @self.sagas.saga
        def sync_saga(text: str) -> None:
            pass

        async def enqueue(text):
            self._enqueued.append((text, (await async_saga.enqueue(text)).id))

        self.write_async = {
            "connection": self.write_on_connection,
            "session": self.write_in_session,
            "object": self.add_object,
            "asyncpg": self.write_on_asyncpg,
            "outbox": lambda text: self.events.send("notes", text.encode()),
            "saga": enqueue,
            "nested": transactional(self.write_on_connection),
            "http": self.call_service,
        }
        self.write_sync = {
            "connection": self.write_on_blocking_connection,
            "session": self.write_in_sync_session,
            "outbox": lambda text: self.events.blocking.send("notes", text.encode()),
            "saga": lambda text: self._enqueued.append((text, sync_saga.enqueue(text).id)),
            "nested": transactional(self.write_on_blocking_connection),
            "http": lambda text: self.sync_client.post("/note", params={"text": text}),
        }

    async def write_on_connection(self, text):
        await (await self.raw.connection()).execute(INSERT, (text,))

    def write_on_blocking_connection(self, text):
        self.raw.blocking.connection().execute(INSERT, (text,))

    async def write_in_session(self, text):
        async with self.sessions.begin() as session:
            await session.execute(insert(Note).values(text=text))

    async def read_in_session(self):
        async with self.sessions.begin() as session:
            await session.scalars(select(Note))

    async def add_object(self, text):
        async with self.sessions.begin() as session:  # SQLAlchemy flushes in a task of its own
            session.add(Note(text=text))

    async def write_on_asyncpg(self, text):
        async with self.asyncpg_engine.begin() as connection:
            await connection.execute(insert(Note).values(text=text))

    def write_in_sync_session(self, text):
        with sessionmaker(self.sync_engine).begin() as session:
            session.add(Note(text=text))

    async def call_service(self, text):
        (await self.client.post("/note", params={"text": text})).raise_for_status()

    async def write_in_called_service(self, text: str):
        await self.write_on_connection(text)

    async def count(self):
        """Return how often each note is stored."""
        rows = [row for url in self.urls.values() for row in query(url, "SELECT text FROM note")]
        rows += query(self.urls["raw"], "SELECT encode(value, 'escape') FROM syncpoint_outbox")
        started = {saga.id for saga in await self.sagas.list(limit=1000)}
        rows += [(text,) for text, id in self._enqueued if id in started]
        return Counter(text for (text,) in rows)


@asynccontextmanager
async def open_shop(server, *, others=(), define=lambda shop: None):
    """Yield a shop that also serves its own `app`. `define` may add sagas and routes."""
    urls = {name: new_database(server) for name in ("main", "raw", "async", "asyncpg", "sync")}
    for url in urls.values():
        query(url, "CREATE TABLE note (id serial PRIMARY KEY, text text)")
    query(urls["raw"], ORDERED_DEFINITION.create_sql)
    app = FastAPI()
    async with AsyncExitStack() as stack:
        shop = Shop(urls, await stack.enter_async_context(serving(app)), app, others)
        define(shop)
        stack.callback(shop.sync_engine.dispose)
        stack.push_async_callback(shop.async_engine.dispose)
        stack.push_async_callback(shop.asyncpg_engine.dispose)
        stack.enter_context(shop.sync_client)
        await stack.enter_async_context(shop.client)
        await stack.enter_async_context(shop.coordinator)
        yield shop


def add_passing_middleware(app):
    """Make Starlette run each endpoint in another task than its request."""

    @app.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)

    app.user_middleware.reverse()  # inside the transaction's
