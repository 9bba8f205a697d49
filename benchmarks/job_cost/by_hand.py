"""The keyed transfer and the order of `application`, written with plain psycopg commits.

The transfer stores its key with the first update, and is not atomic.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
import uuid

from psycopg_pool import AsyncConnectionPool

from benchmarks.job_cost.application import INSERT, UPDATE, Job, generate_text

TABLES = """
CREATE TABLE request (key text PRIMARY KEY);
CREATE TABLE outbox (id bigserial PRIMARY KEY, topic text, value bytea)"""
INSERT_RECORD = "INSERT INTO outbox (topic, value) VALUES ('orders', %s)"
POOL_SIZE = 20


async def serve(shop_url: str, ledger_url: str) -> None:
    shop = AsyncConnectionPool(shop_url, min_size=POOL_SIZE, open=False)
    ledger = AsyncConnectionPool(ledger_url, min_size=POOL_SIZE, open=False)

    async def transfer(account: int) -> None:
        async with shop.connection() as connection:
            await connection.execute("INSERT INTO request VALUES (%s)", [uuid.uuid4().hex])
            await connection.execute(UPDATE, [account])
        async with ledger.connection() as connection:
            await connection.execute(UPDATE, [account])

    async def order(item: str) -> None:
        async with shop.connection() as connection:
            await connection.execute(INSERT + "(%s)", [item])
            await connection.execute(INSERT_RECORD, [b"chair"])

    async def run_client(job: Job, client: int, texts: list[str]) -> None:
        for text in texts:
            await (transfer(client) if job.use == "transfer" else order(text))

    async with shop, ledger:
        await asyncio.gather(shop.wait(), ledger.wait())
        async with shop.connection() as connection:
            await connection.execute(TABLES)
        while line := await asyncio.to_thread(sys.stdin.readline):
            job = Job(*json.loads(line))
            texts = [generate_text(job) for _ in range(job.calls // job.clients)]
            started = time.process_time()
            await asyncio.gather(*(run_client(job, client, texts) for client in range(job.clients)))
            print(time.process_time() - started, flush=True)


if __name__ == "__main__":
    _stack, *urls = sys.argv[1:]
    asyncio.run(serve(*urls))
