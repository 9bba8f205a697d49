"""Two servers cloned from one backup, like shards from a template, used side by side."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest

from syncpoint import Coordinator
from syncpoint._operations.admin.check import run_checks
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.barriers import ROW
from tests.support.participants.postgres.durable_bank import DurableBank
from tests.support.participants.postgres.private_server import PrivateServer
from tests.support.proxy import Proxy
from tests.support.servers.postgres import DATABASE, clean_database, query
from tests.support.servers.replicas import BaseBackup, once_at_failpoint
from tests.support.waiting import until


class Shards:
    """Both have `DATABASE`; the second was copied between a decision and its commits.

    The log of that transaction is in `directory`.
    """

    def __init__(self, directory: Path, first: EmbeddedServer, second: EmbeddedServer) -> None:
        self.directory = directory
        self.servers = first, second
        self.urls = first.url(DATABASE), second.url(DATABASE)

    def bank(self, second: str = "") -> DurableBank:
        return DurableBank(self.directory, self.urls[0], second or self.urls[1])


@pytest.fixture(scope="module")
def shards(
    tmp_path_factory: pytest.TempPathFactory,
    postgres_servers: tuple[EmbeddedServer, EmbeddedServer],
) -> Iterator[Shards]:
    directory = tmp_path_factory.mktemp("shards")
    with PrivateServer() as first:
        second = BaseBackup(first)
        bank = DurableBank(directory, clean_database(first), clean_database(postgres_servers[1]))

        async def copy_while_in_doubt() -> None:
            async with bank.coordinator:
                with once_at_failpoint("commit:before", second.take):
                    await bank.transfer()

        try:
            asyncio.run(copy_while_in_doubt())
            yield Shards(directory, first, second.start())
        finally:
            second.close()


async def test_clones_commit_together_and_recover_cloned_branch(shards: Shards) -> None:
    bank = shards.bank()
    assert len(bank.in_doubt()) == 1 and bank.balances() == (70, 100)
    async with bank.coordinator:
        await until(lambda: not bank.in_doubt())
        assert bank.balances() == (70, 70)  # the log has that it was committed
        await bank.transfer()
        assert bank.balances() == (40, 100) and await bank.incidents() == []


async def test_clone_under_second_name_is_rejected(shards: Shards) -> None:
    names = {
        "first": shards.urls[0],
        "second": shards.urls[1],
        "again": shards.urls[1].replace("127.0.0.1", "localhost"),
    }
    participants = [PostgreSQL(name, url) for name, url in names.items()]
    coordinator = Coordinator("memory:", cluster="bank", participants=participants)
    with pytest.raises(ConfigurationError, match="'second' and 'again' are one resource"):
        await coordinator.open()
    report = await run_checks(coordinator)
    findings = {
        checked.name: [f for f in checked.findings if f.subject == "identity"]
        for checked in report.participants
    }
    assert (
        findings["first"] == findings["second"] == [] and "name it once" in findings["again"][0].fix
    )


async def test_connection_to_other_clone_is_rejected(shards: Shards) -> None:
    bank = shards.bank()
    accounts, _ = bank.participants
    async with bank.coordinator:
        own, other = [await psycopg.AsyncConnection.connect(url) for url in shards.urls]
        async with own, other, bank.coordinator.transaction():
            with pytest.raises(ConfigurationError, match="made from the same backup"):
                await accounts.enlist(other)
            await accounts.enlist(own)
            await other.execute("SELECT 1")  # the caller can still use it
            await other.rollback()
            await accounts.barriers.create()
            await bank.participants[1].barriers.create()
            with pytest.raises(ConfigurationError, match="a different database than accounts"):
                async with (await accounts.barriers.barrier(ROW, timeout=9))(other):
                    pytest.fail("it was let in")


async def test_url_redirected_to_other_clone_is_detected(shards: Shards) -> None:
    first, second = shards.servers
    query(shards.urls[0], "UPDATE account SET balance = 1000")
    async with Proxy(second.port) as proxy:
        bank = shards.bank(proxy.url(shards.urls[1]))
        async with bank.coordinator:
            await bank.transfer()
            before = shards.bank().balances()  # not through the proxy, which is on this loop
            proxy.lead_to(first.port)
            with pytest.raises(ConfigurationError, match="now leads to the server of 'accounts'"):
                await bank.transfer()
            proxy.lead_to(second.port)
            assert shards.bank().balances() == before
            await asyncio.to_thread(second.stop)  # a restarted server is still the same one
            await asyncio.to_thread(second.start)
            await bank.transfer()
        assert query(shards.urls[0], "SELECT 1 FROM pg_prepared_xacts") == []
