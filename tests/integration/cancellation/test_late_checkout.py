"""A task or thread gets its connection from a busy pool after its transaction has ended."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession

from syncpoint import TransactionError
from tests.integration.cancellation.application import INSERT
from tests.integration.cancellation.victim import Declined
from tests.support.waiting import until, until_blocking


@pytest.mark.parametrize(
    ("name", "driver"), [("stock", "psycopg"), ("stock", "asyncpg"), ("mysql", "aiomysql")]
)
async def test_late_task_returns_its_connection(app, caplog, name, driver):
    coordinator = app.add_coordinator(app.add_database(name, driver, auto_enlist="strict"))
    await app.open()
    workers = []

    async def insert(number):
        async with AsyncSession(app.engine) as session, session.begin():
            await session.execute(text(INSERT.format(number)))

    async def fail_during_checkout():
        async with coordinator.transaction() as transaction:
            workers.append(asyncio.create_task(insert(1)))
            await until(lambda: transaction.has_external_connection)
            raise Declined

    async with app.engine.connect():
        with pytest.raises(Declined):
            await fail_during_checkout()
    with pytest.raises(TransactionError):
        await workers[0]

    assert app.engine.pool.checkedout() == 0
    assert [each.message for each in caplog.records if each.levelname == "ERROR"] == []
    await app.define_function(coordinator, insert)(2)
    assert [app.count_stored(1), app.count_stored(2)] == [{0}, {1}]


@pytest.mark.parametrize(("name", "driver"), [("stock", "sync-psycopg"), ("mysql", "sync-pymysql")])
async def test_late_thread_returns_its_connection(app, name, driver):
    coordinator = app.add_coordinator(app.add_database(name, driver, auto_enlist="strict"))
    await app.open()
    threads = app.enter_context(ThreadPoolExecutor(1))
    workers = []

    def insert(number):
        with app.engine.begin() as connection:
            connection.execute(text(INSERT.format(number)))

    def fail_during_checkout():
        with coordinator.blocking.transaction() as transaction:
            workers.append(threads.submit(copy_context().run, insert, 1))
            until_blocking(lambda: transaction.has_external_connection)
            raise Declined

    with app.engine.connect(), pytest.raises(Declined):
        await asyncio.to_thread(fail_during_checkout)
    with pytest.raises(TransactionError):
        await asyncio.wrap_future(workers[0])

    assert app.engine.pool.checkedout() == 0
    await asyncio.to_thread(coordinator.transactional(insert), 2)
    assert [app.count_stored(1), app.count_stored(2)] == [{0}, {1}]
