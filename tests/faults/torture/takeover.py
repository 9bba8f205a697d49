"""Measure how long branches stay in doubt after their coordinator is killed with SIGKILL.

    python -m tests.faults.torture.takeover [--store etcd] [--kills 20] [--transactions 100]
        [--daemons 2]

The log is on three dedicated servers or in one of the databases. Two PostgreSQL servers run with
fsync on, and several daemons with default settings. A service prepares its transactions in both
databases, records a decision for half of them, and is killed. The time until the first branch is
completed shows the detection delay, and the time until the last one the whole takeover. The exit
code is 1 if anything is lost or left prepared, or if the 99th percentile exceeds two seconds.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import signal
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import msgspec
import psycopg

from syncpoint._demo.environment import run_two_servers
from tests.faults.crash.fork_server import ForkServer
from tests.faults.crash.harness import CrashHarness
from tests.faults.crash.process import AMOUNT, Plan
from tests.support.servers.clusters import STORES, new_logs
from tests.support.servers.daemon import daemon
from tests.support.servers.etcd import new_prefix
from tests.support.waiting import until_blocking

TARGET_SECONDS = 2.0
DEADLINE_SECONDS = 50.0
SLOTS_PER_TRANSACTION = 8
"""Prepared-transaction slots of a server, which all processes share."""
_PREPARED = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"


class Takeover(msgspec.Struct, frozen=True):
    """The seconds from a kill until the first and the last branch were completed."""

    first: float
    last: float


@contextmanager
def daemons_on(log: str, place: CrashHarness, daemons: int) -> Iterator[None]:
    """Run daemons on the log, and wait until they are ready."""
    config = str(place.config(log, DEADLINE_SECONDS))
    with ExitStack() as stack:
        options = ("--config", config)
        started = [stack.enter_context(daemon(place.folder, *options)) for _ in range(daemons)]
        for item in started:
            item.wait_until_ready()
        yield


async def kill_one(harness: CrashHarness, log: str, transactions: int) -> Takeover:
    """Kill a coordinator, and assert that the daemons complete all its transfers atomically."""
    name = new_prefix()
    account_ids = [f"{name}-{number}" for number in range(transactions)]
    harness.open_accounts(account_ids)
    crowd = await harness.nursery.start(
        Plan(
            role="crowd",
            log=log,
            many=tuple(account_ids),
            timeout=DEADLINE_SECONDS,
            accounts=harness.direct["accounts"],
            ledger=harness.direct["ledger"],
        )
    )
    await crowd.until("reached")
    killed = float(crowd.tagged_lines("reached")[0])
    first, last = await asyncio.to_thread(_watch, harness, 2 * transactions)
    assert await crowd.ended() == -signal.SIGKILL, harness.nursery.errors()
    assert harness.balance_changes(account_ids) == ([-AMOUNT, 0], [AMOUNT, 0])
    return Takeover(first - killed, last - killed)


def _watch(harness: CrashHarness, branches: int) -> tuple[float, float]:
    """Return the monotonic times at which the first and the last branch were completed."""
    with ExitStack() as stack:
        sessions = [
            stack.enter_context(psycopg.connect(url, autocommit=True))
            for url in harness.direct.values()
        ]

        def until_fewer_than(limit: int) -> float:
            until_blocking(lambda: sum(map(_count, sessions)) < limit)
            return time.monotonic()

        return until_fewer_than(branches), until_fewer_than(1)


def _count(session: psycopg.Connection[tuple[int]]) -> int:
    return (session.execute(_PREPARED).fetchone() or (0,))[0]


def percentile(seconds: Sequence[float], percent: int) -> float:
    """Return a percentile by the nearest-rank method."""
    return sorted(seconds)[math.ceil(len(seconds) * percent / 100) - 1]


async def _measure(harness: CrashHarness, log: str, kills: int, transactions: int) -> int:
    takeovers = []
    for number in range(1, kills + 1):
        takeovers.append(await kill_one(harness, log, transactions))
        latest = takeovers[-1]
        print(f"kill {number}: first {latest.first:.2f} s, last {latest.last:.2f} s", flush=True)
    last = [item.last for item in takeovers]
    for name, seconds in (("first", [item.first for item in takeovers]), ("last", last)):
        p50, p99 = percentile(seconds, 50), percentile(seconds, 99)
        print(f"{name} branch ended: p50 {p50:.2f} s, p99 {p99:.2f} s, max {max(seconds):.2f} s")
    return int(percentile(last, 99) > TARGET_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.takeover")
    parser.add_argument("--store", choices=STORES, default="etcd")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--transactions", type=int, default=100)
    parser.add_argument("--daemons", type=int, default=2)
    arguments = parser.parse_args()
    transactions: int = arguments.transactions
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-")))
        settings = {"max_connections": str(transactions + 100)}
        servers = stack.enter_context(
            run_two_servers(SLOTS_PER_TRANSACTION * transactions, settings)
        )
        harness = CrashHarness(servers, stack.enter_context(ForkServer(directory)), directory)
        log = stack.enter_context(new_logs(arguments.store, servers[0]))()
        stack.enter_context(daemons_on(log, harness, arguments.daemons))
        return asyncio.run(_measure(harness, log, arguments.kills, transactions))


if __name__ == "__main__":
    sys.exit(main())
