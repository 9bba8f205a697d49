"""Fixtures for a bank whose first database is used through asyncpg or psycopg2."""

from __future__ import annotations

import pytest

from syncpoint import Coordinator
from tests.support.marks import long_except
from tests.support.participants.postgres.bank import TAKE, Bank
from tests.support.participants.postgres.drivers import KINDS, Client
from tests.support.servers.postgres import query
from tests.support.waiting import until

OPEN_TRANSACTIONS = (
    "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() "
    "AND backend_type = 'client backend' AND xact_start IS NOT NULL AND pid <> pg_backend_pid()"
)


@pytest.fixture(params=long_except(KINDS, "asyncpg-engine", "psycopg2"))
async def client(request, database):
    client = Client(request.param, database)
    yield client
    await client.close()


@pytest.fixture
async def bank(client, database, second_database):
    bank = Bank((database, second_database), (client.target, second_database))
    if client.shape == "engine":  # let `run_alone` see the connection that `session()` uses
        copy = bank.accounts._database._sqlalchemy.pool
        copy.engine.raw_connection = lambda: copy.get_pool().connect()
    async with bank.coordinator:
        if (client.driver, client.shape) == ("psycopg2", "engine"):
            await client.transfer(bank, give=False)  # its first branch is like those of other kinds
        yield bank


async def assert_aborted_cleanly(bank, client):
    """Nothing was committed or left open, and the pool's connection serves its next users."""
    await until(
        lambda: bank.nothing_is_prepared() and not query(bank.direct[0], OPEN_TRANSACTIONS),
    )
    assert bank.balances() == (100, 100)
    await client.run_alone(TAKE)
    await client.transfer(bank, TAKE)
    assert bank.balances() == (98, 101)


def with_coordinator(bank, log, *others):
    participants = [bank.accounts, bank.ledger, *others]
    bank.coordinator = Coordinator(log, cluster="bank", participants=participants)
    return bank.coordinator
