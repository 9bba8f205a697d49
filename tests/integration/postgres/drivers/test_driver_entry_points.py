"""Barrier steps, `rolled_back` and unenlisted writes with engines on asyncpg and psycopg2."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.testing import rolled_back, rolled_back_blocking
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.barriers import balance
from tests.support.participants.postgres.clients import open_client
from tests.support.participants.postgres.engines import OTHER_DRIVERS, DriverApplication
from tests.support.servers.postgres import gids

ASSERT_TAKEN = "SELECT 1 / (100 - balance) FROM account WHERE id = 'alice'"


@pytest.fixture(params=OTHER_DRIVERS)
async def application(request, database):
    application = DriverApplication(request.param)
    application.accounts = application.participant("accounts", database)
    application.coordinator = Coordinator(
        "memory:",
        cluster="bank",
        participants=[application.accounts],
    )
    yield application
    await application.close()


async def test_rolled_back_discards_the_work_of_joined_functions(application, database):
    coordinator, accounts = application.coordinator, application.accounts

    def run_blocking():
        with rolled_back_blocking(coordinator):
            for statement in (TAKE, ASSERT_TAKEN):
                coordinator.transactional(application.execute_blocking)(accounts, statement)

    async with coordinator:
        if application.is_blocking:
            await asyncio.to_thread(run_blocking)
        else:
            async with rolled_back(coordinator):
                for statement in (TAKE, ASSERT_TAKEN):
                    await coordinator.transactional(application.execute)(accounts, statement)
        assert (balance(database), gids(database)) == (100, [])
        await application.run(coordinator, lambda: [(accounts, TAKE)])
    assert balance(database) == 99


async def test_barrier_step_that_fails_after_its_commit_runs_once(application, database):
    sagas = Sagas(application.coordinator)
    kind = "psycopg2 Session" if application.is_blocking else "asyncpg pool"

    async def withdraw():
        async with (
            open_client(kind, database) as client,
            client.enter(sagas.barrier(client.target)) as row,
        ):
            await client.execute(TAKE)
            row.result(7)
        raise ConnectionResetError

    @sagas.step(barrier=application.accounts, harmless=True, attempts=2, backoff=0.01)
    async def take() -> int:
        return await withdraw()

    @sagas.saga
    async def order() -> int:
        return await take()

    async with application.coordinator:
        await application.accounts.barriers.create()
        assert await order() == 7
    assert balance(database) == 99
