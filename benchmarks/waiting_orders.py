"""Compare the log's load with few and with many orders that wait for a dead service.

    python -m benchmarks.waiting_orders --orders 10000
    python -m benchmarks.waiting_orders --orders 1000 --log etcd --by-hand

Each order calls a saga of the stock service, which starts only after both measurements. The exit
status is 1 if a ratio exceeds 1.5, or the orders do not all complete.

Needs Linux, for /proc.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from urllib.request import urlopen

import psycopg

from benchmarks.cluster_scale import counting_log_requests, read_cpu_seconds, read_wakeups
from syncpoint import Coordinator, Sagas
from syncpoint._operations.server.monitor.poller import ClusterPoller
from syncpoint.coordinator.runtime.scheduling import stop_tasks
from syncpoint.participants.postgres.embedded import EmbeddedServer
from tests.support.servers.etcd import EmbeddedEtcd

FEW = 10
MAX_RATIO = 1.5
SETTLE_SECONDS = 15.0
MAX_WAIT_SECONDS = 900.0
ENQUEUE_BATCH = 100

Counters = dict[str, float]


class PostgresLog:
    """A PostgreSQL server and its counters."""

    def __init__(self, stack: ExitStack) -> None:
        server = EmbeddedServer({"shared_preload_libraries": "pg_stat_statements"})
        self.url = stack.enter_context(server).url()
        self._connection = stack.enter_context(psycopg.connect(self.url, autocommit=True))
        self._connection.execute("CREATE EXTENSION pg_stat_statements")
        stat = Path(f"/proc/{self._connection.info.backend_pid}/stat").read_text()
        self._postmaster = int(stat.rpartition(")")[2].split()[1])
        self._requests = 0
        stack.enter_context(counting_log_requests(self._count_request))

    def _count_request(self) -> None:
        self._requests += 1

    def finish_writes(self) -> None:
        """Do the maintenance for the new orders now, since it is not a cost of waiting."""
        self._connection.execute("VACUUM ANALYZE")
        self._connection.execute("CHECKPOINT")

    def read_counters(self) -> Counters:
        execute = self._connection.execute
        [(rows,)] = execute("SELECT sum(rows) FROM pg_stat_statements(false)")
        backends = execute("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()")
        seconds = read_cpu_seconds([self._postmaster, *(pid for (pid,) in backends)])
        return {"requests": self._requests, "rows": float(rows), "server CPU ms": 1000 * seconds}


class EtcdLog:
    """An etcd server and its counters. It counts the bytes that it returns, but not the keys."""

    def __init__(self, stack: ExitStack) -> None:
        self._cluster = stack.enter_context(EmbeddedEtcd(1))
        self.url = self._cluster.url()

    def finish_writes(self) -> None:
        """Do nothing, since the workers decide when to compact."""

    def read_counters(self) -> Counters:
        with urlopen(f"http://{self._cluster.endpoints}/metrics") as response:
            text = response.read().decode()

        def add_up(metric: str) -> float:
            return sum(map(float, re.findall(rf"^{metric}\b.* (\S+)$", text, re.MULTILINE)))

        return {
            "requests": add_up("grpc_server_msg_received_total"),
            "kB returned": add_up("etcd_network_client_grpc_sent_bytes_total") / 1000,
            "server CPU ms": 1000 * add_up("process_cpu_seconds_total"),
        }


class Orders:
    """The calling service."""

    def __init__(self, url: str, *, by_hand: bool) -> None:
        self.coordinator = Coordinator(url, cluster="shop")
        self.sagas = sagas = Sagas(self.coordinator, service="orders")
        self._by_hand = by_hand
        self.placed = 0

        @sagas.remote("stock", pivot=True)
        async def reserve(number: int) -> None: ...

        @sagas.step(pivot=True)
        async def reserve_by_hand(number: int) -> None:
            key = sagas.idempotency_key()
            child = await sagas.enqueue("reserve", {"number": number}, id=key, service="stock")
            await child.result()

        @sagas.saga
        async def order(number: int) -> None:
            await (reserve_by_hand if by_hand else reserve)(number)

        self._order = order

    async def place(self, total: int) -> None:
        """Add orders up to `total`, and return when all of them wait."""
        for first in range(self.placed, total, ENQUEUE_BATCH):
            numbers = range(first, min(first + ENQUEUE_BATCH, total))
            await asyncio.gather(*map(self._order.enqueue, numbers))
        total = self.placed = max(total, self.placed)
        engine = self.sagas._runtime.engine()
        loaded = total if self._by_hand else 0

        async def all_wait() -> bool:
            marked = await engine.journal.count_waiting(0)
            return (len(engine.drivers), marked) == (loaded, 2 * total - loaded)

        await wait_until(all_wait)

    async def receive(self, per_second: float, seconds: float) -> None:
        """Let this time pass, while new orders arrive at a steady rate."""
        count = round(per_second * seconds)
        for _ in range(count):
            await asyncio.gather(self._order.enqueue(self.placed), asyncio.sleep(1 / per_second))
            self.placed += 1
        if not count:
            await asyncio.sleep(seconds)

    async def have_ended(self) -> bool:
        return not (
            await self.sagas._runtime.engine().journal.sagas(None, 1, unended_only=True)
        ).runs

    def count_completed(self) -> int:
        return self.coordinator._require_engine().stats.sagas.totals.completed.get("order", 0)


def build_stock(url: str) -> Coordinator:
    coordinator = Coordinator(url, cluster="shop")

    @Sagas(coordinator, service="stock").saga
    async def reserve(number: int) -> None: ...

    return coordinator


async def wait_until(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(MAX_WAIT_SECONDS):
        while not await condition():
            await asyncio.sleep(1)


async def measure(log: PostgresLog | EtcdLog, work: Awaitable[None], seconds: float) -> Counters:
    """Return the increase of each counter during `work`, divided by `seconds`."""

    def read_counters() -> Counters:
        return log.read_counters() | {"wake-ups": read_wakeups([os.getpid()])}

    before = await asyncio.to_thread(read_counters)
    await work
    after = await asyncio.to_thread(read_counters)
    return {name: (after[name] - before[name]) / seconds for name in before}


def print_table(orders: int, few: Counters, many: Counters) -> None:
    print(f"| per second | {FEW} orders | {orders:,} orders | ratio |")
    print("|---|---|---|---|")
    for name, base in few.items():
        ratio = many[name] / base
        print(f"| {name} | {base:.1f} | {many[name]:.1f} | {ratio:.2f} |", flush=True)


async def run(log: PostgresLog | EtcdLog, options: argparse.Namespace) -> bool:
    orders = Orders(log.url, by_hand=options.by_hand)
    async with orders.coordinator, AsyncExitStack() as stack:
        orders.coordinator._require_engine().stats.sagas.is_exported = options.metrics
        if options.daemon:
            daemon = await stack.enter_async_context(Coordinator(log.url, cluster="shop"))
            polling = asyncio.create_task(ClusterPoller(daemon).run())
            stack.push_async_callback(stop_tasks, [polling])
        loads = []
        for total in (FEW, options.orders):
            await orders.place(total)
            await asyncio.to_thread(log.finish_writes)
            await orders.receive(options.arrivals, SETTLE_SECONDS)
            receiving = orders.receive(options.arrivals, options.seconds)
            loads.append(await measure(log, receiving, options.seconds))
        few, many = loads
        print_table(options.orders, few, many)
        began = time.monotonic()
        async with build_stock(log.url):
            await wait_until(orders.have_ended)
        completed = orders.count_completed()
    print(f"{completed:,} orders completed {time.monotonic() - began:.0f} s after stock started")
    return completed == orders.placed and all(many[name] <= MAX_RATIO * few[name] for name in few)


def main() -> None:
    logs = {"postgresql": PostgresLog, "etcd": EtcdLog}
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--orders", type=int, default=10_000)
    parser.add_argument("--log", choices=logs, default="postgresql")
    parser.add_argument("--seconds", type=float, default=60.0, help="of each measurement")
    parser.add_argument("--arrivals", type=float, default=0.0, help="new orders per second")
    parser.add_argument("--by-hand", action="store_true", help="enqueue and wait in a step")
    parser.add_argument("--metrics", action="store_true", help="count the sagas for metrics")
    parser.add_argument("--daemon", action="store_true", help="add the daemon's monitor")
    options = parser.parse_args()
    if options.orders < FEW:
        parser.error(f"--orders must be at least {FEW}")
    with ExitStack() as stack:
        sys.exit(0 if asyncio.run(run(logs[options.log](stack), options)) else 1)


if __name__ == "__main__":
    main()
