"""Whether anything grows over many transactions with a topic: `python -m tests.torture.leaks`.

A database and a topic, 20,000 transactions in mode `prepared`, and as many in `last_resource`; a
tenth of them in each chunk, and a look at the process and at the broker after each. What the first
chunk leaves is what a service needs; of what comes on top nothing may stay. Exit code 1 if it does.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import os
import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec
import psycopg
from msgspec.structs import replace

from syncpoint import Coordinator
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client.pool import MAX_CONNECTIONS
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.support.kafka_sending import ids_in

CHUNKS = 10
SETTLE_SECONDS_MAX = 30.0
POOL = 4
OPEN_STATES = ("Ongoing", "PrepareCommit", "PrepareAbort")

SOCKETS_MAX = MAX_CONNECTIONS + POOL + 8
"""To the broker, to the database, and a few: second phases, the sweep, the event loop's own."""
TASKS_MAX = MAX_CONNECTIONS + 8
"""A reader for each connection to the broker, and a few that work as long as a service does."""
MEMORY_MORE_MB = 8.0
"""Of a process that does nothing else: what others have left there comes and goes."""
OBJECTS_MORE = 1000
"""What deadlines hold that have been cancelled: an event loop lets go of many of them at once."""
OBJECTS_EACH = 0.02
IDS_MORE = 8


class Look(msgspec.Struct, frozen=True):
    """What there is after so many transactions, while none runs."""

    transactions: int
    memory_mb: float
    objects: int
    sockets: int
    tasks: int
    open: int
    """Transactions that have not ended at the broker."""
    prepared: int
    """Transactions that have not ended at the database."""
    remembered: int | None = None
    """Transactional ids that the broker keeps. To list them takes memory here, so that it is done
    after the first chunk and the last, when the rest has been seen."""


def grown(looks: Sequence[Look], *, is_alone: bool = True) -> list[str]:
    """What has grown from the first look to the last, in words; nothing when all is well.

    Memory is that of the whole process, and is left out unless the run `is_alone` in it.
    """
    first, last = looks[0], looks[-1]
    count = last.transactions - first.transactions
    wrong = []
    if is_alone and last.memory_mb - first.memory_mb > MEMORY_MORE_MB:
        wrong.append(f"memory from {first.memory_mb:.1f} to {last.memory_mb:.1f} MB")
    if last.objects - first.objects > OBJECTS_EACH * count + OBJECTS_MORE:
        wrong.append(f"objects from {first.objects} to {last.objects}")
    if last.sockets > max(first.sockets, SOCKETS_MAX):
        wrong.append(f"sockets from {first.sockets} to {last.sockets}")
    if last.tasks > max(first.tasks, TASKS_MAX):
        wrong.append(f"tasks from {first.tasks} to {last.tasks}")
    if (last.remembered or 0) > (first.remembered or 0) + IDS_MORE:
        wrong.append(f"transactional ids from {first.remembered} to {last.remembered}")
    if last.open:
        wrong.append(f"{last.open} transactions are open at the broker")
    if last.prepared:
        wrong.append(f"{last.prepared} transactions are prepared in the database")
    return wrong


async def run(
    url: str,
    servers: str,
    topic: str,
    mode: str,
    *,
    transactions: int,
    clients: int = 32,
    chunks: int = CHUNKS,
) -> list[Look]:
    """Make so many transactions, and look after every chunk of them. Raises if one fails."""
    with tempfile.TemporaryDirectory(prefix="syncpoint-leaks-") as folder:
        ledger = PostgreSQL("ledger", url, pool_size=POOL)
        events = Kafka("events", servers, mode=mode)
        coordinator = Coordinator(
            f"sqlite:///{Path(folder) / 'log.db'}", cluster="leaks", participants=[ledger, events]
        )
        looks = []
        before, sockets = await ids_in(servers), _sockets()
        async with coordinator:
            for chunk in range(1, chunks + 1):
                number = transactions // chunks
                await _chunk(coordinator, ledger, events, topic, number, clients)
                look = await _look(chunk * number, servers, url, before)
                if chunk in (1, chunks):
                    look = replace(look, remembered=len(await ids_in(servers) - before))
                looks.append(replace(look, sockets=look.sockets - sockets))
        return looks


async def _chunk(
    coordinator: Coordinator,
    ledger: PostgreSQL,
    events: Kafka,
    topic: str,
    number: int,
    clients: int,
) -> None:
    left = iter(range(number))

    async def client() -> None:
        for each in left:
            async with coordinator.transaction():
                await events.send(topic, b"%d" % each)
                connection = await ledger.connection()
                await connection.execute(b"INSERT INTO entry DEFAULT VALUES")

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())


async def _look(transactions: int, servers: str, url: str, before: set[str]) -> Look:
    """Once the broker has ended what it was told to end, and no task is on its way to its end.

    The ids that were there before are not ours.
    """
    tasks, still_open = -1, {""}
    with suppress(TimeoutError):
        async with asyncio.timeout(SETTLE_SECONDS_MAX):
            while tasks != len(asyncio.all_tasks()) or still_open:
                tasks = len(asyncio.all_tasks())
                await asyncio.sleep(0.1)
                still_open = await ids_in(servers, *OPEN_STATES) - before
    gc.collect()
    return Look(
        transactions=transactions,
        memory_mb=_resident_mb(),
        objects=len(gc.get_objects()),
        sockets=_sockets(),
        tasks=tasks,
        open=len(still_open),
        prepared=_prepared(url),
    )


def _prepared(url: str) -> int:
    with psycopg.connect(url) as connection:
        row = connection.execute(
            "SELECT count(*) FROM pg_prepared_xacts WHERE database = current_database()"
        ).fetchone()
    return int(row[0]) if row else 0


def _resident_mb() -> float:
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE") / 1e6


def _sockets() -> int:
    found = 0
    for each in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the descriptor that lists the others is gone already
            found += os.readlink(each).startswith("socket:")
    return found


def table(looks: Sequence[Look]) -> str:
    """A line for each look."""
    headings = ("transactions", "MB", "objects", "sockets", "tasks", "open", "prepared", "ids")
    lines = ["".join(f"{heading:>13}" for heading in headings)]
    for each in looks:
        values = (each.transactions, f"{each.memory_mb:.1f}", *msgspec.structs.astuple(each)[2:])
        lines.append("".join(f"{'' if value is None else value:>13}" for value in values))
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.torture.leaks")
    parser.add_argument("--transactions", type=int, default=20_000, help="in each mode")
    parser.add_argument("--clients", type=int, default=32)
    arguments = parser.parse_args()
    code = 0
    with EmbeddedServer(max_prepared_transactions=64) as server, Brokers() as brokers:
        url = server.create_database("leaks")
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("CREATE TABLE entry (note text)")
        for mode in ("prepared", "last_resource"):
            topic = brokers.create_topic(f"leaks-{mode}", 6)
            looks = asyncio.run(
                run(
                    url,
                    brokers.bootstrap_servers,
                    topic,
                    mode,
                    transactions=arguments.transactions,
                    clients=arguments.clients,
                )
            )
            wrong = grown(looks)
            code = 1 if wrong else code
            print(f"Mode {mode}\n{table(looks)}\n{'; '.join(wrong) or 'nothing grows'}", flush=True)
    return code


if __name__ == "__main__":
    sys.exit(main())
