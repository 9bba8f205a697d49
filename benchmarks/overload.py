"""Measure the commits of a process whose requests arrive at a set rate, whatever the responses.

    python -m benchmarks.overload
    python -m benchmarks.overload --release 0.9.0

A transfer writes to two PostgreSQL servers with fsync on, and has a timeout of one second. It waits
there for a fifth of that time, so the slots bound the capacity. In the last case it does not wait,
so the CPU does. Each case has a process of its own, which also generates the requests. Threaded
callers have a thread for each open request.

A case first measures its capacity, with callers that wait for each response. An overload begins on
an idle process, and is measured from its third second on. The time to a rejection counts from the
moment at which a request was due, and includes its retries. Every failure counts as a rejection.
A stall is a table lock of 2.5 s under 60% of the capacity. The speed of a shared CPU varies within
seconds, so the last case measures its capacity and its overload seven times, and shows the median.

The exit status is 1 if a row misses a target, or if its requests did not arrive at their rate.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import os
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import NamedTuple

import psycopg

from syncpoint import Coordinator, TransactionError
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

TIMEOUT = 1.0
SLOTS = 8
CALLERS = 2 * SLOTS
"""The callers that measure the capacity. They leave no slot idle."""
THREADS = 1500
"""Enough for ten times the capacity, even if each request takes three timeouts."""

WARM_UP_SECONDS = 0.5
CAPACITY_SECONDS = 2.5
ONSET_SECONDS = 2 * TIMEOUT
"""At twice the capacity, the wait in an unbounded queue reaches the timeout after this time."""
WINDOW_SECONDS = 3.0

STALL_LOAD = 0.6
BEFORE_STALL_SECONDS = 2.0
STALL_SECONDS = 2.5 * TIMEOUT
RECOVERY_SECONDS = 3 * TIMEOUT

MIN_COMMIT_RATIO = 0.8
MIN_RECOVERY_RATIO = 0.95
MAX_REJECTION_RATIO = 0.2
MIN_ARRIVAL_RATIO = 0.9

DATABASES = ("accounts", "ledger")
INSERT = "INSERT INTO entry SELECT 1 FROM pg_sleep(%s)"
COLUMNS = (
    "case",
    "capacity per second",
    "load / capacity",
    "commits / capacity",
    "commits after a stall / before",
    "median rejection / timeout",
    "rejections that are `Overloaded`",
    "missed",
)

Transfer = Callable[[], Awaitable[None]]


class Case(NamedTuple):
    """A kind of caller and transfer, and its loads as multiples of the capacity."""

    is_threaded: bool
    attempts: int
    statement_seconds: float = TIMEOUT / 10
    loads: Sequence[int] = (2, 4, 10)
    has_stall: bool = True
    rounds: int = 1


CASES = {
    "async": Case(is_threaded=False, attempts=1),
    "async-retries": Case(is_threaded=False, attempts=3),
    "threads": Case(is_threaded=True, attempts=1),
    "threads-retries": Case(is_threaded=True, attempts=3),
    "cpu-bound": Case(
        is_threaded=False, attempts=1, statement_seconds=0.0, loads=(2,), has_stall=False, rounds=7
    ),
}


class Request(NamedTuple):
    """The times of a request on the monotonic clock, and the name of its error, if any."""

    due: float
    began: float
    ended: float
    error: str


class Window(NamedTuple):
    """A period on the monotonic clock."""

    start: float
    seconds: float

    @property
    def end(self) -> float:
        return self.start + self.seconds

    def includes(self, moment: float) -> bool:
        return self.start <= moment < self.end

    def arrival_rate(self, requests: Sequence[Request]) -> float:
        return sum(self.includes(each.began) for each in requests) / self.seconds

    def commit_rate(self, requests: Sequence[Request]) -> float:
        return sum(self.includes(each.ended) for each in requests if not each.error) / self.seconds


class Row(NamedTuple):
    """The cells after a case's capacity, and whether each of their targets is met."""

    capacity: float
    cells: Sequence[str]
    targets: dict[str, bool]
    commits: float = 0.0


@asynccontextmanager
async def open_service(case: Case, urls: Sequence[str]) -> AsyncIterator[Transfer]:
    databases = [
        PostgreSQL(name, url, pool_size=SLOTS) for name, url in zip(DATABASES, urls, strict=True)
    ]
    coordinator = Coordinator(urls[0], cluster="bench", participants=databases)

    @coordinator.transactional(timeout=TIMEOUT, attempts=case.attempts)
    async def transfer() -> None:
        for database in databases:
            await (await database.connection()).execute(INSERT, (case.statement_seconds,))

    @coordinator.transactional(timeout=TIMEOUT, attempts=case.attempts)
    def transfer_blocking() -> None:
        for database in databases:
            database.blocking.connection().execute(INSERT, (case.statement_seconds,))

    if not case.is_threaded:
        async with coordinator:
            yield transfer
        return
    # The first call opens the coordinator on its own thread, as in a WSGI server.
    with ThreadPoolExecutor(THREADS) as threads:
        # Starting a thread under load would delay the next request.
        all_started = threading.Barrier(THREADS)
        await asyncio.gather(
            *(asyncio.wrap_future(threads.submit(all_started.wait)) for _ in range(THREADS))
        )
        yield lambda: asyncio.wrap_future(threads.submit(transfer_blocking))


async def send_request(transfer: Transfer, due: float) -> Request:
    began = time.monotonic()
    try:
        await transfer()
    except TransactionError as error:
        return Request(due, began, time.monotonic(), type(error).__name__)
    return Request(due, began, time.monotonic(), "")


async def send_at_rate(transfer: Transfer, rate: float, until: float) -> list[Request]:
    """Start evenly spaced requests until the given time, and wait for all of them."""
    start = time.monotonic()
    requests = []

    async def send(due: float) -> None:
        requests.append(await send_request(transfer, due))

    async with asyncio.TaskGroup() as group:  # like a server, it keeps no finished task
        for number in range(int((until - start) * rate)):
            due = start + number / rate
            # Late requests start together, or else a busy event loop would lower the rate.
            if (delay := due - time.monotonic()) > 0:
                await asyncio.sleep(delay)
            group.create_task(send(due))
    return requests


async def measure_capacity(transfer: Transfer, seconds: float) -> float:
    """Return the commits per second of callers that wait for each response."""
    start = time.monotonic()

    async def count_commits() -> int:
        commits = 0
        while (now := time.monotonic()) < start + seconds:
            commits += not (await send_request(transfer, now)).error
        return commits

    counts = await asyncio.gather(*(count_commits() for _ in range(CALLERS)))
    return sum(counts) / (time.monotonic() - start)


async def measure_overload(transfer: Transfer, capacity: float, load: int) -> Row:
    window = Window(time.monotonic() + ONSET_SECONDS, WINDOW_SECONDS)
    requests = await send_at_rate(transfer, load * capacity, window.end)
    arrivals = window.arrival_rate(requests) / capacity
    commits = window.commit_rate(requests) / capacity
    cells = [f"{arrivals:.1f}", f"{commits:.2f}", ""]
    targets = {"load": arrivals >= MIN_ARRIVAL_RATIO * load, "commits": commits >= MIN_COMMIT_RATIO}
    failures = [each for each in requests if each.error and window.includes(each.ended)]
    if not failures:
        return Row(capacity, [*cells, "none", ""], {**targets, "rejection": False}, commits)
    rejection = statistics.median(each.ended - each.due for each in failures) / TIMEOUT
    # By name, because an earlier release has no such class.
    overloaded = statistics.mean(each.error == "Overloaded" for each in failures)
    cells += [f"{rejection:.2f}", f"{overloaded:.0%}"]
    return Row(capacity, cells, {**targets, "rejection": rejection <= MAX_REJECTION_RATIO}, commits)


async def lock_table(url: str, window: Window) -> None:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        await asyncio.sleep(window.start - time.monotonic())
        await connection.execute("LOCK TABLE entry")
        await asyncio.sleep(window.end - time.monotonic())


async def measure_stall(transfer: Transfer, capacity: float, url: str) -> Row:
    before = Window(time.monotonic() + WARM_UP_SECONDS, BEFORE_STALL_SECONDS)
    stall = Window(before.end, STALL_SECONDS)
    after = Window(stall.end + RECOVERY_SECONDS, WINDOW_SECONDS)
    requests, _ = await asyncio.gather(
        send_at_rate(transfer, STALL_LOAD * capacity, after.end), lock_table(url, stall)
    )
    arrivals = after.arrival_rate(requests) / capacity
    earlier = before.commit_rate(requests)
    recovery = after.commit_rate(requests) / earlier if earlier else 0.0
    targets = {
        "load": arrivals >= MIN_ARRIVAL_RATIO * STALL_LOAD,
        "recovery": recovery >= MIN_RECOVERY_RATIO,
    }
    return Row(capacity, [f"{arrivals:.1f}", "", f"{recovery:.2f}", "", ""], targets)


async def measure_case(name: str, urls: Sequence[str]) -> bool:
    """Print the rows of a case, and return whether all of them meet their targets."""
    case = CASES[name]
    missed = []

    def print_row(row: Row) -> None:
        names = [target for target, is_met in row.targets.items() if not is_met]
        missed.extend(names)
        print_cells([name, f"{row.capacity:.0f}", *row.cells, ", ".join(names)])

    async with open_service(case, urls) as transfer:
        await send_request(transfer, time.monotonic())  # opens the coordinator of threaded callers
        await measure_capacity(transfer, WARM_UP_SECONDS)
        capacity = await measure_capacity(transfer, CAPACITY_SECONDS)
        assert capacity, f"no transfer of {name} committed within {TIMEOUT:g} s"
        if case.has_stall:
            print_row(await measure_stall(transfer, capacity, urls[0]))
        for load in case.loads:
            rows = [await measure_overload(transfer, capacity, load)]
            while len(rows) < case.rounds:
                capacity = await measure_capacity(transfer, CAPACITY_SECONDS)
                rows.append(await measure_overload(transfer, capacity, load))
            rows.sort(key=lambda row: row.commits)
            print_row(rows[len(rows) // 2])
    return not missed


def print_cells(cells: Sequence[str]) -> None:
    print(f"| {' | '.join(cells)} |", flush=True)


def create_database(server: EmbeddedServer, case: str) -> str:
    url = server.create_database(case.replace("-", "_"))
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE entry (n int)")
    return url


def run_cases(names: Sequence[str], release: str | None) -> int:
    from tests.released import versions  # a release runs this file too, and lacks the tests

    python = [sys.executable]
    variables = dict(os.environ)
    if release:
        python = versions.command()
        variables = versions.environment(versions.install_release(versions.HERE / release))
    print_cells(COLUMNS)
    print("|---" * len(COLUMNS) + "|", flush=True)
    codes = []
    with EmbeddedServer() as accounts, EmbeddedServer() as ledger:
        for name in names:
            urls = [create_database(server, name) for server in (accounts, ledger)]
            command = [*python, "-P", __file__, "--cases", name, "--worker", *urls]
            codes.append(subprocess.run(command, env=variables).returncode)
    print(
        f"\nTargets: commits at least {MIN_COMMIT_RATIO:g}, after a stall at least "
        f"{MIN_RECOVERY_RATIO:g}, and a rejection within {MAX_REJECTION_RATIO:g}"
    )
    return int(any(codes))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES))
    parser.add_argument("--release", help="measure this recorded release instead, such as 0.9.0")
    parser.add_argument("--worker", nargs=len(DATABASES), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if not options.worker:
        return run_cases(options.cases, options.release)
    logging.basicConfig(filename=os.devnull)  # a service pays for formatting its warnings
    return int(not asyncio.run(measure_case(options.cases[0], options.worker)))


if __name__ == "__main__":
    sys.exit(main())
