"""Compare the time of an order that calls two idle services with that of a recorded release.

    python -m benchmarks.order_latency --pauses 0.2,5 --orders 20

Each version has three processes with default settings and a log of its own, on one PostgreSQL
server with fsync on. Each called saga has one transactional step. The versions run side by side,
and each pauses for about the given time before every order, so that polls have slowed down.

`--by-hand` replaces the release with two HTTP requests, which nothing repeats after a crash.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

import httpx
import psycopg
import uvicorn
from fastapi import FastAPI

from syncpoint import Coordinator, Sagas
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

SERVICES = ("stock", "payments", "orders")
"""In the order of their starts, so the caller is last."""
PRESENT = "this source"
BY_HAND = "by hand"
WARM_UP_ORDERS = 3


async def time_orders(place_order: Callable[[], Awaitable[None]]) -> None:
    """Place one order for each line of input, and print its seconds."""
    print("ready", flush=True)
    while await asyncio.to_thread(sys.stdin.readline):
        started = time.perf_counter()
        await place_order()
        print(time.perf_counter() - started, flush=True)


async def serve(service: str, log: str, url: str) -> None:
    database = PostgreSQL(service, url)
    coordinator = Coordinator(log, cluster="shop", participants=[database])
    sagas = Sagas(coordinator, service=service)

    @sagas.step(transactional=True, pivot=True)
    async def write() -> None:
        await (await database.connection()).execute("INSERT INTO entry DEFAULT VALUES")

    @sagas.remote("stock", name="stock")
    async def reserve() -> None: ...

    @sagas.remote("payments", name="payments")
    async def charge() -> None: ...

    @sagas.saga(name=service)
    async def run() -> None:
        if service == "orders":
            await reserve()
            await charge()
        else:
            await write()

    async with coordinator:
        async with coordinator.transaction():
            await (await database.connection()).execute("CREATE TABLE entry (id serial)")
        await time_orders(run)


async def serve_by_hand(service: str, log: str, url: str) -> None:
    """Run a plain HTTP service, which publishes its port in the otherwise unused log database."""
    app = FastAPI()
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    with psycopg.connect(log) as registry:
        registry.execute("CREATE TABLE IF NOT EXISTS service (name text, port int)")
        ports = registry.execute("SELECT port FROM service").fetchall()
        registry.execute(
            "INSERT INTO service VALUES (%s, %s)", [service, listener.getsockname()[1]]
        )

    @app.post("/")
    async def write() -> None:
        await connection.execute("INSERT INTO entry DEFAULT VALUES")

    async def run() -> None:
        for (port,) in ports:
            (await client.post(f"http://127.0.0.1:{port}/")).raise_for_status()

    server = uvicorn.Server(uvicorn.Config(app, log_level="warning", timeout_keep_alive=600))
    async with (
        await psycopg.AsyncConnection.connect(url, autocommit=True) as connection,
        httpx.AsyncClient(trust_env=False) as client,
        asyncio.TaskGroup() as tasks,
    ):
        await connection.execute("CREATE TABLE entry (id serial)")
        tasks.create_task(server.serve([listener]))
        await time_orders(run)
        server.should_exit = True


@contextmanager
def start_service(
    program: list[str], variables: Mapping[str, str], *arguments: str
) -> Iterator[subprocess.Popen[str]]:
    command = [*program, "--serve", *arguments]
    pipe = subprocess.PIPE
    with subprocess.Popen(command, env=variables, stdin=pipe, stdout=pipe, text=True) as process:
        yield process


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline()


def measure(orders: subprocess.Popen[str], pause: float, count: int) -> float:
    """Return the median time of an order in milliseconds."""
    seconds = []
    for _ in range(count):
        time.sleep(pause * random.uniform(0.8, 1.2))
        print(file=orders.stdin, flush=True)
        seconds.append(float(read_line(orders)))
    return 1000 * statistics.median(seconds)


def compare(release: str, pauses: list[float], count: int) -> None:
    from tests.released import versions  # a release runs this file too, and lacks the tests

    script = ["-P", __file__]
    present = [sys.executable, *script], dict(os.environ)
    if release == BY_HAND:
        baseline = [sys.executable, *script, "--by-hand"], dict(os.environ)
    else:
        installed = versions.install_release(versions.HERE / release)
        baseline = [*versions.command(), *script], versions.environment(installed)
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        server = stack.enter_context(EmbeddedServer())
        callers = []
        for number, version in enumerate([baseline, present]):
            log = server.create_database(f"log{number}")
            for service in SERVICES:
                url = server.create_database(f"{service}{number}")
                process = stack.enter_context(start_service(*version, service, log, url))
                assert read_line(process) == "ready\n", f"{service} has failed"
            measure(process, 0, WARM_UP_ORDERS)
            callers.append(process)
        print(f"| pause, s | {release}, ms | {PRESENT}, ms |\n|---|---|---|")
        for pause in pauses:
            old, new = pool.map(partial(measure, pause=pause, count=count), callers)
            print(f"| {pause:g} | {old:.0f} | {new:.0f} ({new / old:.2f}) |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.9.0", help="the baseline")
    parser.add_argument("--by-hand", dest="release", action="store_const", const=BY_HAND)
    parser.add_argument("--pauses", default="0.2,5", help="in seconds, with commas")
    parser.add_argument("--orders", type=int, default=20, help="for each pause")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        run = serve_by_hand if options.release == BY_HAND else serve
        asyncio.run(run(*options.serve))
    else:
        compare(options.release, [*map(float, options.pauses.split(","))], options.orders)


if __name__ == "__main__":
    main()
