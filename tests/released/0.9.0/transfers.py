"""A service written for 0.9.0, which makes transfers and orders until it is stopped.

`python transfers.py NAME` prints each transfer that has committed. It uses SYNCPOINT_LOG,
ACCOUNTS_URL and LEDGER_URL. The file `die NAME` kills it after its next decision. After the file
`stop`, it only finishes the work that exists.
"""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from itertools import count
from pathlib import Path

import psycopg
from helpers import query

from syncpoint import Coordinator, Sagas, Settings
from syncpoint.coordinator.runtime import failpoint
from syncpoint.postgres import PostgreSQL

NAME = sys.argv[-1]
ACCOUNTS_URL = os.environ["ACCOUNTS_URL"]
LEDGER_URL = os.environ["LEDGER_URL"]
BOOK = "INSERT INTO booking VALUES (%s, %s)"
BOOK_UNNAMED = "INSERT INTO booking VALUES (gen_random_uuid()::text, %s)"
PREPARED = "SELECT gid FROM pg_prepared_xacts WHERE database = current_database()"

accounts = PostgreSQL("accounts", ACCOUNTS_URL, pool_size=5)
ledger = PostgreSQL("ledger", LEDGER_URL, pool_size=5)
coordinator = Coordinator(
    os.environ["SYNCPOINT_LOG"],
    cluster="shop",
    participants=[accounts, ledger],
    settings=Settings(timeout=20, sweep_interval=0.2, heartbeat_interval=0.2),
)
sagas = Sagas(coordinator)


@coordinator.transactional(idempotency_key=lambda name: name)
async def transfer(name: str) -> None:
    await (await accounts.connection()).execute(BOOK_UNNAMED, (1,))
    await (await ledger.connection()).execute(BOOK, (name, 1))


async def book_once(amount: int) -> None:
    connection = await psycopg.AsyncConnection.connect(ACCOUNTS_URL)
    async with connection, sagas.barrier(connection):
        await connection.execute(BOOK_UNNAMED, (amount,))


@sagas.step(barrier=accounts)
async def pay(name: str) -> None:
    await book_once(10)


@pay.compensation
async def refund(result: None, name: str) -> None:
    await book_once(-10)


@sagas.step(transactional=True, pivot=True)
async def record_order(name: str) -> None:
    await (await ledger.connection()).execute(BOOK, (name, 10))


@sagas.saga
async def order(name: str) -> str:
    await pay(name)
    await asyncio.sleep(0.1)
    await record_order(name)
    return name


def die_on_request(point: str) -> None:
    if point == "decide:after" and Path(f"die {NAME}").exists():
        # After the kill, another process may resolve these branches before a test sees them.
        rows = query(ACCOUNTS_URL, PREPARED) + query(LEDGER_URL, PREPARED)
        Path(f"in doubt {NAME}").write_text("\n".join(gid for (gid,) in rows))
        os.kill(os.getpid(), signal.SIGKILL)


def is_stopped() -> bool:
    return Path("stop").exists()


async def work(worker: int) -> None:
    for number in count():
        if is_stopped():
            return
        name = f"{NAME} {worker} {number}"
        await transfer(name)
        print(name, flush=True)
        if number % 5 == 0:
            await order.with_id(f"order {name}").start(f"order {name}")


async def main() -> None:
    async with coordinator:
        await asyncio.gather(*(work(worker) for worker in range(3)))
        print("stopped", flush=True)
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    failpoint.install(die_on_request)
    asyncio.run(main())
