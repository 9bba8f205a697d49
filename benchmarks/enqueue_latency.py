"""Compare the time to a saga's first step through the saga outbox with that of a plain enqueue.

    python -m benchmarks.enqueue_latency --pauses 0.2,5 --sagas 20

The worker is idle, in another process, and has default settings. The log and the application's
database are on one PostgreSQL server with fsync on. Each time begins before the durable write: the
call of `enqueue()`, or the commit of the row. The two forms alternate, each after a pause.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import psycopg

from syncpoint import Coordinator, Sagas
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from syncpoint.schema import schema_statements

WARM_UP_SAGAS = 3
TARGET = 2.0
STEP_TIMEOUT = 30.0


def create_service(log: str, url: str, *, run: bool) -> tuple[Coordinator, Any]:
    coordinator = Coordinator(log, cluster="shop", participants=[PostgreSQL("shop", url)])
    sagas = Sagas(coordinator, service="shop", run=run)

    @sagas.step(harmless=True)
    async def report() -> None:
        print(time.time(), flush=True)

    @sagas.saga
    async def job() -> None:
        await report()

    return coordinator, job


async def serve(log: str, url: str) -> None:
    coordinator, _ = create_service(log, url, run=True)
    async with coordinator:
        await asyncio.to_thread(sys.stdin.read)


async def enqueue_directly(job: Any) -> float:
    """Enqueue a saga, and return the time before its durable write."""
    began = time.time()
    await job.enqueue()
    return began


async def enqueue_in_transaction(job: Any, connection: psycopg.AsyncConnection[Any]) -> float:
    await job.using(connection).enqueue()
    began = time.time()
    await connection.commit()
    return began


async def measure(
    worker: asyncio.subprocess.Process,
    forms: list[Callable[[], Awaitable[float]]],
    pause: float,
    count: int,
) -> list[float]:
    """Return the median time of each form in milliseconds."""
    assert worker.stdout is not None
    seconds: list[list[float]] = [[] for _ in forms]
    for _ in range(count):
        for enqueue, times in zip(forms, seconds, strict=True):
            await asyncio.sleep(pause * random.uniform(0.8, 1.2))
            began = await enqueue()
            line = await asyncio.wait_for(worker.stdout.readline(), STEP_TIMEOUT)
            times.append(float(line) - began)
    return [1000 * statistics.median(times) for times in seconds]


async def compare(log: str, url: str, pauses: list[float], count: int) -> bool:
    """Print the times, and return whether every ratio meets the target."""
    coordinator, job = create_service(log, url, run=False)
    with psycopg.connect(url) as setup:
        for statement in schema_statements(coordinator, participants=["shop"]):
            setup.execute(statement.encode())
    command = [sys.executable, "-m", "benchmarks.enqueue_latency", "--serve", log, url]
    pipe = subprocess.PIPE
    worker = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe)
    ratios = []
    try:
        async with coordinator, await psycopg.AsyncConnection.connect(url) as connection:
            forms: list[Callable[[], Awaitable[float]]] = [
                partial(enqueue_directly, job),
                partial(enqueue_in_transaction, job, connection),
            ]
            # First, since a worker listens only for senders that it cannot mistake for itself.
            await measure(worker, forms[:1], 0.2, WARM_UP_SAGAS)
            await measure(worker, forms, 0.2, WARM_UP_SAGAS)
            print("| pause, s | enqueue(), ms | using(connection), ms |\n|---|---|---|")
            for pause in pauses:
                direct, moved = await measure(worker, forms, pause, count)
                ratios.append(moved / direct)
                print(f"| {pause:g} | {direct:.1f} | {moved:.1f} ({ratios[-1]:.2f}) |", flush=True)
    finally:
        assert worker.stdin is not None
        worker.stdin.close()
        await worker.wait()
    return max(ratios) <= TARGET


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--pauses", default="0.2,5", help="in seconds, with commas")
    parser.add_argument("--sagas", type=int, default=20, help="for each pause and form")
    parser.add_argument("--serve", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(*options.serve))
        return
    pauses = [*map(float, options.pauses.split(","))]
    with EmbeddedServer() as server:
        log, url = server.create_database("log"), server.create_database("shop")
        if not asyncio.run(compare(log, url, pauses, options.sagas)):
            sys.exit(f"the target is a ratio of at most {TARGET:g}")


if __name__ == "__main__":
    main()
