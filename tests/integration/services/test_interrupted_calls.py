"""Calls that end while the thread of their endpoint is still running."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context

import httpx
import pytest
from fastapi import Response
from sqlalchemy import NullPool, create_engine, make_url, text
from sqlalchemy.orm import Session

from syncpoint import Coordinator, TransactionError
from syncpoint.http import Services, TransactionMiddleware
from syncpoint.postgres import PostgreSQL
from tests.support.participants.http.services import SECRET, SETTINGS, Shop, serving
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize(
    ("ending", "is_decorated"),
    [
        ("deadline", True),
        ("deadline", False),
        ("cancel", True),
        ("no response", False),
        ("timeout", True),
        ("503", False),
        ("504", True),
    ],
)
async def test_endpoint_thread_stays_in_interrupted_call(ending, is_decorated, tmp_path, database):
    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    url = make_url(database).set(drivername="postgresql+psycopg")
    engine = create_engine(url, poolclass=NullPool)
    ledger = PostgreSQL("ledger", engine, auto_enlist="strict")
    callee = Coordinator(log, cluster="shop", participants=[ledger], settings=SETTINGS)
    has_started = threading.Event()
    has_responded = threading.Event()
    late_write = Future()
    workers = []

    def give(amount):
        with Session(engine) as session:
            session.execute(text("UPDATE account SET balance = balance + :n"), {"n": amount})
            session.commit()

    write = callee.transactional(give) if is_decorated else give

    def endpoint():
        has_started.set()
        has_responded.wait(PATIENCE)
        try:
            for propagation in ("requires_new", "not_supported"):
                callee.transactional(propagation=propagation)(give)(2)
            late_write.set_result(write(30))
        except Exception as error:
            late_write.set_exception(error)

    async def work_independently(interrupt):
        await until(has_started.is_set)
        interrupt()
        await until(late_write.done)
        await asyncio.to_thread(write, 1)

    async def app(scope, receive, send):
        try:
            async with asyncio.timeout(None) as inner:
                timer = send.__self__.timer if ending == "deadline" else inner
                cancel = asyncio.current_task().cancel
                interrupt = cancel if ending == "cancel" else lambda: timer.reschedule(0)
                work = work_independently(interrupt)
                workers.append(asyncio.create_task(work, context=Context()))
                await asyncio.to_thread(endpoint)
        except TimeoutError:
            if ending == "timeout":
                raise
            if ending == "503":
                await Response(status_code=503)(scope, receive, send)
        if ending == "504":
            await Response(status_code=504)(scope, receive, send)

    service = TransactionMiddleware(app, coordinator=callee, secret=SECRET)
    async with callee, serving(service) as address:
        shop = Shop(log, (database, database), None, address)
        async with shop.coordinator, shop.client:
            with suppress(TransactionError, httpx.HTTPStatusError):
                async with shop.coordinator.transaction():
                    (await shop.call()).raise_for_status()
            has_responded.set()
            await workers[0]
            assert await shop.settled() == (105, 105)
            assert isinstance(late_write.exception(), TransactionError)


async def test_simultaneous_interruptions_take_linear_work(tmp_path):
    calls = 40
    all_arrived = asyncio.Barrier(calls)
    inspected = []

    class CountingTask(asyncio.Task):
        def get_context(self):
            inspected.append(self)
            return super().get_context()

    asyncio.get_running_loop().set_task_factory(
        lambda loop, coroutine, **options: CountingTask(coroutine, loop=loop, **options)
    )

    async def app(scope, receive, send):
        await all_arrived.wait()
        await Response(status_code=504)(scope, receive, send)

    async def call():
        async with caller.transaction():
            return (await client.post(address)).status_code

    log = f"sqlite:///{tmp_path / 'syncpoint.db'}"
    callee = Coordinator(log, cluster="shop", participants=[])
    service = TransactionMiddleware(app, coordinator=callee, secret=SECRET)
    async with callee, serving(service) as address:
        services = Services("services", address, secret=SECRET)
        caller = Coordinator(log, cluster="shop", participants=[services])
        async with caller, httpx.AsyncClient(transport=services.transport()) as client:
            assert await asyncio.gather(*(call() for _ in range(calls))) == [504] * calls
    assert 0 < len(inspected) < 10 * calls
