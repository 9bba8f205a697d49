"""Compare the path from an HTTP request to a consumer's row with a hand-written outbox and inbox.

    python -m benchmarks.whole_path --rounds 3

A FastAPI process stores an order with its record, and runs the relay. A second process consumes
the record and inserts an invoice in another database. The baseline has a psycopg pool, a relay that
polls ten times a second, and FastStream with an inbox table. PostgreSQL has fsync on.

Each round starts new processes. Orders first arrive at a steady rate, and then from 32 clients as
fast as they are accepted. The latency ends at the invoice's INSERT, and the rate counts the time to
the last one. The CPU is that of both processes, PostgreSQL and the broker, without the clients, and
can only be read on Linux. Each order must have one invoice. The result is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import os
import socket
import time
import uuid
from collections import defaultdict
from collections.abc import Awaitable
from contextlib import ExitStack
from pathlib import Path
from statistics import median, quantiles

import aiohttp
import psycopg

from benchmarks.consumer_rate import PARTITIONS
from benchmarks.whole_path import services
from benchmarks.whole_path.services import IMPLEMENTATIONS, Deployment
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer

CLIENTS = 32
PATIENCE_SECONDS = 120
COLUMNS = (
    *("orders/s", "median ms", "p99 ms", "CPU ms per order"),
    *("shop and relay", "consumer", "PostgreSQL", "broker"),
)
READ_TIMES = "SELECT id, extract(epoch FROM created_at)::float8 FROM invoices WHERE id >= %s"

Figures = list[float]
"""A value for each of `COLUMNS`."""


def read_cpu_seconds(pid: int) -> float:
    """Return the CPU time of a process and its children, with exited threads and backends."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    except (FileNotFoundError, ProcessLookupError):  # a backend has just exited
        return 0
    own = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    return own + sum(read_cpu_seconds(int(child)) for child in children)


def choose_quantity(number: int) -> int:
    return 1 + number % 7


class OrderLoad:
    """Places orders, and measures them until their invoices exist."""

    def __init__(
        self, http: aiohttp.ClientSession, billing: psycopg.Connection, pids: list[int]
    ) -> None:
        self.due_times: list[float] = []
        self._http = http
        self._billing = billing
        self._pids = pids

    async def _place(self, due: float) -> None:
        number = len(self.due_times)
        self.due_times.append(due)
        async with self._http.put(f"/orders/{number}?quantity={choose_quantity(number)}") as reply:
            body = await reply.text()
        assert reply.ok, f"order {number} failed: {body}"

    async def place_steadily(self, orders: int, rate: float) -> None:
        """Keep the schedule even if replies are late, so that a stall counts as latency."""
        started = time.time()
        async with asyncio.TaskGroup() as group:
            for number in range(orders):
                due = started + number / rate
                await asyncio.sleep(due - time.time())
                group.create_task(self._place(due))

    async def place_concurrently(self, orders: int) -> None:
        remaining = iter(range(orders))

        async def run_client() -> None:
            for _ in remaining:
                await self._place(time.time())

        await asyncio.gather(*(run_client() for _ in range(CLIENTS)))

    async def _wait_for_invoices(self) -> None:
        deadline = time.monotonic() + PATIENCE_SECONDS
        while True:
            [(count,)] = self._billing.execute("SELECT count(*) FROM invoices")
            if count >= len(self.due_times):
                return
            assert time.monotonic() < deadline, f"only {count} of {len(self.due_times)} invoices"
            await asyncio.sleep(0.1)

    async def measure(self, placing: Awaitable[None]) -> Figures:
        first = len(self.due_times)
        before = {pid: read_cpu_seconds(pid) for pid in self._pids}
        await placing
        await self._wait_for_invoices()
        orders = len(self.due_times) - first
        cpu_ms = [1000 * (read_cpu_seconds(pid) - before[pid]) / orders for pid in self._pids]
        inserted = dict(self._billing.execute(READ_TIMES, (first,)).fetchall())
        latencies = [1000 * (at - self.due_times[number]) for number, at in inserted.items()]
        rate = orders / (max(inserted.values()) - self.due_times[first])
        p99 = quantiles(latencies, n=100, method="inclusive")[-1]
        return [rate, median(latencies), p99, sum(cpu_ms), *cpu_ms]


def verify_rows(deployment: Deployment, orders: int) -> None:
    expected = [(number, choose_quantity(number)) for number in range(orders)]
    for table, url in ("orders", deployment.shop_url), ("invoices", deployment.billing_url):
        with psycopg.connect(url) as connection:
            rows = connection.execute(f"SELECT id, quantity FROM {table} ORDER BY id").fetchall()
        assert rows == expected, f"the {len(rows)} {table} differ from the {orders} requests"


async def measure_loads(
    deployment: Deployment, pids: list[int], options: argparse.Namespace
) -> dict[str, Figures]:
    url = f"http://127.0.0.1:{deployment.listener.getsockname()[1]}"
    async with aiohttp.ClientSession(url, timeout=aiohttp.ClientTimeout(PATIENCE_SECONDS)) as http:
        with psycopg.connect(deployment.billing_url, autocommit=True) as billing:
            load = OrderLoad(http, billing, pids)
            await load.measure(load.place_concurrently(options.orders))  # the warm-up
            steady = await load.measure(load.place_steadily(options.orders, options.rate))
            saturated = await load.measure(load.place_concurrently(4 * options.orders))
    verify_rows(deployment, len(load.due_times))
    return {f"{options.rate:g} a second": steady, f"{CLIENTS} clients": saturated}


def create_database(server: EmbeddedServer, tables: str) -> str:
    url = server.create_database(f"d{uuid.uuid4().hex}")
    with psycopg.connect(url) as connection:
        connection.execute(tables)
    return url


def run_round(
    name: str, server: EmbeddedServer, brokers: Brokers, options: argparse.Namespace
) -> dict[str, Figures]:
    # asyncio sets TCP_NODELAY only on a socket that names its protocol.
    with socket.socket(proto=socket.IPPROTO_TCP) as listener, ExitStack() as exits:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        deployment = Deployment(
            listener,
            create_database(server, services.SHOP_TABLES),
            create_database(server, services.BILLING_TABLES),
            brokers.bootstrap_servers,
            brokers.create_topic(f"orders_{uuid.uuid4().hex}", PARTITIONS),
            options.batch_size,
        )
        context = multiprocessing.get_context("spawn")
        pids = []
        for service in IMPLEMENTATIONS[name]:
            process = context.Process(target=services.run_service, args=(service, deployment))
            process.start()
            exits.callback(process.join)
            exits.callback(process.kill)
            pids.append(process.pid)
        pids += server.process_id, brokers[0].process_id
        return asyncio.run(measure_loads(deployment, pids, options))


def print_table(samples: dict[str, dict[str, list[Figures]]]) -> None:
    print(f"| load | code | {' | '.join(COLUMNS)} |")
    print("|---" * (2 + len(COLUMNS)) + "|")
    for load, rounds in samples.items():
        rows = {name: [*map(median, zip(*rounds[name], strict=True))] for name in IMPLEMENTATIONS}
        rows["ratio"] = [ours / baseline for ours, baseline in zip(*rows.values(), strict=True)]
        for name, figures in rows.items():
            cells = (f"{each:.2f}" if each < 20 else f"{each:,.0f}" for each in figures)
            print(f"| {load} | {name} | {' | '.join(cells)} |")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=float, default=100, help="steady orders per second")
    parser.add_argument(
        "--orders", type=int, default=500, help="at that rate; the clients place four times as many"
    )
    parser.add_argument("--batch-size", type=int, default=1, help="consumed per transaction")
    options = parser.parse_args()
    if not read_cpu_seconds(os.getpid()):
        parser.error("this benchmark needs Linux's /proc")
    samples: dict[str, dict[str, list[Figures]]] = defaultdict(lambda: defaultdict(list))
    with EmbeddedServer() as server, Brokers() as brokers:
        for number in range(options.rounds):
            for name in reversed(IMPLEMENTATIONS) if number % 2 else IMPLEMENTATIONS:
                for load, figures in run_round(name, server, brokers, options).items():
                    samples[load][name].append(figures)
    print_table(samples)


if __name__ == "__main__":
    main()
