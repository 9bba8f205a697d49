"""I15 on real servers: hung threads and a silent database leave the other transactions working."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from sqlalchemy import text

from syncpoint import Coordinator, Sagas, Settings, TransactionAborted
from syncpoint.postgres import PostgreSQL
from tests.support.deadlines import expire
from tests.support.proxy import Proxy
from tests.support.servers.postgres import query
from tests.support.waiting import until

INSERT = "INSERT INTO entry (note) VALUES (gen_random_uuid())"


async def insert(coordinator, participant):
    async with coordinator.transaction():
        await (await participant.connection()).execute(INSERT)


async def test_hung_thread_returns_its_slot_and_connection_at_the_deadline(database):
    accounts = PostgreSQL("accounts", database, pool_size=1)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])
    may_return = threading.Event()
    begun = []

    def hang():
        with coordinator.blocking.transaction() as transaction:
            accounts.blocking.connection().execute(INSERT)
            begun.append(transaction)
            may_return.wait()

    async with coordinator:
        hung = asyncio.create_task(asyncio.to_thread(hang))
        try:
            await until(lambda: begun)
            expire(begun[0])
            await insert(coordinator, accounts)
        finally:
            may_return.set()
        with pytest.raises(TransactionAborted):
            await hung
    assert query(database, "SELECT count(*) FROM entry") == [(1,)]


async def test_steps_on_a_silent_database_leave_a_slot_for_another_database(
    database, second_database, postgres_server
):
    async with Proxy(postgres_server.port) as proxy:
        accounts = PostgreSQL("accounts", proxy.url(database), pool_size=4)
        ledger = PostgreSQL("ledger", second_database)
        coordinator = Coordinator(
            "memory:",
            cluster="shop",
            participants=[accounts, ledger],
            settings=Settings(drain_timeout=0.1),  # timing: the steps never finish
        )
        sagas = Sagas(coordinator)

        @sagas.step(transactional=True, pivot=True, timeout=200)
        async def book() -> None:
            await insert(coordinator, accounts)

        @sagas.saga
        async def bill() -> None:
            await book()

        async with coordinator:
            await insert(coordinator, ledger)
            proxy.black_hole()
            for _ in range(30):
                await bill.start()
            await until(lambda: coordinator._require_engine().limiter.waiting > 20)
            for _ in range(10):
                await insert(coordinator, ledger)
    assert query(second_database, "SELECT count(*) FROM entry") == [(11,)]


async def test_first_session_does_not_need_the_default_executor(database):
    accounts = PostgreSQL("accounts", database)
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(1))
    may_return = threading.Event()
    async with Coordinator("memory:", cluster="shop", participants=[accounts]) as coordinator:
        hung = loop.run_in_executor(None, may_return.wait)
        try:
            async with coordinator.transaction():
                await (await accounts.session()).execute(text(INSERT))
        finally:
            may_return.set()
            await hung
    assert query(database, "SELECT count(*) FROM entry") == [(1,)]
