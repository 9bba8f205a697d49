"""Sessions on which `configure` has switched to another role than the login role."""

from __future__ import annotations

from contextlib import nullcontext, suppress

import pytest

from syncpoint import TransactionAborted
from tests.support.participants.postgres.bank import GIVE, TAKE, Bank
from tests.support.participants.postgres.fast_path import other_role
from tests.support.participants.postgres.pooler import pooled
from tests.support.servers.postgres import gids, query
from tests.support.waiting import until


async def become_tenant(connection):
    cursor = await connection.execute("SELECT session_user = 'app'")
    if await cursor.fetchone() == (True,):
        await connection.execute("SET ROLE tenant")


async def take(bank):
    """Take from alice; return the role and the process that did so."""
    connection = await bank.accounts.connection()
    cursor = await connection.execute(f"{TAKE} RETURNING current_user, pg_backend_pid()")
    return await cursor.fetchone()


@pytest.fixture
def url(database):
    with other_role(database) as url:
        yield url
        for gid in gids(database):
            query(database, f"ROLLBACK PREPARED '{gid}'")


async def test_configured_role_survives_every_ending(url, database, second_database):
    direct = (database, second_database)
    bank = Bank(direct, (url, second_database), configure=become_tenant, pool_size=1)
    seen = []
    async with bank.coordinator:
        for ending in ("rolled back", "prepared", "prepared", "one phase", "prepared"):
            with suppress(KeyError):
                async with bank.coordinator.transaction():
                    seen.append(await take(bank))
                    assert seen[-1] == ("tenant", seen[0][1]), seen
                    if ending == "rolled back":
                        raise KeyError
                    if ending == "prepared":
                        await (await bank.ledger.connection()).execute(GIVE)
            await until(bank.nothing_is_prepared)
    assert bank.balances() == (96, 103)


@pytest.mark.parametrize("is_pooled", [False, True], ids=["direct", "session pooler"])
async def test_prepared_branch_of_configured_role_is_completed(
    url, database, second_database, is_pooled
):
    async with pooled(url, "session") if is_pooled else nullcontext(url) as address:
        direct = (database, second_database)
        bank = Bank(direct, (address, second_database), configure=become_tenant)

        async def transfer(*statements):
            async with bank.coordinator.transaction():
                assert (await take(bank))[0] == "tenant"
                for statement in statements:
                    await (await bank.ledger.connection()).execute(statement)

        async with bank.coordinator:
            for _ in range(2):
                with pytest.raises(TransactionAborted, match="cannot PREPARE"):
                    await transfer(GIVE, "NOTIFY news")
                await until(bank.nothing_is_prepared)
                await transfer(GIVE)
                await until(bank.nothing_is_prepared)
    assert bank.balances() == (98, 102)


async def test_completion_as_login_role_does_not_reuse_a_changed_session(
    url, database, second_database
):
    """Behind a pooler, the branch is completed on its own session even if the reset has failed."""
    async with pooled(url, "session") as address:
        direct = (database, second_database)
        bank = Bank(direct, (address, second_database), configure=become_tenant, pool_size=1)
        async with bank.coordinator:
            for _ in range(2):
                async with bank.coordinator.transaction():
                    await take(bank)
                    await (await bank.accounts.connection()).execute("PREPARE leftover AS SELECT 1")
                    await (await bank.ledger.connection()).execute(GIVE)
                await until(bank.nothing_is_prepared)
    assert bank.balances() == (98, 102)
