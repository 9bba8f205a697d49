"""Compare one transaction across three services with the same calls committing separately.

`python -m tests.faults.shop.bench [--seconds 4]` alternates both on the same servers, with 1, 8 and
32 customers that share no rows. The target is 0.6 of the baseline's throughput.
"""

from __future__ import annotations

import argparse
import asyncio
import statistics
import sys
import time

import httpx

from syncpoint._console import stdout_console
from syncpoint._demo.environment import run_two_servers
from syncpoint._demo.output import DemoReporter, build_comparison_table
from tests.faults.shop.environment import ShopEnvironment, open_shop_environment

CUSTOMERS = (1, 8, 32)
ROUNDS = 3
ALONE = (
    "tests.faults.shop.alone",
    "tests.faults.shop.alone_payments",
    "tests.faults.shop.alone_stock",
)
KINDS = {"alone": "alone", "one transaction": "orders"}
TARGET_RATIO = 0.6


async def load(
    town: ShopEnvironment, kind: str, customers: int, seconds: float, name: str
) -> list[float]:
    """Place orders for `seconds`, and return the latency of each."""
    times: list[float] = []
    url = town.programs.orders.replace("/orders", f"/{KINDS[kind]}")
    end = time.monotonic() + seconds

    async def customer(number: int) -> None:
        count, rows = 0, {"customer": f"c{number + 1}", "item": f"i{number + 1}"}
        async with httpx.AsyncClient(timeout=60, trust_env=False) as http:
            while time.monotonic() < end:
                count += 1
                order = {"id": f"{name}-{number}-{count}", "price": 1, **rows}
                started = time.perf_counter()
                response = await http.post(url, json=order)
                if response.status_code == 200:
                    times.append(time.perf_counter() - started)
                else:  # a failed order uses time but does not count
                    print(f"{kind}: {response.text}", file=sys.stderr)

    await asyncio.gather(*(customer(number) for number in range(customers)))
    return times


async def measure(town: ShopEnvironment, seconds: float) -> list[tuple[str, ...]]:
    """A row for each kind and number of customers."""
    for kind in KINDS:
        await load(town, kind, 8, 1.0, f"warm {kind}")
    rows = []
    for customers in CUSTOMERS:
        times: dict[str, list[float]] = {kind: [] for kind in KINDS}
        for round_number in range(ROUNDS):
            for kind in KINDS:
                name = f"{kind} {customers} {round_number}"
                times[kind] += await load(town, kind, customers, seconds, name)
        alone = len(times["alone"])
        for kind, latencies in times.items():
            p50, *_, p99 = (
                1000 * quantile for quantile in statistics.quantiles(latencies, n=100)[49:]
            )
            rate = len(latencies) / (ROUNDS * seconds)
            share = f"{len(latencies) / alone:.2f}"
            cells = f"{rate:.0f}", f"{p50:.0f}", f"{p99:.0f}", share
            rows.append((f"{customers} customers, {kind}", *cells))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.shop.bench")
    parser.add_argument("--seconds", type=float, default=4.0, help="of each of the turns")
    seconds = parser.parse_args().seconds
    with (
        run_two_servers() as servers,
        open_shop_environment(servers, modules=ALONE) as town,
    ):
        rows = asyncio.run(measure(town, seconds))
    columns = ["a second", "p50 ms", "p99 ms", f"share, bar {TARGET_RATIO}"]
    DemoReporter(stdout_console()).table(build_comparison_table("Three services", columns, rows))


if __name__ == "__main__":
    main()
