"""Compare the path from an HTTP request to a consumer's row with a hand-written outbox and inbox.

    python -m benchmarks.whole_path
    python -m benchmarks.whole_path --code polling direct --loads steady

A FastAPI process stores an order with its record, and runs the relay. A second process consumes
the record and inserts an invoice in another database. PostgreSQL has fsync on, and its default of
no prepared transactions.

    polling  a psycopg pool, a relay that polls ten times a second, and FastStream with an inbox
    woken    the same, but each commit wakes the relay
    0.9.0    that release, with global transactions and the relay's default options
    default  the same program on this source
    direct   this source with `direct_rounds=True`, and `connection=` on the baseline's pool

    idle      no orders; the CPU is per second, and omits the broker
    sparse    4 orders a second at random times, the same for all
    moderate  20 orders a second, likewise
    steady    100 orders a second
    clients   32 clients, as fast as their orders are accepted

All implementations run throughout, each with a PostgreSQL server of its own. They are idle
together, and then take turns at each load. The latency ends at the invoice's INSERT, and the rate
counts the time to the last one. The CPU per order is that of both processes, PostgreSQL and the
broker, without the clients, and can only be read on Linux. Each order must have one invoice.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import random
import sys
from collections.abc import Awaitable, Mapping
from contextlib import AsyncExitStack

from benchmarks.whole_path import report
from benchmarks.whole_path.deployment import Deployment, Implementation, Sample, read_cpu_seconds
from syncpoint.participants.kafka.embedded import Brokers
from tests.released.versions import RELEASE_0_9_0

IMPLEMENTATIONS = {
    "polling": Implementation("by_hand", "shop"),
    "woken": Implementation("by_hand", "woken_shop"),
    "0.9.0": Implementation("services", "shop", RELEASE_0_9_0),
    "default": Implementation("services", "shop"),
    "direct": Implementation("services", "direct_shop"),
}
LOADS = "idle", "sparse", "moderate", "steady", "clients"
SETTLE_SECONDS = 5
"""For the jobs that follow a start."""
IDLE_SECONDS = 20
WARM_UP_ORDERS = 200
RANDOM_RATES = {"sparse": 4, "moderate": 20}
STEADY_RATE = 100
ORDERS_PER_TURN = {"sparse": 24, "moderate": 60, "steady": 300, "clients": 800}


def place_orders(deployment: Deployment, load: str, orders: int, seed: int) -> Awaitable[None]:
    if load == "clients":
        return deployment.place_concurrently(orders)
    if load == "steady":
        return deployment.place_at([number / STEADY_RATE for number in range(orders)])
    generator = random.Random(seed)
    seconds = orders / RANDOM_RATES[load]
    return deployment.place_at(sorted(generator.uniform(0, seconds) for _ in range(orders)))


async def measure_idle(
    deployments: Mapping[str, Deployment], scale: float
) -> dict[str, list[Sample]]:
    await asyncio.sleep(SETTLE_SECONDS * scale)
    samples = await asyncio.gather(
        *(each.measure(asyncio.sleep(IDLE_SECONDS * scale)) for each in deployments.values())
    )
    return {name: [sample] for name, sample in zip(deployments, samples, strict=True)}


async def warm_up(deployments: Mapping[str, Deployment], scale: float) -> None:
    """Fill the pools, and let the JVM compile the code of plain and transactional requests."""
    for load in "clients", "steady":
        orders = round(WARM_UP_ORDERS * scale)
        await asyncio.gather(
            *(each.measure(place_orders(each, load, orders, 0)) for each in deployments.values())
        )


async def measure_turns(
    deployments: Mapping[str, Deployment], load: str, options: argparse.Namespace
) -> dict[str, list[Sample]]:
    samples: dict[str, list[Sample]] = {name: [] for name in deployments}
    orders = max(round(ORDERS_PER_TURN[load] * options.scale), 2)
    for number in range(options.rounds):
        print(f"{load}: round {number + 1} of {options.rounds}", file=sys.stderr)
        for name in reversed(samples) if number % 2 else samples:
            each = deployments[name]
            samples[name].append(await each.measure(place_orders(each, load, orders, number)))
    return samples


async def compare(brokers: Brokers, options: argparse.Namespace) -> report.Results:
    samples = {}
    async with AsyncExitStack() as stack:
        deployments = {
            name: Deployment(stack, implementation, brokers, options.batch_size)
            for name, implementation in IMPLEMENTATIONS.items()
            if name in options.code
        }
        for each in deployments.values():
            await each.wait_until_ready()
        if "idle" in options.loads:  # first, because a relay polls more often after a row
            samples["idle"] = await measure_idle(deployments, options.scale)
        if loads := [load for load in ORDERS_PER_TURN if load in options.loads]:
            await warm_up(deployments, options.scale)
        for load in loads:
            samples[load] = await measure_turns(deployments, load, options)
        for each in deployments.values():
            each.verify_rows()
    return {
        load: {name: report.summarize(turns) for name, turns in by_name.items()}
        for load, by_name in samples.items()
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--code", nargs="+", choices=IMPLEMENTATIONS, default=IMPLEMENTATIONS)
    parser.add_argument("--loads", nargs="+", choices=LOADS, default=LOADS)
    parser.add_argument("--rounds", type=int, default=3, help="turns at each load")
    parser.add_argument("--scale", type=float, default=1, help="multiplies the length of a turn")
    parser.add_argument("--batch-size", type=int, default=1, help="consumed per transaction")
    options = parser.parse_args()
    if not read_cpu_seconds(os.getpid()):
        parser.error("this benchmark needs Linux's /proc")
    with Brokers() as brokers:
        results = asyncio.run(compare(brokers, options))
    report.print_figures(results)
    report.print_ratios(results)
    report.print_targets(results)


if __name__ == "__main__":
    main()
