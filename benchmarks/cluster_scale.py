"""Measure what many processes cost a PostgreSQL log, and how fast they recover a killed one.

    python -m benchmarks.cluster_scale --processes 200
    python -m benchmarks.cluster_scale --processes 40 --scenario snapshot

Each process has two participants on a second server, and a saga. The scenarios are:

- `load`: requests, wake-ups, connections and WAL, when idle and with light traffic; then recovery
  after a process is killed between preparing and deciding a transfer.
- `calls`: the load when each process occasionally calls a saga of another service, and so listens
  for wake-ups. `--rate` is then the calls per second.
- `wal`: the idle load from a checkpoint on. `--seconds 300` covers a whole checkpoint interval;
  shorter runs overstate the full-page images.
- `snapshot`: throughput before and after an idle hour's writes are made under an open snapshot.
- `unfit`: recovery while the event loops of the watchers are blocked most of the time.
- `restart`: the peak number of connections while all processes are replaced, one after another.

Needs Linux, for /proc.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import multiprocessing
import os
import random
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from enum import IntEnum
from pathlib import Path
from typing import Any
from unittest import mock

import psycopg

from syncpoint import Coordinator, Sagas, TransactionError
from syncpoint.coordinator.members.detector import collect_pairs
from syncpoint.coordinator.members.keys import (
    FLOOR_DELAY_SECONDS,
    IDLE_WRITE_SECONDS,
    WRITES_PER_KEY,
)
from syncpoint.coordinator.stores.postgresql.session import ScriptRunner
from syncpoint.participants.postgres.embedded import EmbeddedServer
from syncpoint.postgres import PostgreSQL

SETTLE_SECONDS = 15.0
MAX_WAIT_SECONDS = 60.0
BUSY_PROCESSES = 4
CALLED_PROCESSES = 3
BLOCKED_SECONDS = 0.8
"""Short enough that a watcher keeps its duties."""
COUNTERS = "SELECT sum(rows), pg_current_wal_insert_lsn() - '0/0' FROM pg_stat_statements"
SESSIONS = (
    "SELECT pid FROM pg_stat_activity "
    "WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()"
)
OTHER_ROWS = (
    "SELECT key, modified FROM syncpoint.log WHERE encode(key, 'escape') !~ '^log/(member|roster)'"
)
PREPARED = "SELECT gid FROM pg_prepared_xacts"
INSERT = "INSERT INTO entries VALUES (1)"

context = multiprocessing.get_context("fork")


class Order(IntEnum):
    """What the measuring process wants a member to do."""

    NONE = 0
    TRANSFER = 1
    BLOCK = 2
    WRITE_HOUR = 3
    STOP = 4


class Cluster:
    """The member processes, and the memory that they share with the measuring one."""

    def __init__(self, log: str, urls: list[str], size: int, has_calls: bool = False) -> None:
        self.log = log
        self.has_calls = has_calls
        self.urls = urls
        self.processes: list[Any] = []
        self.rate = context.RawValue("d", 0.0)
        """Transfers per second in each process."""
        self.is_open, self.sweeps, self.commits, self.failures = (
            context.RawArray("i", size) for _ in range(4)
        )
        self.orders = context.RawArray("i", size)
        self.requests = context.RawArray("i", size)
        self.polls = context.RawArray("i", size)
        """The wake-ups in which a process only looked for an order."""

    def start(self) -> None:
        gc.freeze()  # or the collector would copy the pages that the children share
        for number in range(len(self.is_open)):
            self.processes.append(context.Process(target=self._run, args=(number,), daemon=True))
            self.processes[-1].start()
            wait_until(lambda n=number: self.is_open[n] or 0 < n < sum(self.is_open) + 3)
        wait_until(lambda: all(self.is_open))

    def restart(self, number: int, observe: Callable[[], None]) -> None:
        """Stop a process and start its replacement, and call `observe` while waiting."""
        self.orders[number] = Order.STOP
        wait_until(lambda: observe() or not self.processes[number].is_alive())
        self.orders[number] = Order.NONE
        self.is_open[number] = 0
        self.processes[number] = context.Process(target=self._run, args=(number,), daemon=True)
        self.processes[number].start()
        wait_until(lambda: observe() or self.is_open[number])

    def kill(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self.processes[number].kill()
            self.is_open[number] = self.sweeps[number] = 0

    def close(self) -> None:
        self.kill(range(len(self.processes)))
        for process in self.processes:
            process.join()

    def _run(self, number: int) -> None:
        def count_request() -> None:
            self.requests[number] += 1

        logging.disable(logging.WARNING)
        with counting_log_requests(count_request):
            asyncio.run(self._serve(number))

    async def _serve(self, number: int) -> None:
        databases = [PostgreSQL(f"db{n}", url) for n, url in enumerate(self.urls)]
        coordinator = Coordinator(self.log, cluster="scale", participants=databases)
        is_called = self.has_calls and number < CALLED_PROCESSES
        sagas = Sagas(coordinator, service="stock" if is_called else "orders")
        is_caller = self.has_calls and not is_called
        if is_caller:

            @sagas.remote("stock", name="reserve")
            async def reserve() -> None: ...

        @sagas.saga(name="reserve" if is_called else "order")
        async def order() -> None:
            if is_caller:
                await reserve()

        async def transfer() -> None:
            async with coordinator.transaction():
                for database in databases:
                    await (await database.connection()).execute(INSERT)

        def leave_prepared() -> None:
            log: Any = coordinator._require_engine().log
            log.propose = lambda _: asyncio.Future()  # the decision is never recorded
            coordinator._require_engine().run_until_closed(transfer())

        async def count_transfer() -> None:
            try:
                await (order() if is_caller else transfer())
                self.commits[number] += 1
            except TransactionError:
                self.failures[number] += 1

        async with coordinator:
            asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, leave_prepared)
            self.is_open[number] = 1
            while (command := self.orders[number]) != Order.STOP:
                if command == Order.TRANSFER:
                    await count_transfer()
                elif command == Order.BLOCK:
                    time.sleep(BLOCKED_SECONDS)  # noqa: ASYNC251
                    await asyncio.sleep(0.01)
                elif command == Order.WRITE_HOUR:
                    await write_hour_of_heartbeats(coordinator._require_engine().members)
                    self.orders[number] = Order.NONE
                else:
                    seconds = random.uniform(0.2, 0.6)
                    await asyncio.sleep(seconds)
                    self.polls[number] += 1
                    self.sweeps[number] = bool(coordinator._require_engine().swept)
                    if random.random() < self.rate.value * seconds:
                        await count_transfer()


async def write_hour_of_heartbeats(members: Any) -> None:
    """Make the writes of a member's next hour, without the waits between them."""
    rounds = members._rounds
    for _ in range(round(3600 / rounds._build_heartbeat().write_interval)):
        with suppress(TransactionError):
            async with rounds._take_turn():
                await rounds._write()
                if rounds._next_roster is not None:  # it learns the roster's key by reading it
                    result = await rounds.request(rounds._roster_keys.plan_read())
                    rounds._roster_keys.note_read(collect_pairs(result.results))


def count_hourly_updates(url: str, seconds: float) -> dict[bytes, int]:
    """Watch the rows other than heartbeats, and return how often each is updated in an hour."""
    versions: set[tuple[bytes, int]] = set()
    deadline = time.monotonic() + seconds
    with psycopg.connect(url, autocommit=True) as log:
        while time.monotonic() < deadline:
            versions.update(log.execute(OTHER_ROWS))
            time.sleep(0.05)
    counts = Counter(key for key, _ in versions)
    return {key: round((count - 1) * 3600 / seconds) for key, count in counts.items() if count > 1}


def write_versions(url: str, counts: dict[bytes, int]) -> None:
    with psycopg.connect(url, autocommit=True, options="-c synchronous_commit=off") as log:
        for key, count in counts.items():
            print(f"writing {count} versions of {key.decode(errors='replace')}", flush=True)
            for _ in range(count):
                log.execute("UPDATE syncpoint.log SET value = value WHERE key = %s", [key])


def wait_until(condition: Callable[[], object], seconds: float = MAX_WAIT_SECONDS) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"the cluster made no progress for {seconds:g} s")
        time.sleep(0.02)


def query(url: str, statement: str) -> list[Any]:
    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []


@contextmanager
def counting_log_requests(count: Callable[[], None]) -> Iterator[None]:
    """Call `count` for each request of this process to a PostgreSQL log.

    The server counts only statements, and most of a request's statements cost almost nothing.
    """
    run = ScriptRunner.run

    def count_and_run(runner: ScriptRunner, script: str, seconds: float) -> Any:
        count()
        return run(runner, script, seconds)

    with mock.patch.object(ScriptRunner, "run", count_and_run):
        yield


def read_wakeups(pids: Iterable[int]) -> int:
    """Return how often the live threads of processes have slept."""
    wakeups = 0
    for pid in pids:
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with suppress(OSError):
                switches = status.read_text().partition("\nvoluntary_ctxt_switches:")[2]
                wakeups += int(switches.split()[0])
    return wakeups


def read_cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of processes, including that of their children that have ended."""
    ticks = 0
    for pid in pids:
        with suppress(OSError):
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            ticks += sum(map(int, fields[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def read_megabytes(pids: Iterable[int]) -> float:
    """Return the proportional set size of processes, which counts a shared page once."""
    kilobytes = 0
    for pid in pids:
        with suppress(OSError, IndexError):
            rollup = Path(f"/proc/{pid}/smaps_rollup").read_text()
            kilobytes += int(rollup.partition("\nPss:")[2].split()[0])
    return kilobytes / 1024


def measure(title: str, cluster: Cluster, seconds: float) -> float:
    """Print the load, and return the transfers per second."""
    earlier_failures = sum(cluster.failures)
    members = [process.pid for process in cluster.processes]
    with psycopg.connect(cluster.log, autocommit=True) as log:
        stat = Path(f"/proc/{log.info.backend_pid}/stat").read_text()
        postmaster = int(stat.rpartition(")")[2].split()[1])

        def sample() -> list[float]:
            backends = [pid for (pid,) in log.execute("SELECT pid FROM pg_stat_activity")]
            cpu = read_cpu_seconds([postmaster, *backends]), read_cpu_seconds(members)
            counters = map(float, log.execute(COUNTERS).fetchall()[0])
            requests = sum(cluster.requests)
            wakeups = read_wakeups(members) - sum(cluster.polls)
            return [time.monotonic(), requests, wakeups, *counters, *cpu, sum(cluster.commits)]

        before = sample()
        time.sleep(seconds)
        elapsed, *changes = (b - a for a, b in zip(before, sample(), strict=True))
        sessions = [pid for (pid,) in log.execute(SESSIONS)]
    requests, wakeups, rows, wal, log_cpu, member_cpu, commits = (
        change / elapsed for change in changes
    )
    megabytes = read_megabytes(members) / len(members)
    failures = sum(cluster.failures) - earlier_failures
    print(
        f"{title}: {commits:.1f} transfers/s, {failures} failed, "
        f"{sum(cluster.sweeps)} sweepers\n"
        f"  log: {len(sessions)} connections, {requests:.0f} requests/s, {rows:.0f} rows/s, "
        f"{log_cpu:.2f} cores, {read_megabytes(sessions):.0f} MB in backends, "
        f"{wal * 3600 / 1e6:.1f} MB of WAL per hour\n"
        f"  participants: {len(query(cluster.urls[0], SESSIONS))} connections\n"
        f"  processes: {member_cpu:.2f} cores, {wakeups:.0f} wake-ups/s, {megabytes:.1f} MB each",
        flush=True,
    )
    return commits


def measure_recovery(cluster: Cluster, *, with_sweepers: bool) -> None:
    with psycopg.connect(cluster.urls[0], autocommit=True) as data:
        wait_until(lambda: not data.execute(PREPARED).fetchall())
        living = [number for number, is_open in enumerate(cluster.is_open) if is_open]
        victim = [number for number in living if not cluster.sweeps[number]][-1]
        sweepers = [number for number in living if with_sweepers and cluster.sweeps[number]]
        os.kill(cluster.processes[victim].pid, signal.SIGUSR1)
        wait_until(lambda: len(data.execute(PREPARED).fetchall()) == len(cluster.urls))
        cluster.kill([victim, *sweepers])
        killed_at = time.monotonic()
        wait_until(lambda: not data.execute(PREPARED).fetchall())
    killed = f"a member and the {len(sweepers)} watchers" if with_sweepers else "an ordinary member"
    print(f"recovery after kill -9 of {killed}: {time.monotonic() - killed_at:.2f} s", flush=True)


def run_load(cluster: Cluster, options: argparse.Namespace) -> None:
    measure("idle", cluster, options.seconds)
    cluster.rate.value = options.rate
    time.sleep(SETTLE_SECONDS)
    measure("light traffic", cluster, options.seconds)
    cluster.rate.value = 0.0
    time.sleep(2.0)
    measure_recovery(cluster, with_sweepers=False)
    measure_recovery(cluster, with_sweepers=True)


def run_calls(cluster: Cluster, options: argparse.Namespace) -> None:
    cluster.rate.value = 0.5  # until nearly all processes have called once
    time.sleep(SETTLE_SECONDS)
    cluster.rate.value = options.rate
    time.sleep(SETTLE_SECONDS)
    measure("calls, counted as transfers", cluster, options.seconds)


def run_wal(cluster: Cluster, options: argparse.Namespace) -> None:
    query(cluster.log, "CHECKPOINT")
    measure("idle", cluster, options.seconds)


def run_snapshot(cluster: Cluster, options: argparse.Namespace) -> None:
    def measure_throughput(title: str) -> float:
        cluster.orders[-BUSY_PROCESSES:] = [Order.TRANSFER] * BUSY_PROCESSES
        time.sleep(3.0)
        rate = measure(title, cluster, options.seconds)
        cluster.orders[-BUSY_PROCESSES:] = [Order.NONE] * BUSY_PROCESSES
        return rate

    updates = count_hourly_updates(cluster.log, options.seconds)
    usual = measure_throughput("busy")
    with psycopg.connect(cluster.log) as dump:
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        cluster.orders[:] = [Order.WRITE_HOUR] * len(cluster.orders)
        wait_until(lambda: not any(cluster.orders), 10 * MAX_WAIT_SECONDS)
        write_versions(cluster.log, updates)
        # Reads visit the last minute's versions, which now are those of the whole hour.
        time.sleep(WRITES_PER_KEY * IDLE_WRITE_SECONDS + 2 * FLOOR_DELAY_SECONDS)
        behind = measure_throughput("busy behind the snapshot")
    print(f"throughput behind an hour-old snapshot: {behind / usual:.2f} of the usual")


def run_unfit(cluster: Cluster, options: argparse.Namespace) -> None:
    print(f"blocking {sum(cluster.sweeps)} watchers for {BLOCKED_SECONDS} s at a time")
    cluster.orders[:] = [Order.BLOCK if sweeps else Order.NONE for sweeps in cluster.sweeps]
    time.sleep(options.seconds)
    measure_recovery(cluster, with_sweepers=False)


def run_restart(cluster: Cluster, options: argparse.Namespace) -> None:
    counts: dict[str, list[int]] = {"log": [], "participants": []}
    with (
        psycopg.connect(cluster.log, autocommit=True) as log,
        psycopg.connect(cluster.urls[0], autocommit=True) as data,
    ):

        def observe() -> None:
            counts["log"].append(log.execute(SESSIONS).rowcount)
            counts["participants"].append(data.execute(SESSIONS).rowcount)

        started_at = time.monotonic()
        for number in range(options.processes):
            cluster.restart(number, observe)
    print(f"rolling restart in {time.monotonic() - started_at:.0f} s")
    for name, seen in counts.items():
        print(f"  {name}: {seen[0]} connections before, {max(seen)} at the peak")


SCENARIOS = {
    "load": run_load,
    "calls": run_calls,
    "wal": run_wal,
    "snapshot": run_snapshot,
    "unfit": run_unfit,
    "restart": run_restart,
}


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster_scale")
    parser.add_argument("--processes", type=int, default=200, help="at least 5")
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    parser.add_argument("--rate", type=float, default=0.02, help="transfers/s per process, up to 1")
    parser.add_argument("--scenario", choices=SCENARIOS, default="load")
    options = parser.parse_args()
    if options.processes < 5:
        parser.error(f"--processes is {options.processes}: four are killed, so give at least 5")
    room = {"max_connections": str(6 * options.processes + 40)}
    with ExitStack() as stack:
        statistics = {"shared_preload_libraries": "pg_stat_statements"}
        server = stack.enter_context(EmbeddedServer(room | statistics))
        log = server.url()
        slots = 4 * options.processes + 20
        data = stack.enter_context(EmbeddedServer(room, max_prepared_transactions=slots))
        urls = [data.create_database(name) for name in ("accounts", "ledger")]
        query(log, "CREATE EXTENSION pg_stat_statements")
        for url in urls:
            query(url, "CREATE TABLE entries (amount int)")
        cluster = Cluster(log, urls, options.processes, options.scenario == "calls")
        started_at = time.monotonic()
        stack.callback(cluster.close)
        cluster.start()
        print(f"{options.processes} processes opened in {time.monotonic() - started_at:.0f} s")
        # Autovacuum's first visit to the new catalogs would count as the members' WAL.
        for url in log, server.url("template1"):
            query(url, "VACUUM ANALYZE")
        time.sleep(SETTLE_SECONDS)
        SCENARIOS[options.scenario](cluster, options)
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(130)
