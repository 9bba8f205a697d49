"""The round trips and log writes that each kind of step costs."""

from __future__ import annotations

from collections import Counter

import psycopg
import pytest

from syncpoint import Coordinator, Sagas
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.clients import Client, open_client
from tests.support.round_trips import RoundTripCounter, count_calls

DEPOSIT = "UPDATE account SET balance = balance + 1 WHERE id = 'alice'"
STEPS = 2
WARM_UP_CALLS = 6
"""Enough to open the connections, and for psycopg to prepare the statement."""


@pytest.fixture
def counter():
    with RoundTripCounter() as counter:
        yield counter


@pytest.fixture
def url(counter, database):
    return counter.url(database)


class StepCostMeter:
    """Runs sagas of `STEPS` equal steps, and counts their cost."""

    def __init__(self, url, tmp_path):
        self.accounts = PostgreSQL("accounts", url)
        self.coordinator = Coordinator(
            f"sqlite:///{tmp_path}/log.db", cluster="shop", participants=[self.accounts]
        )
        self.sagas = Sagas(self.coordinator)

    async def assert_cost(self, counter, step, *, round_trips, decisions=0):
        """Check the cost of a step. Each also appends one journal entry, as does the start."""

        @self.sagas.saga
        async def order() -> None:
            for _ in range(STEPS):
                await step()

        async with self.coordinator:
            await self.accounts.barriers.create()
            for _ in range(WARM_UP_CALLS):
                await order()
            count = await counter.count(order, expected=STEPS * round_trips)
            assert STEPS <= count <= STEPS * round_trips, counter.describe()
            writes = count_calls(
                self.coordinator._require_engine().log, "start_saga", "append", "propose"
            )
            await order()
        assert writes == Counter(start_saga=1, append=STEPS, propose=STEPS * decisions)


@pytest.fixture
def shop(url, tmp_path):
    return StepCostMeter(url, tmp_path)


def define_barrier_step(shop, client):
    @shop.sagas.step(barrier=shop.accounts, harmless=True)
    async def deposit() -> int:
        async with client.enter(shop.sagas.barrier(client.target)) as row:
            await client.execute(DEPOSIT)
            row.result(1)
        return 1

    return deposit


async def test_plain_step_adds_no_round_trip(shop, url, counter):
    @shop.sagas.step(harmless=True)
    async def deposit() -> None:
        await connection.execute(DEPOSIT)

    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as connection:
        await shop.assert_cost(counter, deposit, round_trips=1)


@pytest.mark.parametrize("autocommit", [True, False])
async def test_barrier_step_round_trips_on_psycopg(shop, url, counter, autocommit):
    async with await psycopg.AsyncConnection.connect(url, autocommit=autocommit) as connection:
        step = define_barrier_step(shop, Client("psycopg async", connection))
        await shop.assert_cost(counter, step, round_trips=3 if autocommit else 4)


@pytest.mark.parametrize("kind", ["asyncpg", "psycopg2", "psycopg AsyncSession"])
async def test_barrier_step_round_trips_on_other_libraries(shop, url, counter, kind):
    async with open_client(kind, url) as client:
        await shop.assert_cost(counter, define_barrier_step(shop, client), round_trips=5)


async def test_transactional_step_round_trips(shop, counter):
    @shop.sagas.step(transactional=True, harmless=True)
    async def deposit() -> None:
        await (await shop.accounts.connection()).execute(DEPOSIT)

    await shop.assert_cost(counter, deposit, round_trips=3, decisions=1)
