"""A handler can use its transaction like any other, although that also advances the position."""

from __future__ import annotations

import asyncio
import subprocess
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress

import psycopg
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.exc import DBAPIError
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from syncpoint import Sagas
from syncpoint.coordinator.transaction.context import current
from syncpoint.postgres import PostgreSQL
from tests.support.held_resources import until_nothing_held
from tests.support.marks import long, long_except
from tests.support.participants.kafka.consuming import ConsumedTopic, ConsumingService
from tests.support.waiting import until

DRIVERS = ["psycopg_async", "asyncpg", "psycopg", "psycopg2"]


class Base(DeclarativeBase):
    pass


class Handled(Base):
    __tablename__ = "handled"
    id: Mapped[int] = mapped_column(primary_key=True)
    number: Mapped[int]


@pytest.mark.parametrize("level", [long("REPEATABLE READ"), "SERIALIZABLE"])
async def test_handler_sets_isolation_level(broker, stock_database, level):
    orders = ConsumedTopic(broker, stock_database, 4)
    calls = Counter()

    async def handle(record):
        calls[record.value] += 1
        connection = await service.database.connection()
        await connection.execute(f"SET TRANSACTION ISOLATION LEVEL {level}")
        await service.handle(record)

    await orders.produce(range(40))
    async with ConsumingService(orders) as service:
        async with service.running(handle, concurrency=4, attempts=1):
            await orders.expect(range(40))
        await until_nothing_held(service.coordinator)
    assert level == "SERIALIZABLE" or calls.total() == 40


async def test_savepoints_on_enlisted_connection_keep_the_position(orders, service):
    async def handle(record):
        await service.database.enlist(own)
        await own.execute("SAVEPOINT in_handler")
        await service.handle(record)
        await own.execute("ROLLBACK TO in_handler")
        await service.handle(record)
        await own.execute("SAVEPOINT in_callback")
        await service.handle(record)
        current().before_commit(lambda: own.execute("ROLLBACK TO in_callback"))

    await orders.produce(range(3))
    async with await psycopg.AsyncConnection.connect(orders.url) as own, service.running(handle):
        await orders.expect(range(3))
    assert orders.read_positions() == {0: 3}


async def test_sagas_start_only_for_committed_records(orders):
    service = ConsumingService(orders)
    sagas = Sagas(service.coordinator)
    shipped = set()

    @sagas.saga
    async def ship(number: int) -> None:
        shipped.add(number)

    async def handle(record):
        await ship.start(record.offset)
        await service.handle(record)
        if record.offset == 1:
            raise ValueError

    await orders.produce(range(3))
    async with service, service.running(handle, attempts=1):
        await orders.expect([0, 2])
        await until(lambda: {0, 2} <= shipped)
    assert shipped == {0, 2}


@pytest.mark.parametrize("auto_enlist", [long(False), "strict"])
@pytest.mark.parametrize("driver", long_except(DRIVERS, "asyncpg", "psycopg2"))
async def test_sqlalchemy_needs_one_connection(broker, stock_database, caplog, driver, auto_enlist):
    """Record 2 raises, record 3 swallows an error, and record 5 does not use the database."""
    orders = ConsumedTopic(broker, stock_database, 2)
    blocking = "async" not in driver
    url = orders.url.replace("postgresql", f"postgresql+{driver}")
    engine = (create_engine if blocking else create_async_engine)(url, pool_size=1, max_overflow=0)
    database = PostgreSQL("shop", engine, auto_enlist=auto_enlist, pool_size=1)
    service = ConsumingService(orders, database)

    def write(session, record):
        session.add(Handled(number=int(record.value)))
        if auto_enlist:
            session.commit()
        if record.value == b"2":
            raise ValueError("100%s '")
        if record.value == b"3":
            with suppress(DBAPIError):
                session.execute(text("SELECT CAST('ada-lovelace' AS int)"))

    async def handle(record):
        if record.value == b"5":
            return
        await service.events.send("receipts", record.value)
        if auto_enlist:
            async with AsyncSession(engine) as session:
                await session.run_sync(write, record)
        else:
            await (await database.session()).run_sync(write, record)

    def handle_blocking(record):
        if record.value == b"5":
            return
        service.events.blocking.send("receipts", record.value)
        if auto_enlist:
            with Session(engine) as session:
                write(session, record)
        else:
            write(database.blocking.session(), record)

    options = {"blocking": blocking, "attempts": 1, "concurrency": 2, "records_per_transaction": 2}
    await orders.produce(range(8), headers=[("a", b"'%s"), ("b", None)])
    async with AsyncExitStack() as stack:
        (stack.callback if blocking else stack.push_async_callback)(engine.dispose)
        await stack.enter_async_context(service)
        async with service.running(handle_blocking if blocking else handle, **options):
            await until(lambda: orders.read_positions() == {0: 4, 1: 4})
        await until_nothing_held(service.coordinator)
    dead = orders.query("SELECT value, header_values FROM syncpoint_dead_letter ORDER BY value")
    assert dead == [(b"2", [b"'%s", None]), (b"3", [b"'%s", None])]
    await orders.expect([0, 1, 4, 6, 7])
    sent = orders.query("SELECT value FROM syncpoint_outbox ORDER BY value")
    assert [int(value) for (value,) in sent] == [0, 1, 4, 6, 7]
    assert "ada-lovelace" not in caplog.text


async def test_session_that_is_left_in_a_savepoint_keeps_the_position(orders):
    engine = create_async_engine(orders.url.replace("postgresql", "postgresql+psycopg"))
    service = ConsumingService(orders, PostgreSQL("shop", engine, auto_enlist="strict"))
    sessions = []

    async def handle(record):
        session = AsyncSession(engine, join_transaction_mode="create_savepoint")
        sessions.append(session)
        session.add(Handled(number=-1))
        await session.flush()
        await session.rollback()
        session.add(Handled(number=record.offset))
        await session.commit()
        await session.execute(text("SELECT 1"))

    await orders.produce(range(3))
    async with service, service.running(handle):
        await orders.expect(range(3))
    await engine.dispose()
    assert orders.read_positions() == {0: 3}


@pytest.mark.parametrize("connections", ["persistent", long("per-record"), long("pool")])
async def test_django_connections_are_cleaned_up(orders, pytestconfig, connections):
    await orders.produce(range(7))
    arguments = [orders.url, orders.log, orders.servers, orders.topic, connections]
    command = [sys.executable, "-m", f"{__package__}.django_consumer", *arguments]
    await asyncio.to_thread(subprocess.run, command, cwd=pytestconfig.rootpath, check=True)
    assert orders.read_handled() == [0, 1, 3, 5, 6]
    dead = orders.query("SELECT record_offset FROM syncpoint_dead_letter ORDER BY 1")
    assert dead == [(2,), (4,)]
