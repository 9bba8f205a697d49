"""Compare the time of an order that calls two idle services with that of a recorded release.

    python -m benchmarks.order_latency --pauses 0.2,5 --orders 20

Each version has three processes with default settings and a log of its own, on one PostgreSQL
server with fsync on. Each called saga has one transactional step. The versions run side by side,
and each pauses for about the given time before every order, so that polls have slowed down.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial

from syncpoint import Coordinator, Sagas
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

SERVICES = ("orders", "stock", "payments")
PRESENT = "this source"
WARM_UP_ORDERS = 3


async def serve(service: str, log: str, url: str) -> None:
    """Run a service. Orders places one order for each line of input, and prints its seconds."""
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
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            started = time.perf_counter()
            await run()
            print(time.perf_counter() - started, flush=True)


@contextmanager
def start_service(
    python: list[str], variables: Mapping[str, str], *arguments: str
) -> Iterator[subprocess.Popen[str]]:
    command = [*python, "-P", __file__, "--serve", *arguments]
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

    installed = versions.install_release(versions.HERE / release)
    interpreters = {
        release: (versions.command(), versions.environment(installed)),
        PRESENT: ([sys.executable], dict(os.environ)),
    }
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        server = stack.enter_context(EmbeddedServer())
        callers = []
        for number, interpreter in enumerate(interpreters.values()):
            log = server.create_database(f"log{number}")
            processes = []
            for service in SERVICES:
                url = server.create_database(f"{service}{number}")
                processes.append(
                    stack.enter_context(start_service(*interpreter, service, log, url))
                )
            for process in processes:
                assert read_line(process) == "ready\n", "a service has failed"
            measure(processes[0], 0, WARM_UP_ORDERS)
            callers.append(processes[0])
        print(f"| pause, s | {release}, ms | {PRESENT}, ms |\n|---|---|---|")
        for pause in pauses:
            old, new = pool.map(partial(measure, pause=pause, count=count), callers)
            print(f"| {pause:g} | {old:.0f} | {new:.0f} ({new / old:.2f}) |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--release", default="0.6.0", help="the baseline")
    parser.add_argument("--pauses", default="0.2,5", help="in seconds, with commas")
    parser.add_argument("--orders", type=int, default=20, help="for each pause")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(*options.serve))
    else:
        compare(options.release, [*map(float, options.pauses.split(","))], options.orders)


if __name__ == "__main__":
    main()
