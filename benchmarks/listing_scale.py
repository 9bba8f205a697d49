"""Measure saga listings with common and selective filters on a log of 100,000 sagas.

    python -m benchmarks.listing_scale
    python -m benchmarks.listing_scale --search
    python -m benchmarks.listing_scale --logs paxos,etcd,zookeeper,consul --rounds 1

One saga in a hundred is unfinished, or all with `--unfinished`. The rare ones are the oldest, and
the 11,111 ids that begin with `order-1` are in the oldest fifth. Logs are filled by batched writes
in the stored format, which takes some minutes in ZooKeeper and Consul.

Each time is the lowest of three rounds, for a page of 50. On a busy machine, the sum of the CPU
times is a better estimate than the elapsed time. SQLite, PostgreSQL and Paxos evaluate filters in
SQL without an index, so only `since` and `until` narrow the scan. With other logs the client reads
start records, and for a state filter journals, until the page is full. With a payload codec,
`parked`, `failing` and `failed-to-compensate` decode every unfinished journal.

`--search` measures only searches by a value in the arguments, for which the client reads the start
records on every log. The rows `box=` include the other lookups of the search box, in a log without
transactions. It exits 1 if one takes more than two seconds on SQLite or PostgreSQL. The baseline is
`ILIKE` on a PostgreSQL table of the same arguments, which also matches field names and secrets.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, aclosing, asynccontextmanager, suppress
from pathlib import Path

import msgspec
import psycopg

from benchmarks.log_scale import start_store
from syncpoint import Coordinator
from syncpoint._operations.admin.find import find
from syncpoint._operations.admin.sagas import SagaReader, SagaSurvey, iter_selected_sagas
from syncpoint.coordinator.log import open_log
from syncpoint.coordinator.log.base import LogIdentity
from syncpoint.coordinator.log.codec import pack_transaction
from syncpoint.coordinator.log.kv.copy import import_log
from syncpoint.coordinator.log.sqlite.copy import KEYSPACE, open_importer
from syncpoint.coordinator.model import LogId, id_floor
from syncpoint.coordinator.values import stored
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.saga.journal.listing import select_sagas
from tests.support.coordinator.job_costs import DAY_MS, Cost, counting_proxies, write_in_bulk
from tests.support.saga.many_sagas import StoredSaga, saga_puts

PAGE_SIZE = 50
RARE = ("compensated", "parked", "failing")
MAX_SEARCH_SECONDS = 2.0
SEARCHES = (
    {"containing": "nobody"},
    {"containing": "globex"},  # every saga but the rare ones
    {"containing": "MÜLLER"},  # the rare ones
    {"containing": "buyer777@"},  # one in 2,000
    {"containing": "er-4711"},  # a part of an id
    {"containing": "customer"},  # a field name
    {"containing": "tok_live"},  # a masked value
    {"containing": "globex", "state": "compensated"},
    {"box": "nobody"},
    {"box": "jörg müller"},
    {"box": "buyer777@"},
)
FILTERS = (
    {},
    {"until": "12h"},
    {"function": "place_order", "service": "shop"},
    {"prefix": "order-"},
    {"prefix": "order-1"},
    {"prefix": "rare-"},
    {"state": "running"},
    {"state": "parked"},
    {"state": "failing"},
    {"state": "completed"},
    {"function": "refund"},
    {"service": "billing"},
    {"state": "compensated"},
    {"state": "failed-to-compensate"},
    {"state": "compensated", "since": "1h"},
    *SEARCHES,
)


def build_arguments(number: int) -> bytes:
    """Return arguments as they are stored for a pydantic model with a default."""
    name = "Jörg Müller" if number < len(RARE) else "Globex Corporation"
    order = {
        "customer": {"name": name, "email": f"buyer{number % 2000}@example.com"},
        "items": [{"sku": f"SKU-{number % 300}", "quantity": 2}],
        "total": "19.90",
        stored.UNSET: {"currency": "EUR"},
    }
    arguments = {"order": order, "card_token": f"tok_live_{number:08}"}
    return stored.COMPATIBLE + msgspec.json.encode(arguments)


def generate(size: int, *, unfinished: bool) -> Iterator[StoredSaga]:
    first_ms = time.time_ns() // 1_000_000 - DAY_MS
    for number in range(size):
        at_ms = first_ms + number * (DAY_MS // size)
        arguments = build_arguments(number)
        if number < len(RARE):
            yield StoredSaga(f"rare-{number}", at_ms, RARE[number], "refund", arguments=arguments)
        else:
            kind = "running" if unfinished or number % 100 == 0 else "completed"
            yield StoredSaga(f"order-{number}", at_ms, kind, arguments=arguments)


async def fill(url: str, sagas: Iterator[StoredSaga]) -> None:
    if url.startswith("sqlite:"):
        start = LogIdentity(LogId("0" * 16), 1), pack_transaction(id_floor(1))
        pairs = ((put.key, put.value) for put in saga_puts(sagas, KEYSPACE))
        with open_importer(Path(url.removeprefix("sqlite:///"))) as file:
            await import_log(file, start, pairs, lambda _: None)
        return
    async with opened(url) as log:
        await write_in_bulk(log, saga_puts(sagas, log.layout))


def server_cpu(parent: int) -> float:
    """Return the CPU seconds of the running descendants of a process. Zero without `/proc`."""
    seconds = 0.0
    for children in Path(f"/proc/{parent}/task").glob("*/children"):
        with suppress(OSError):  # the thread or the process has ended
            for child in children.read_text().split():
                fields = Path(f"/proc/{child}/stat").read_text().rpartition(")")[2].split()
                seconds += sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
                seconds += server_cpu(int(child))
    return seconds


async def list_page(coordinator: Coordinator, fields: dict[str, str]) -> int:
    if "box" in fields:  # the daemon passes the survey of its latest poll
        return len((await find(coordinator, fields["box"], (), survey=SagaSurvey())).matches)
    log = coordinator._require_engine().log
    selection = select_sagas(**fields, include_ended=True, newest_first=True)
    count = 0
    async with aclosing(iter_selected_sagas(SagaReader(log, {}), selection)) as selected:
        async for _ in selected:
            if (count := count + 1) == PAGE_SIZE:
                break
    return count


@asynccontextmanager
async def opened(url: str):
    log, _ = open_log(url)
    await log.open()
    try:
        yield log
    finally:
        await log.close()


@asynccontextmanager
async def connected(url: str):
    coordinator = Coordinator(url, cluster="shop")
    await coordinator.open(sweep=False)
    try:
        yield coordinator
    finally:
        await coordinator.close()


async def measure(url: str, kind: str, fields: dict[str, str], rounds: int, parent: int) -> float:
    """Print the cost of one filter and return its seconds. The servers descend from `parent`."""
    samples = []
    traffic = Cost()
    async with connected(url) as coordinator:
        for _ in range(rounds):
            server = server_cpu(parent)
            began = time.perf_counter()
            cpu = time.process_time()
            count = await list_page(coordinator, fields)
            wall = time.perf_counter() - began
            cpu = time.process_time() - cpu
            samples.append((wall, cpu, server_cpu(parent) - server))
    # The proxies run in this process, so they get a round of their own.
    async with counting_proxies(url, traffic) as proxied, connected(proxied) as coordinator:
        traffic.bytes = 0
        await list_page(coordinator, fields)
    times = " | ".join(f"{min(column):.2f}" for column in zip(*samples, strict=True))
    name = ", ".join(map("=".join, fields.items())) or "none"
    print(f"| {kind} | {name} | {count} | {times} | {traffic.bytes / 1e6:.1f} |", flush=True)
    return min(samples)[0]


def measure_command(config: Path, kind: str, rounds: int) -> None:
    command = [sys.executable, "-m", "syncpoint", "sagas", "list", "--config", str(config)]
    for options in (["--all"], ["--state", "compensated"]):
        times = []
        for _ in range(rounds):
            began = time.perf_counter()
            cpu = sum(os.times()[2:4])
            subprocess.run([*command, *options], check=True, capture_output=True)
            times.append((time.perf_counter() - began, sum(os.times()[2:4]) - cpu))
        seconds, cpu = min(times)
        print(f"| {kind} | new process, {' '.join(options)} | | {seconds:.2f} | {cpu:.2f} | | |")


def measure_baseline(size: int, rounds: int) -> None:
    """Print the time of a hand-written search for a common value and for a missing one."""
    query = "SELECT * FROM sagas WHERE arguments ILIKE %s ORDER BY number DESC LIMIT %s"
    with EmbeddedServer() as server, psycopg.connect(server.url(), autocommit=True) as connection:
        connection.execute("CREATE TABLE sagas (number int PRIMARY KEY, arguments text)")
        with connection.cursor().copy("COPY sagas FROM STDIN") as copy:
            for number in range(size):
                copy.write_row((number, build_arguments(number).decode()))
        connection.execute("VACUUM ANALYZE sagas")
        for value in ("globex", "nobody"):
            times = []
            for _ in range(rounds):
                began = time.perf_counter()
                rows = connection.execute(query, (f"%{value}%", PAGE_SIZE)).fetchall()
                times.append(time.perf_counter() - began)
            print(f"| baseline | containing={value} | {len(rows)} | {min(times):.4f} | | | |")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.listing_scale")
    parser.add_argument("--logs", default="sqlite,postgresql")
    parser.add_argument("--size", type=int, default=100_000)
    parser.add_argument("--rounds", type=int, default=3, help="the fastest is reported")
    parser.add_argument("--unfinished", action="store_true")
    parser.add_argument("--search", action="store_true", help="check the target for searches")
    options = parser.parse_args()
    slowest = 0.0
    print("| log | filter | sagas | seconds | client CPU | server CPU | MB read |")
    print("|---" * 7 + "|")
    if options.search:
        measure_baseline(options.size, options.rounds)
    for kind in options.logs.split(","):
        with ExitStack() as stack:
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
            url = f"sqlite:///{directory}/log.db" if kind == "sqlite" else start_store(kind, stack)
            asyncio.run(fill(url, generate(options.size, unfinished=options.unfinished)))
            for fields in SEARCHES if options.search else FILTERS:
                seconds = asyncio.run(measure(url, kind, fields, options.rounds, os.getpid()))
                if kind in ("sqlite", "postgresql"):
                    slowest = max(slowest, seconds)
            if options.search:
                continue
            config = directory / "syncpoint.toml"
            config.write_text(f'cluster = "shop"\nlog = "{url}"\n')
            measure_command(config, kind, options.rounds)
    if options.search and slowest > MAX_SEARCH_SECONDS:
        sys.exit(f"the slowest search took {slowest:.2f} s; the target is {MAX_SEARCH_SECONDS} s")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
