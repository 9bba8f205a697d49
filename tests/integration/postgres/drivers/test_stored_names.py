"""The barrier and fence tables store exact names and results, whatever the session's settings."""

from __future__ import annotations

from contextlib import AsyncExitStack

import pytest

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from tests.support.marks import long_except
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.barriers import EARLIER, SECONDS, accounts
from tests.support.participants.postgres.clients import open_client
from tests.support.participants.postgres.drivers import Client
from tests.support.participants.postgres.string_settings import (
    FRAGMENTS,
    SETTINGS,
    database_defaults,
)
from tests.support.servers.postgres import query

__all__ = ["accounts"]

NAME = "".join(filter(str.isprintable, FRAGMENTS))
RESULT = bytes(range(256))


@pytest.fixture(params=long_except(SETTINGS, "old_syntax"))
def url(request, database):
    with database_defaults(database, SETTINGS[request.param]):
        yield database


@pytest.mark.parametrize("kind", ["asyncpg", "psycopg2", "psycopg Session"])
async def test_barrier_stores_the_exact_step_and_result(url, accounts, kind):
    async def run_step(client):
        row = BarrierRow(EARLIER, NAME, "step")
        barrier = await accounts.barriers.barrier(row, timeout=SECONDS)
        async with client.enter(barrier(client.target)) as effect:
            effect.result(RESULT)

    async with open_client(kind, url) as client:
        await run_step(client)
        with pytest.raises(OperationAlreadyFinished) as repeated:
            await run_step(client)
    assert repeated.value.result == RESULT
    stored = query(url, "SELECT convert_to(step, 'UTF8'), result FROM syncpoint_barrier")
    assert stored == [(NAME.encode(), RESULT)]


@pytest.mark.parametrize("kind", ["asyncpg", "psycopg2", "psycopg-engine"])
async def test_fence_stores_the_exact_lock_name(url, second_database, kind):
    query(url, "DROP TABLE IF EXISTS syncpoint_fence")
    client = Client(kind, url)
    bank = Bank((url, second_database), (client.target, second_database))
    async with AsyncExitStack() as stack, bank.coordinator:
        stack.push_async_callback(client.close)
        await bank.accounts._fences.create()
        async with bank.coordinator.lock(NAME) as lock:
            await client.transfer(bank, TAKE, lock=lock)
    assert query(url, "SELECT convert_to(name, 'UTF8') FROM syncpoint_fence") == [(NAME.encode(),)]
