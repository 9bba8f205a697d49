"""A process that debits alice under a lock, prints the transaction's id, and waits for ever.

Its arguments are the URLs of the log and of the database, and optionally a statement to wait in.
"""

from __future__ import annotations

import asyncio
import sys

from syncpoint import Coordinator, TransactionAborted
from syncpoint.coordinator.transaction.context import active_transaction
from syncpoint.mysql import MySQL
from syncpoint.postgres import PostgreSQL

DEBIT = "UPDATE account SET balance = balance - 10 WHERE id = 'alice'"
LOCK = "account/alice"


def create_coordinator(log, url):
    database = (MySQL if url.startswith(("mysql", "mariadb")) else PostgreSQL)("accounts", url)
    return Coordinator(log, cluster="shop", participants=[database])


def write_config(directory, log, url):
    path = directory / "syncpoint.toml"
    path.write_text(
        f'cluster = "shop"\nlog = "{log}"\n'
        f'[participants.accounts]\nkind = "postgresql"\nurl = "{url}"\n'
    )
    return path


async def create_fence_table(database):
    if isinstance(database, PostgreSQL):
        await database._fences.create()


async def execute(database, statement):
    connection = await database.connection()
    if isinstance(database, PostgreSQL):
        await connection.execute(statement)
    else:
        async with connection.cursor() as cursor:
            await cursor.execute(statement)


async def debit(database):
    await execute(database, DEBIT)


async def main(log, url, statement=""):
    coordinator = create_coordinator(log, url)

    @coordinator.transactional(timeout=280, name="hang", lock=lambda: LOCK)
    async def hang():
        await debit(*coordinator.participants)
        print(active_transaction().id, flush=True)
        if statement:
            await execute(*coordinator.participants, statement)
        await asyncio.Event().wait()

    async with coordinator:
        await create_fence_table(*coordinator.participants)
        try:
            await hang()
        except TransactionAborted as error:
            print(error, flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
