"""A table changes while services run: stale prepared statements fail only once."""

from __future__ import annotations

import asyncio

from tests.support.participants.postgres.bank import GIVE, Bank
from tests.support.servers.postgres import query

READ = "SELECT * FROM account WHERE id = 'alice'"
SESSIONS = 3


async def test_migration_costs_one_attempt(database: str, second_database: str) -> None:
    bank = Bank((database, second_database), pool_size=SESSIONS)
    attempts: list[int] = []
    all_read = asyncio.Barrier(SESSIONS)

    async def read() -> int:
        connection = await bank.accounts.connection()
        cursor = await connection.execute(READ, prepare=True)
        return len(await cursor.fetchone() or ())

    @bank.coordinator.transactional
    async def read_at_once() -> int:
        columns = await read()
        await all_read.wait()  # so that each has a session of its own
        return columns

    @bank.coordinator.transactional(attempts=2)
    async def transfer() -> int:
        attempts.append(1)
        columns = await read()
        await (await bank.ledger.connection()).execute(GIVE.encode())
        return columns

    async with bank.coordinator:
        assert await asyncio.gather(*(read_at_once() for _ in range(SESSIONS))) == [2] * SESSIONS
        query(database, "ALTER TABLE account ADD COLUMN note text")
        assert await transfer() == 3 and len(attempts) == 2
        assert await asyncio.gather(*(read_at_once() for _ in range(SESSIONS))) == [3] * SESSIONS
    assert bank.balances()[1] == 101
