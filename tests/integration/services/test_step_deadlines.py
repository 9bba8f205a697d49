"""A service that a step calls has the step's deadline, and may wait that long for a lock."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Sagas, TransactionAborted
from tests.support.held_clock import clock_held
from tests.support.participants.http.services import Shop
from tests.support.participants.postgres.time_limits import NO_IDLE_TIMEOUT, server_limit
from tests.support.servers.postgres import query
from tests.support.waiting import until

STEP_TIMEOUT = 10
LOCK_TIMEOUT = "SELECT setting::float / 1000 FROM pg_settings WHERE name = 'lock_timeout'"


async def test_callee_may_wait_for_lock_until_step_times_out(shop: Shop) -> None:
    sagas = Sagas(shop.coordinator)

    @shop.payments.app.post("/limits")
    async def read_limits() -> tuple[float, float]:
        async with shop.payments.coordinator.transaction() as transaction:
            connection = await shop.payments.ledger.connection()
            (lock_timeout,) = await (await connection.execute(LOCK_TIMEOUT)).fetchone()
            return lock_timeout, transaction.deadline - asyncio.get_running_loop().time()

    @sagas.step(transactional=True, pivot=True, timeout=STEP_TIMEOUT)
    async def call() -> list[float]:
        with clock_held():
            return list((await shop.client.post("/limits")).json())

    @sagas.saga
    async def measure() -> list[float]:
        return await call()

    lock_timeout, remaining = await measure()
    assert remaining <= STEP_TIMEOUT + 2
    assert lock_timeout > remaining


async def test_overdue_branch_of_callee_ends(shop: Shop) -> None:
    was_freed = asyncio.Event()

    async def hold_row() -> None:
        with server_limit(3):
            connection = await shop.payments.ledger.connection()
            await connection.execute(NO_IDLE_TIMEOUT)
        await connection.execute("UPDATE account SET balance = 0")
        await until(lambda: query(shop.databases[1], "TABLE account FOR UPDATE SKIP LOCKED"))
        was_freed.set()

    shop.payments.before = hold_row
    with pytest.raises(TransactionAborted):
        async with shop.coordinator.transaction(timeout=30):
            await shop.take()
            await shop.call()
    assert was_freed.is_set()
    assert await shop.settled() == (100, 100)
