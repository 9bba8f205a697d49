"""A process that runs transfers between two databases, which may be behind poolers.

`python -m … LOG COUNT POOL_SIZE TIMEOUT URL URL` prints a JSON report. Half of the transfers update
the same row, and half start with the other database.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from collections import Counter

from syncpoint import Coordinator
from syncpoint.postgres import PostgreSQL


async def work(log: str, count: int, pool_size: int, timeout: float, urls: list[str]) -> None:
    accounts = PostgreSQL("accounts", urls[0], pool_size=pool_size)
    ledger = PostgreSQL("ledger", urls[1], pool_size=pool_size)
    coordinator = Coordinator(log, cluster="pooled", participants=[accounts, ledger])
    attempts: Counter[int] = Counter()

    async def take(number: int) -> None:
        row = "hot" if number % 4 < 2 else f"row{number % 50}"
        connection = await accounts.connection()
        await connection.execute("UPDATE account SET balance = balance - 1 WHERE id = %s", (row,))

    async def note(number: int) -> None:
        connection = await ledger.connection()
        await connection.execute("INSERT INTO entry (note) VALUES (%s)", (f"{number}",))

    @coordinator.transactional(timeout=timeout, attempts=10)
    async def transfer(number: int) -> None:
        attempts[number] += 1
        for step in (take, note) if number % 2 else (note, take):
            await step(number)

    started = time.monotonic()
    async with coordinator:
        opened = time.monotonic()
        results = await asyncio.gather(
            *(transfer(number) for number in range(count)), return_exceptions=True
        )
    errors = Counter(f"{type(result).__name__}: {result}"[:300] for result in results if result)
    report = {
        "done": count - errors.total(),
        "errors": dict(errors),
        "opened": round(opened - started, 2),
        "took": round(time.monotonic() - opened, 2),
        "tried_again": sum(attempts.values()) - len(attempts),
    }
    print(json.dumps(report), flush=True)


if __name__ == "__main__":
    log, count, pool_size, timeout, *urls = sys.argv[1:]
    asyncio.run(work(log, int(count), int(pool_size), float(timeout), urls))
