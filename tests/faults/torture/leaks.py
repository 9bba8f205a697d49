"""Check for leaks over many transactions with a topic: `python -m tests.faults.torture.leaks`.

It runs 20,000 transactions in each of the modes `prepared` and `last_resource`, in ten chunks, and
samples the process and the broker after each. The first sample is the baseline. The exit code is 1
if anything grows beyond it.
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
from syncpoint.coordinator.engine.participants import ParticipantRegistry
from syncpoint.kafka import Kafka
from syncpoint.participants.kafka.client.pool import MAX_CONNECTIONS
from syncpoint.participants.kafka.embedded import Brokers
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL
from tests.faults.timing import pace
from tests.support.participants.kafka.sending import ids_in_states

CHUNKS = 10
SETTLE_TIMEOUT = 30.0
POOL = 4
OPEN_STATES = ("Ongoing", "PrepareCommit", "PrepareAbort")

MAX_SOCKETS = MAX_CONNECTIONS + POOL + 8
"""Connections to the broker and the database, plus phase two, the sweep and the event loop."""
MAX_TASKS = MAX_CONNECTIONS + 13
"""One reader per broker connection, plus the service's background tasks."""
MAX_MEMORY_GROWTH_MB = 8.0
"""Only meaningful in a dedicated process."""
MAX_OBJECT_GROWTH = 1000
"""Allows for cancelled timers, which the event loop frees in batches."""
MAX_OBJECTS_PER_TRANSACTION = 0.02
MAX_ID_GROWTH = 8


class UsageSample(msgspec.Struct, frozen=True):
    """Resource usage after a number of transactions, while none is running."""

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
    """Transactional ids known to the broker. Listing them uses memory here, so it is done only
    after the first and the last chunk, once everything else is sampled.
    """


def find_growth(samples: Sequence[UsageSample], *, is_alone: bool = True) -> list[str]:
    """Describe everything that grew between the first and the last sample.

    Memory is that of the whole process, so it is checked only if `is_alone`.
    """
    first, last = samples[0], samples[-1]
    count = last.transactions - first.transactions
    growth = []
    if is_alone and last.memory_mb - first.memory_mb > MAX_MEMORY_GROWTH_MB:
        growth.append(f"memory from {first.memory_mb:.1f} to {last.memory_mb:.1f} MB")
    if last.objects - first.objects > MAX_OBJECTS_PER_TRANSACTION * count + MAX_OBJECT_GROWTH:
        growth.append(f"objects from {first.objects} to {last.objects}")
    if last.sockets > max(first.sockets, MAX_SOCKETS):
        growth.append(f"sockets from {first.sockets} to {last.sockets}")
    if last.tasks > MAX_TASKS:
        growth.append(f"tasks from {first.tasks} to {last.tasks}, above {MAX_TASKS}")
    if (last.remembered or 0) > (first.remembered or 0) + MAX_ID_GROWTH:
        growth.append(f"transactional ids from {first.remembered} to {last.remembered}")
    if last.open:
        growth.append(f"{last.open} transactions are open at the broker")
    if last.prepared:
        growth.append(f"{last.prepared} transactions are prepared in the database")
    return growth


async def run(
    url: str,
    servers: str,
    topic: str,
    mode: str,
    *,
    transactions: int,
    clients: int = 32,
    chunks: int = CHUNKS,
) -> list[UsageSample]:
    """Run the transactions, and return a sample for each chunk."""
    with tempfile.TemporaryDirectory(prefix="syncpoint-leaks-") as directory:
        ledger = PostgreSQL("ledger", url, pool_size=POOL)
        events = Kafka("events", servers, mode=mode)
        coordinator = Coordinator(
            f"sqlite:///{Path(directory) / 'log.db'}",
            cluster="leaks",
            participants=[ledger, events],
        )
        samples = []
        before, sockets = await ids_in_states(servers), _sockets()
        async with coordinator:
            for chunk in range(1, chunks + 1):
                number = transactions // chunks
                await _chunk(coordinator, ledger, events, topic, number, clients)
                sample = await _sample(chunk * number, servers, url, before)
                if chunk in (1, chunks):
                    sample = replace(sample, remembered=len(await ids_in_states(servers) - before))
                samples.append(replace(sample, sockets=sample.sockets - sockets))
        return samples


async def _chunk(
    coordinator: Coordinator,
    ledger: PostgreSQL,
    events: Kafka,
    topic: str,
    number: int,
    clients: int,
) -> None:
    remaining = iter(range(number))

    async def client() -> None:
        for item in remaining:
            async with coordinator.transaction():
                await events.send(topic, b"%d" % item)
                connection = await ledger.connection()
                await connection.execute(b"INSERT INTO entry DEFAULT VALUES")

    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(client())


async def _sample(transactions: int, servers: str, url: str, before: set[str]) -> UsageSample:
    """Take a sample once the broker and all tasks have settled, ignoring the ids in `before`."""
    tasks, still_open = -1, {""}
    with suppress(TimeoutError):
        async with asyncio.timeout(SETTLE_TIMEOUT):
            while tasks != _tasks() or still_open:
                tasks = _tasks()
                await pace(0.1)
                still_open = await ids_in_states(servers, *OPEN_STATES) - before
    gc.collect()
    return UsageSample(
        transactions=transactions,
        memory_mb=_resident_mb(),
        objects=len(gc.get_objects()),
        sockets=_sockets(),
        tasks=tasks,
        open=len(still_open),
        prepared=_prepared(url),
    )


def _tasks() -> int:
    """Count the tasks, except for a delayed part of the start that only a long run outlasts."""
    delayed = ParticipantRegistry.confirm_keys.__qualname__
    return sum(task.get_coro().__qualname__ != delayed for task in asyncio.all_tasks())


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
    count = 0
    for item in Path("/proc/self/fd").iterdir():
        with suppress(OSError):  # the listing's own descriptor is already closed
            count += os.readlink(item).startswith("socket:")
    return count


def table(samples: Sequence[UsageSample]) -> str:
    """Format the samples as a table."""
    headings = ("transactions", "MB", "objects", "sockets", "tasks", "open", "prepared", "ids")
    lines = ["".join(f"{heading:>13}" for heading in headings)]
    for item in samples:
        values = (item.transactions, f"{item.memory_mb:.1f}", *msgspec.structs.astuple(item)[2:])
        lines.append("".join(f"{'' if value is None else value:>13}" for value in values))
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.faults.torture.leaks")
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
            samples = asyncio.run(
                run(
                    url,
                    brokers.bootstrap_servers,
                    topic,
                    mode,
                    transactions=arguments.transactions,
                    clients=arguments.clients,
                )
            )
            growth = find_growth(samples)
            code = 1 if growth else code
            print(
                f"Mode {mode}\n{table(samples)}\n{'; '.join(growth) or 'nothing grows'}", flush=True
            )
    return code


if __name__ == "__main__":
    sys.exit(main())
