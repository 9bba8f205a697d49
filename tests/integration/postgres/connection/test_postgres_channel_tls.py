"""The channel over TLS, where record and message boundaries differ, and a complete transfer."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import pytest

from tests.support.participants.postgres.bank import GIVE, TAKE, Bank, blocking_bank
from tests.support.servers.postgres import clean_database, query
from tests.support.servers.postgres_tls import SecuredServer
from tests.support.servers.replicas import NO_FSYNC


@pytest.fixture(scope="module")
def secured_servers() -> Iterator[tuple[SecuredServer, SecuredServer]]:
    with SecuredServer(NO_FSYNC) as first, SecuredServer(NO_FSYNC) as second:
        yield first, second


@pytest.fixture
def postgres_server(secured_servers: tuple[SecuredServer, SecuredServer]) -> SecuredServer:
    """Override the default server, also for the imported tests."""
    return secured_servers[0]


@pytest.fixture
def second_database(secured_servers: tuple[SecuredServer, SecuredServer]) -> str:
    return clean_database(secured_servers[1])


async def test_async_and_sync_transfers_over_tls(database: str, second_database: str) -> None:
    bank = Bank((database, second_database))
    async with bank.coordinator, bank.coordinator.transaction():
        await (await bank.accounts.connection()).execute(TAKE)
        await (await bank.ledger.connection()).execute(GIVE)
    await asyncio.to_thread(_transfer, (database, second_database))
    assert bank.balances() == (98, 102) and bank.nothing_is_prepared()
    assert query(database, "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()") == [(True,)]


def _transfer(urls: tuple[str, str]) -> None:
    with blocking_bank(urls) as bank, bank.coordinator.blocking.transaction():
        bank.accounts.blocking.connection().execute(TAKE)
        bank.ledger.blocking.connection().execute(GIVE)
