"""A service that updates orders and announces them, and a race between two of its requests."""

from __future__ import annotations

import asyncio
import inspect
import threading
from contextlib import asynccontextmanager

import httpx
from fastapi import FastAPI
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from syncpoint import Coordinator
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.kafka import Kafka
from syncpoint.postgres import PostgreSQL
from tests.support.closed_port import CLOSED_ADDRESS
from tests.support.participants.http.services import serving
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.postgres import gids, query
from tests.support.waiting import PATIENCE, until, until_blocking

ORDERS = """
CREATE TABLE orders (
    id int PRIMARY KEY,
    status text NOT NULL,
    note text UNIQUE,
    CHECK (status <> 'shipped' OR note IS NOT NULL)
);
INSERT INTO orders VALUES (1, 'new', NULL), (2, 'new', 'taken')
"""

UPDATE_ORDER = ["cancelled", "paid"]
"""The order in which the requests of `OrderService.race` update the row."""

SEND_ORDER = ["paid", "cancelled"]
"""The order in which they call `send`."""

_SECRET = "a secret that the two services of this test share"


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)
    status: Mapped[str]
    note: Mapped[str | None]


class OrderService:
    """A coordinator with one database, which holds the orders and the outbox."""

    def __init__(self, database, *, ordered, engine=None, log="memory:", others=()):
        self.database = database
        self.engine = engine
        options = {} if ordered else {"ordered": False}
        self.events = Kafka("events", CLOSED_ADDRESS, outbox=database, **options)
        self.coordinator = Coordinator(
            log,
            cluster="shop",
            participants=[database, self.events, *others],
        )
        self.http = None
        self._is_paused = threading.Event()
        self._may_continue = threading.Event()

    def transaction(self):
        return self.coordinator.transaction(timeout=PATIENCE)

    @asynccontextmanager
    async def session(self, **options):
        """Yield the application's own session, in a new transaction."""
        async with self.transaction(), AsyncSession(self.engine, **options) as session:
            yield session

    async def send(self, value, key="1"):
        await self.events.send("orders", value.encode(), key=key.encode())

    def send_blocking(self, value):
        self.events.blocking.send("orders", value.encode(), key=b"1")

    async def call(self, path):
        """Call the other service of `open_caller`."""
        (await self.http.post(path)).raise_for_status()

    async def race(self, request):
        """Run `request(self, "paid")`, and all of `request(self, "cancelled")` while it pauses."""
        self._is_paused.clear()
        self._may_continue.clear()
        first = asyncio.create_task(self._run(request, "paid"))
        try:
            await until(lambda: self._is_paused.is_set() or first.done())
            await self._run(request, "cancelled")
        finally:
            self._may_continue.set()
            await first

    async def _run(self, request, status):
        if inspect.iscoroutinefunction(request):
            await request(self, status)
        else:
            transactional = self.coordinator.transactional(timeout=PATIENCE)
            await asyncio.to_thread(transactional(request), self, status)

    async def pause(self):
        await asyncio.to_thread(self.pause_blocking)

    def pause_blocking(self):
        """Hold the first request of a race until the second has committed."""
        if not self._is_paused.is_set():
            self._is_paused.set()
            until_blocking(self._may_continue.is_set)


@asynccontextmanager
async def open_service(url, driver="psycopg", *, auto_enlist="strict", **options):
    """Yield an open `OrderService` on a SQLAlchemy engine."""
    is_blocking = driver == "psycopg2"
    engine = (create_engine if is_blocking else create_async_engine)(sqlalchemy_url(url, driver))
    database = PostgreSQL("shop", engine, auto_enlist=auto_enlist)
    service = OrderService(database, engine=engine, **options)
    try:
        async with service.coordinator:
            yield service
    finally:
        if is_blocking:
            engine.dispose()
        else:
            await engine.dispose()


@asynccontextmanager
async def open_caller(url, **options):
    """Yield a service that can `call` a second one, which uses the same database and outbox."""
    async with open_service(url, **options) as callee:
        app = FastAPI()
        app.add_middleware(TransactionMiddleware, coordinator=callee.coordinator, secret=_SECRET)
        joined = callee.coordinator.transactional(propagation="mandatory")

        @app.post("/nothing")
        @joined
        async def do_nothing():
            pass

        @app.post("/send/{status}")
        @joined
        async def send(status: str):
            await callee.send(status)

        @app.post("/update/{status}")
        @joined
        async def update(status: str):
            async with AsyncSession(callee.engine) as session:
                await assign_status(session, status)
                await callee.send(status)
                await caller.pause()
                await session.commit()

        async with serving(app) as address:
            services = Services("services", [address], secret=_SECRET)
            http = httpx.AsyncClient(
                transport=services.transport(), base_url=address, trust_env=False, timeout=PATIENCE
            )
            async with open_service(url, others=[services], **options) as caller, http:
                caller.http = http
                yield caller


async def assign_status(session, status, order_id=1):
    """Change an order in the session without flushing it, and return the order."""
    order = await session.get(Order, order_id)
    order.status = status
    return order


async def assign_then_send(shop, status, **options):
    """Run the usual request, whose UPDATE follows `send` because the session delays it."""
    async with shop.session(**options) as session:
        await assign_status(session, status)
        await shop.send(status)
        await shop.pause()
        await session.commit()


async def read_outbox(url, table="syncpoint_outbox"):
    """Return the committed records' values by id, which is the order of publication."""
    await until(lambda: not gids(url))
    return [value.decode() for (value,) in query(url, f"SELECT value FROM {table} ORDER BY id")]


def read_status(url):
    return query(url, "SELECT status FROM orders WHERE id = 1")[0][0]
