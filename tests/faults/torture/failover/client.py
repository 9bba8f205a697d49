"""A client process: `python -m tests.faults.torture.failover.client PLAN`.

It prints one JSON response per line and reads commands from standard input:

    drain   start no more operations, but keep recovering transactions and sagas
    crash   exit in the next transaction that has committed one branch and not the other
    hold X  lock rows and start slow steps, whose names have the prefix X

The process exits at the end of its input, so it cannot outlive the runner.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import os
import random
import sys
import threading
import time
from collections.abc import Callable

import msgspec
import pytest

from syncpoint.coordinator.runtime import failpoint
from tests.faults.timing import pace, pace_blocking
from tests.faults.torture.failover.model import CRASH_EXIT_CODE, ClientPlan, Kind
from tests.faults.torture.failover.workload import Workload
from tests.support.system_clock import follow_patched_time

WORKERS: tuple[tuple[Kind, ...], ...] = (
    ("transfer",),
    ("single",),
    ("transfer", "payment", "payment"),
    ("fenced", "single"),
    ("saga",),
    ("snapshot",),
)
"""The kinds of operation of each worker. A blocked kind does not hold up the others."""
PAUSE_MAX = 0.5


def skew_clock(seconds: float) -> None:
    """Shift the wall clock of this process."""
    follow_patched_time(pytest.MonkeyPatch())
    real_time_ns = time.time_ns
    time.time_ns = lambda: real_time_ns() + int(seconds * 1e9)
    time.time = lambda: time.time_ns() / 1e9


def crash_between_commits() -> None:
    """Exit before the last commit of the next transaction with two branches."""
    started: list[object] = []

    def on_failpoint(point: str) -> None:
        if point == "commit:before" and failpoint.owner in started:
            pace_blocking(0.1)  # The server usually finishes the first commit meanwhile.
            os._exit(CRASH_EXIT_CODE)
        if point in ("commit:before", "carry:before"):
            started.append(failpoint.owner)

    failpoint.install(on_failpoint)


def read_commands(draining: threading.Event, hold: Callable[[str], None]) -> None:
    commands = {"drain": draining.set, "crash": crash_between_commits, "hold": hold}
    for line in sys.stdin:
        name, *arguments = line.split()
        commands[name](*arguments)
    os._exit(0)


async def work(workload: Workload, plan: ClientPlan, worker: int, draining: threading.Event):
    draw = random.Random(f"{plan.seed} {plan.name} {worker}")
    for count in itertools.count():
        if draining.is_set():
            return
        kind = "transfer" if plan.transfers_only else draw.choice(WORKERS[worker])
        response = await workload.run(f"{plan.name}.{worker}.{count}", kind, draw)
        os.write(sys.stdout.fileno(), msgspec.json.encode(response) + b"\n")
        await pace(draw.uniform(0, PAUSE_MAX * (3 if kind == "saga" else 1)))


async def serve(plan: ClientPlan) -> None:
    draining = threading.Event()
    loop = asyncio.get_running_loop()
    workload = Workload(plan)

    def hold(prefix: str) -> None:
        asyncio.run_coroutine_threadsafe(workload.contention.hold(prefix), loop)

    threading.Thread(target=read_commands, args=(draining, hold), daemon=True).start()
    await workload.open()
    workers = [
        n for n, kinds in enumerate(WORKERS) if plan.takes_snapshots or "snapshot" not in kinds
    ]
    await asyncio.gather(*(work(workload, plan, n, draining) for n in workers))
    await asyncio.Event().wait()


def main() -> None:
    plan = msgspec.json.decode(sys.argv[1], type=ClientPlan)
    if plan.skew:
        skew_clock(plan.skew)
    elapsed = time.monotonic() - plan.epoch
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s", level=logging.INFO)
    logging.info("started at %.1f s of the run, with a clock skew of %g s", elapsed, plan.skew)
    asyncio.run(serve(plan))


if __name__ == "__main__":
    main()
