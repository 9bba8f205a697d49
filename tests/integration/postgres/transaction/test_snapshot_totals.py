"""Totals that are read through `coordinator.snapshot()` are exact while transfers run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from syncpoint import Coordinator, Settings
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.marks import long
from tests.support.participants.http.services import open_shop
from tests.support.participants.http.trust import small_trust_store
from tests.support.participants.kafka.sending import SendingService
from tests.support.servers.postgres import new_log, query
from tests.support.waiting import PATIENCE

__all__ = ["small_trust_store"]

WRITERS = 4
ROUNDS = 10
TOTAL = 2 * (200 + WRITERS * 10**6)
SETTINGS = Settings(timeout=PATIENCE, max_timeout=PATIENCE)


@pytest.fixture
def urls(database: str, second_database: str) -> tuple[str, str]:
    """Two databases with an account for each writer."""
    for url in (database, second_database):
        query(url, f"INSERT INTO account SELECT generate_series(1, {WRITERS}), {10**6}")
    return database, second_database


@pytest.fixture
async def stack() -> AsyncIterator[AsyncExitStack]:
    async with AsyncExitStack() as stack:
        yield stack


async def open_bank(stack: AsyncExitStack, log: str, urls: Sequence[str]) -> Coordinator:
    """Open a coordinator with its own connections, and its own names for the databases."""
    databases = [PostgreSQL(f"bank{n}", url, pool_size=WRITERS + 2) for n, url in enumerate(urls)]
    bank = Coordinator(log, cluster="bank", participants=databases, settings=SETTINGS)
    return await stack.enter_async_context(bank)


async def add(database: PostgreSQL, writer: int, amount: int) -> None:
    connection = await database.connection()
    await connection.execute(
        "UPDATE account SET balance = balance + %s WHERE id = %s", (amount, str(writer))
    )


async def read_balances(bank: Coordinator) -> list[int]:
    databases = [bank.participant(f"bank{n}", PostgreSQL) for n in range(2)]
    balances = []
    async with bank.snapshot(*databases):
        for database in databases:
            connection = await database.connection()
            row = await (await connection.execute("SELECT sum(balance) FROM account")).fetchone()
            assert row is not None
            balances.append(row[0])
    return balances


async def check_totals(
    readers: Sequence[Coordinator], transfer: Callable[[int], Awaitable[None]]
) -> None:
    """Read without a break until every reader has seen `ROUNDS` states, which needs writers."""

    async def write(writer: int) -> None:
        while not reading.done():
            await transfer(writer)

    async def read(bank: Coordinator) -> None:
        states: set[int] = set()
        while len(states) < ROUNDS:
            balances = await read_balances(bank)
            assert sum(balances) == TOTAL
            states.add(balances[0])

    reading = asyncio.gather(*map(read, readers))
    await asyncio.gather(reading, *(write(n + 1) for n in range(WRITERS)))


@pytest.mark.parametrize("kind", [long("sqlite"), "colocated", long("postgresql")])
async def test_totals_are_exact_with_readers_on_several_coordinators(
    kind: str,
    urls: tuple[str, str],
    postgres_server: EmbeddedServer,
    tmp_path: Path,
    stack: AsyncExitStack,
) -> None:
    log = {
        "sqlite": f"sqlite:///{tmp_path / 'log.db'}",
        "colocated": f"{urls[0]}?schema=snapshot_log",
        "postgresql": new_log(postgres_server),
    }[kind]
    stack.callback(query, urls[0], "DROP SCHEMA IF EXISTS snapshot_log CASCADE")
    bank, *others = [await open_bank(stack, log, urls) for _ in range(3)]

    @bank.transactional
    async def transfer(writer: int) -> None:
        await add(bank.participant("bank0"), writer, -1)
        await add(bank.participant("bank1"), writer, 1)

    await check_totals([bank, bank, *others], transfer)


@pytest.mark.usefixtures("small_trust_store")
async def test_totals_are_exact_with_a_called_service(
    urls: tuple[str, str], tmp_path: Path
) -> None:
    async with open_shop(tmp_path, urls) as shop, AsyncExitStack() as stack:

        @shop.coordinator.transactional
        async def transfer(writer: int) -> None:
            await add(shop.accounts, writer, -1)
            (await shop.call(1, who=str(writer))).raise_for_status()

        await check_totals([await open_bank(stack, shop.coordinator.log_url, urls)], transfer)


@pytest.mark.long
async def test_totals_are_exact_with_a_last_resource(
    urls: tuple[str, str], tmp_path: Path, broker: Brokers, topic: str, stack: AsyncExitStack
) -> None:
    log = f"sqlite:///{tmp_path / 'log.db'}"
    service = SendingService(broker.bootstrap_servers, topic, urls, log, mode="last_resource")
    await stack.enter_async_context(service.coordinator)

    @service.coordinator.transactional
    async def transfer(writer: int) -> None:
        await add(service.databases[0], writer, -1)
        await add(service.databases[1], writer, 1)
        await service.events.send(topic, b"moved")

    await check_totals([await open_bank(stack, log, urls)], transfer)
