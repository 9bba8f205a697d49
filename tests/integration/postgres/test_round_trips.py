"""The number of round trips that the caller of a transfer waits for."""

from __future__ import annotations

import asyncio

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL
from tests.integration.postgres.round_trip_fixtures import WARM_UP_CALLS, counter, log_url, urls
from tests.support.round_trips import RoundTripCounter

__all__ = ["counter", "log_url", "urls"]

ROUND_TRIPS = {"file": 4, "database": 5}
"""By location of the decision log."""
ROUND_TRIPS_WITHOUT_STATEMENT = 0
UPDATE = "UPDATE counted SET balance = balance + %s"

each_log = pytest.mark.parametrize("log", ROUND_TRIPS)


class Bank:
    """The README's transfer."""

    def __init__(self, log_url: str, urls: list[str]) -> None:
        self.accounts, self.ledger = PostgreSQL("accounts", urls[0]), PostgreSQL("ledger", urls[1])
        participants = [self.accounts, self.ledger]
        self.coordinator = Coordinator(log_url, cluster="bank", participants=participants)

    async def transfer(self) -> None:
        for database, amount in ((self.accounts, -1), (self.ledger, 1)):
            connection = await database.connection()
            await connection.execute(UPDATE, (amount,))

    async def count(self, counter: RoundTripCounter, body, **options: int) -> int:
        transactional = self.coordinator.transactional(body)
        for _ in range(WARM_UP_CALLS):
            await transactional()
        return await counter.count(transactional, **options)


@each_log
async def test_round_trips_of_transfer(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = Bank(log_url, urls)
    async with bank.coordinator:
        count = await bank.count(counter, bank.transfer, expected=ROUND_TRIPS[log])
    assert count == ROUND_TRIPS[log], counter.describe()


@each_log
def test_round_trips_of_blocking_transfer(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    databases = [PostgreSQL("accounts", urls[0]), PostgreSQL("ledger", urls[1])]
    coordinator = Coordinator(log_url, cluster="bank", participants=databases)

    @coordinator.transactional
    def transfer() -> None:
        for database, amount in zip(databases, (-1, 1), strict=True):
            database.blocking.connection().execute(UPDATE, (amount,))

    with coordinator.blocking:
        for _ in range(WARM_UP_CALLS):
            transfer()
        count = counter.count_blocking(transfer, expected=ROUND_TRIPS[log])
    assert count == ROUND_TRIPS[log], counter.describe()


@pytest.mark.parametrize("log", ["file"])
async def test_round_trips_of_branch_without_statement(
    log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = Bank(log_url, urls)

    async def connect_only() -> None:
        await bank.accounts.connection()
        await bank.ledger.connection()

    async with bank.coordinator:
        count = await bank.count(counter, connect_only, expected=ROUND_TRIPS_WITHOUT_STATEMENT)
    assert count == ROUND_TRIPS_WITHOUT_STATEMENT, counter.describe()


@pytest.mark.parametrize("log", ["file"])
async def test_counter_detects_planted_round_trip(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = Bank(log_url, urls)

    async def transfer_and_select() -> None:
        await bank.transfer()
        await (await bank.ledger.connection()).execute("SELECT 1")

    async with bank.coordinator:
        limit = ROUND_TRIPS[log]
        assert await bank.count(counter, transfer_and_select, expected=limit, attempts=3) > limit
        assert await bank.count(counter, transfer_and_select, expected=limit + 1) == limit + 1


async def test_counter_counts_parallel_requests_once(
    urls: list[str], counter: RoundTripCounter
) -> None:
    async with (
        await psycopg.AsyncConnection.connect(urls[0], autocommit=True) as first,
        await psycopg.AsyncConnection.connect(urls[1], autocommit=True) as second,
    ):

        async def select_in_parallel() -> None:
            await asyncio.gather(first.execute("SELECT 1"), second.execute("SELECT 1"))

        async def select_in_sequence() -> None:
            await first.execute("SELECT 2")
            await second.execute("SELECT 2")

        assert await counter.count(select_in_parallel, expected=1) == 1
        assert await counter.count(select_in_sequence, expected=1, attempts=2) == 2
