"""The service under test: transfers between two databases."""

from __future__ import annotations

import os

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL

accounts = PostgreSQL("accounts", os.environ["ACCOUNTS_URL"])
ledger = PostgreSQL("ledger", os.environ["LEDGER_URL"])
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[accounts, ledger],
)


@coordinator.transactional(timeout=10)
async def transfer(source: str, target: str, amount: int) -> None:
    conn = await accounts.connection()
    await conn.execute("UPDATE account SET balance = balance - %s WHERE id = %s", (amount, source))
    conn = await ledger.connection()
    await conn.execute("INSERT INTO entry (account, amount) VALUES (%s, %s)", (target, amount))


@coordinator.transactional(timeout=10)
async def balance(name: str) -> int:
    conn = await accounts.connection()
    cursor = await conn.execute("SELECT balance FROM account WHERE id = %s", (name,))
    return (await cursor.fetchone())[0]


@coordinator.transactional(timeout=10)
def withdraw(name: str, amount: int) -> None:  # a synchronous function, for Flask or a script
    conn = accounts.blocking.connection()
    conn.execute("UPDATE account SET balance = balance - %s WHERE id = %s", (amount, name))
