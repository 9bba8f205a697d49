"""How long branches stay in doubt after `kill -9` of a coordinator that holds many of them.

    python -m tests.torture.takeover [--store etcd] [--kills 20] [--transactions 100] [--daemons 2]

The log is in three servers of its own, or in one of the databases; there are two PostgreSQL with
fsync on, and some `syncpoint serve` with the settings that a user gets. A service prepares its
transactions in both databases, of which the log decides each other one, and is killed; nobody else
is told. Measured is the time from the kill to the end of the last branch, and to that of the first,
which tells how long it took to notice. Exit code 1 if something was lost or left, or if the 99th of
a hundred kills took more than two seconds.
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

from syncpoint._demo.servers import run_two_servers
from tests.crash.nursery import Nursery
from tests.crash.place import Place
from tests.crash.process import AMOUNT, Plan
from tests.crash.test_crash_many import moved
from tests.support.clusters import STORES, new_logs
from tests.support.daemon import daemon
from tests.support.etcd import new_prefix

BAR_SECONDS = 2.0
DEADLINE_SECONDS = 50.0
GIVE_UP_SECONDS = 60.0
SLOTS_EACH = 8
"""Of a server for each transaction, since all processes share them."""
POLL_SECONDS = 0.01
_PREPARED = "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"


class Takeover(msgspec.Struct, frozen=True):
    """After one kill: when the first branch was ended, and when the last, in seconds."""

    first: float
    last: float


@contextmanager
def daemons_on(log: str, place: Place, daemons: int) -> Iterator[None]:
    """So many daemons, ready."""
    config = str(place.config(log, DEADLINE_SECONDS))
    with ExitStack() as stack:
        options = ("--config", config)
        started = [stack.enter_context(daemon(place.folder, *options)) for _ in range(daemons)]
        for each in started:
            each.wait_until_ready()
        yield


async def kill_one(place: Place, log: str, transactions: int) -> Takeover:
    """Raises `AssertionError` if not all is ended by the others, or half of a transfer is there."""
    name = new_prefix()
    everybody = [f"{name}-{number}" for number in range(transactions)]
    place.open_accounts(everybody)
    crowd = await place.nursery.start(
        Plan(
            role="crowd",
            log=log,
            many=tuple(everybody),
            timeout=DEADLINE_SECONDS,
            accounts=place.direct["accounts"],
            ledger=place.direct["ledger"],
        )
    )
    await crowd.until("reached")
    killed = float(crowd.said("reached")[0])
    first, last = await asyncio.to_thread(_watch, place, 2 * transactions)
    assert await crowd.ended() == -signal.SIGKILL, place.nursery.errors()
    assert moved(place, everybody) == ([-AMOUNT, 0], [AMOUNT, 0])
    return Takeover(first - killed, last - killed)


def _watch(place: Place, branches: int) -> tuple[float, float]:
    """When the first of so many branches was gone, and when the last, on the monotonic clock."""
    give_up = time.monotonic() + GIVE_UP_SECONDS
    with ExitStack() as stack:
        sessions = [
            stack.enter_context(psycopg.connect(url, autocommit=True))
            for url in place.direct.values()
        ]

        def until_fewer_than(limit: int) -> float:
            while sum(_count(session) for session in sessions) >= limit:
                assert time.monotonic() < give_up, "it did not come to pass"
                time.sleep(POLL_SECONDS)
            return time.monotonic()

        return until_fewer_than(branches), until_fewer_than(1)


def _count(session: psycopg.Connection[tuple[int]]) -> int:
    return (session.execute(_PREPARED).fetchone() or (0,))[0]


def share(seconds: Sequence[float], of_hundred: int) -> float:
    """The least time within which so many of a hundred ended."""
    return sorted(seconds)[math.ceil(len(seconds) * of_hundred / 100) - 1]


async def _measure(place: Place, log: str, kills: int, transactions: int) -> int:
    found = []
    for number in range(1, kills + 1):
        found.append(await kill_one(place, log, transactions))
        latest = found[-1]
        print(f"kill {number}: first {latest.first:.2f} s, last {latest.last:.2f} s", flush=True)
    last = [each.last for each in found]
    for name, seconds in (("first", [each.first for each in found]), ("last", last)):
        p50, p99 = share(seconds, 50), share(seconds, 99)
        print(f"{name} branch ended: p50 {p50:.2f} s, p99 {p99:.2f} s, max {max(seconds):.2f} s")
    return int(share(last, 99) > BAR_SECONDS)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.torture.takeover")
    parser.add_argument("--store", choices=STORES, default="etcd")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--transactions", type=int, default=100)
    parser.add_argument("--daemons", type=int, default=2)
    arguments = parser.parse_args()
    transactions: int = arguments.transactions
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="syncpoint-")))
        room = {"max_connections": str(transactions + 100)}
        servers = stack.enter_context(run_two_servers(SLOTS_EACH * transactions, room))
        place = Place(servers, stack.enter_context(Nursery(folder)), folder)
        log = stack.enter_context(new_logs(arguments.store, servers[0]))()
        stack.enter_context(daemons_on(log, place, arguments.daemons))
        return asyncio.run(_measure(place, log, arguments.kills, transactions))


if __name__ == "__main__":
    sys.exit(main())
