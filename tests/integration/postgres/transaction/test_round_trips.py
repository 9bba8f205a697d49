"""The number of round trips that the caller of a transfer waits for."""

from __future__ import annotations

import asyncio
from functools import partial

import psycopg
import pytest

from tests.integration.postgres.transaction.round_trip_fixtures import (
    WARM_UP_CALLS,
    counter,
    log_url,
    urls,
)
from tests.support.participants.postgres.bank import TwoDatabases
from tests.support.round_trips import RoundTripCounter

__all__ = ["counter", "log_url", "urls"]

ROUND_TRIPS = {"file": 4, "database": 5}
"""By location of the decision log."""
ROUND_TRIPS_WITHOUT_STATEMENT = 0
UPDATE = "UPDATE counted SET balance = balance + %s"

each_log = pytest.mark.parametrize("log", ROUND_TRIPS)


async def transfer(bank: TwoDatabases) -> None:
    """Run the statements of the README's transfer."""
    for database, amount in ((bank.accounts, -1), (bank.ledger, 1)):
        connection = await database.connection()
        await connection.execute(UPDATE, (amount,))


async def measure(bank: TwoDatabases, counter: RoundTripCounter, body, **options: int) -> int:
    """Count the round trips of a transaction that runs `body(bank)`."""
    call = partial(bank.coordinator.transactional(body), bank)
    for _ in range(WARM_UP_CALLS):
        await call()
    return await counter.count(call, **options)


@each_log
async def test_round_trips_of_transfer(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = TwoDatabases(urls, log=log_url)
    async with bank.coordinator:
        count = await measure(bank, counter, transfer, expected=ROUND_TRIPS[log])
    assert count == ROUND_TRIPS[log], counter.describe()


@each_log
def test_round_trips_of_blocking_transfer(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = TwoDatabases(urls, log=log_url)

    @bank.coordinator.transactional
    def transfer() -> None:
        for database, amount in zip(bank.participants, (-1, 1), strict=True):
            database.blocking.connection().execute(UPDATE, (amount,))

    with bank.coordinator.blocking:
        for _ in range(WARM_UP_CALLS):
            transfer()
        count = counter.count_blocking(transfer, expected=ROUND_TRIPS[log])
    assert count == ROUND_TRIPS[log], counter.describe()


@pytest.mark.parametrize("log", ["file"])
async def test_round_trips_of_branch_without_statement(
    log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = TwoDatabases(urls, log=log_url)

    async def connect_only(bank: TwoDatabases) -> None:
        await bank.accounts.connection()
        await bank.ledger.connection()

    async with bank.coordinator:
        count = await measure(bank, counter, connect_only, expected=ROUND_TRIPS_WITHOUT_STATEMENT)
    assert count == ROUND_TRIPS_WITHOUT_STATEMENT, counter.describe()


@pytest.mark.parametrize("log", ["file"])
async def test_counter_detects_planted_round_trip(
    log: str, log_url: str, urls: list[str], counter: RoundTripCounter
) -> None:
    bank = TwoDatabases(urls, log=log_url)

    async def transfer_and_select(bank: TwoDatabases) -> None:
        await transfer(bank)
        await (await bank.ledger.connection()).execute("SELECT 1")

    async with bank.coordinator:
        limit = ROUND_TRIPS[log]
        assert await measure(bank, counter, transfer_and_select, expected=limit, attempts=3) > limit
        assert await measure(bank, counter, transfer_and_select, expected=limit + 1) == limit + 1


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
