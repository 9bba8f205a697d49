"""The benchmark's workload, transfers between two tables, and how its speed and cost are measured.

No two clients share a row, except for the hot row and in two-way transfers. A client's sequence of
accounts is determined by its number. A measurement lasts until its last transfer has finished, and
counts only if the final balances are correct.
"""

from __future__ import annotations

import asyncio
import functools
import gc
import itertools
import random
import statistics
import tempfile
import time
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import psycopg
from msgspec.structs import replace
from psycopg import sql

from syncpoint._bench.delay_proxy import run_delay_proxy
from syncpoint.coordinator import Coordinator
from syncpoint.coordinator.errors import TransactionError
from syncpoint.coordinator.log.incidents import timeline_key
from syncpoint.coordinator.log.sqlite import SQLiteLog

# Resource use. Server CPU time and memory are read from /proc, and are None without it.

FSYNCS_PER_CHECKPOINT = 3
"""One for the WAL before it is copied, one for the database file, one for the new WAL header."""

_BACKGROUND_METHODS = ("finish", "swept", "raise_horizon", "forget", "set_metadata")
_PROC = Path("/proc")


class LogUsage(msgspec.Struct, frozen=True):
    """Counts of calls to a log and of writes to its file during an interval."""

    decisions: int
    writes: int
    """Write transactions, each with one fsync."""
    lazy_calls: int
    """Started calls that no caller waits for: completion records and housekeeping."""
    lazy_ended: int
    checkpoints: int

    def since(self, earlier: LogUsage) -> LogUsage:
        """Return the usage since `earlier`. A lazy call counts if it may overlap the interval."""
        return LogUsage(
            self.decisions - earlier.decisions,
            self.writes - earlier.writes,
            self.lazy_calls - earlier.lazy_ended,
            self.lazy_ended - earlier.lazy_ended,
            self.checkpoints - earlier.checkpoints,
        )

    @property
    def decision_writes(self) -> int:
        """The number of write transactions that callers waited for.

        Exact if decisions are proposed one at a time. If several share a write, it is an upper
        bound, since a lazy call may have shared it too. A write that belongs to neither a decision
        nor a lazy call counts here, so that it cannot go unnoticed.
        """
        return max(min(self.decisions, self.writes), self.writes - self.lazy_calls)

    @property
    def fsyncs(self) -> int:
        """The number of fsyncs of the log's files, accurate to one checkpoint."""
        return self.writes + FSYNCS_PER_CHECKPOINT * self.checkpoints


class LogUsageCounter:
    """Counts the usage of an open log by wrapping its methods. Use at most one per log."""

    def __init__(self, log: SQLiteLog) -> None:
        self._log = log
        self._lazy_calls = self._lazy_ended = 0
        for name in _BACKGROUND_METHODS:
            setattr(log, name, self._counted(getattr(log, name)))
        exchange = log.exchange
        counted_exchange = self._counted(log.exchange)

        def count_timeline_writes(key: str, value: str, expected: str | None) -> Awaitable[str]:
            # Housekeeping records timelines this way; Kafka transactions wait for other keys.
            method = counted_exchange if key.startswith(timeline_key("")) else exchange
            return method(key, value, expected)

        vars(log)["exchange"] = count_timeline_writes

    def usage(self) -> LogUsage:
        """Return the usage since the log was opened."""
        statistics = self._log.statistics
        return LogUsage(
            statistics.proposals,
            statistics.write_transactions,
            self._lazy_calls,
            self._lazy_ended,
            _count_checkpoints(self._log.path),
        )

    def _counted(self, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        @functools.wraps(method)
        async def call(*arguments: Any, **options: Any) -> Any:
            self._lazy_calls += 1
            try:
                return await method(*arguments, **options)
            finally:
                self._lazy_ended += 1

        return call


def _count_checkpoints(log: Path) -> int:
    """Return the checkpoint sequence number: bytes 12 to 15 of the WAL header.

    Opening the WAL is safe: SQLite holds no POSIX lock on it, unlike on its two other files.
    """
    try:
        with open(f"{log}-wal", "rb") as file:
            return int.from_bytes(file.read(16)[12:16], "big")
    except FileNotFoundError:
        return 0


def servers_cpu_seconds(processes: Iterable[int]) -> float | None:
    """Return the CPU time of these processes and their children, over all live threads."""
    roots = set(processes)
    if not roots or not (_PROC / "self" / "schedstat").exists():
        return None
    nanoseconds = 0
    for directory in _PROC.glob("[0-9]*"):
        try:
            text = (directory / "stat").read_text()
            # The name, in parentheses, may hold anything; the state and the parent come after it.
            parent = int(text[text.rindex(")") + 2 :].split()[1])
            if parent in roots or int(directory.name) in roots:
                # The times in `stat` are too coarse: a session may use less than a tick.
                for thread in (directory / "task").glob("*/schedstat"):
                    nanoseconds += int(thread.read_text().split()[0])
        except OSError:
            continue  # the process has exited
    return nanoseconds / 1e9


def resident_peak_mb() -> float | None:
    """Return this process's peak resident memory in MB."""
    try:
        status = (_PROC / "self" / "status").read_text()
    except OSError:
        return None
    for line in status.splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) * 1024 / 1e6
    return None


# Cases and their measurement

ACCOUNTS = 4096
HOT_ACCOUNT = 1
BALANCE = 1000
MAX_WARM_UP_SECONDS = 2.0
"""Limit of the warm-up, which otherwise lasts as long as the measurement.

Throughput rises for about this long, because the server starts a process for each new connection.
"""

CREATE_ACCOUNTS = "CREATE TABLE account (id integer PRIMARY KEY, balance bigint NOT NULL)"
UPDATE_BALANCE = "UPDATE account SET balance = balance + %s WHERE id = %s"

Call = Callable[[], Awaitable[object]]


class BenchDatabases(msgspec.Struct, frozen=True):
    """The URL of each benchmark database, and the main process id of each server."""

    urls: tuple[str, ...]
    processes: tuple[int, ...] = ()


class BenchCase(ABC):
    """One implementation of the transfer. It is opened and closed on one event loop."""

    changes: tuple[int, ...] = (-1, 1)
    """The change of each database's total per transfer. Extra entries are ignored."""
    reversed_transfers: int = 0
    """The number of transfers that went from the second database to the first."""
    deadlocks: int | None = None
    """The number of deadlock victims, once the case is closed. None without a detector."""
    _counter: LogUsageCounter | None = None

    def __init__(self) -> None:
        self._stack = AsyncExitStack()

    @abstractmethod
    async def open(self, urls: Sequence[str], clients: int) -> None:
        """Open all the connections that `clients` clients will need."""

    @abstractmethod
    async def transfer(self, source: int, target: int) -> None:
        """Move one unit from account `source` to account `target`."""

    async def settle(self) -> None:
        """Wait for deferred work after the last transfer."""
        return

    def log_usage(self) -> LogUsage | None:
        """Return the usage of the decision log so far. Only that of a SQLite log is counted."""
        return None if self._counter is None else self._counter.usage()

    async def close(self) -> None:
        """Release all resources."""
        await self._stack.aclose()

    def _temporary_file(self) -> Path:
        """Return a path in a new directory, which `close` deletes."""
        directory = tempfile.TemporaryDirectory(prefix="syncpoint-bench-")
        return Path(self._stack.enter_context(directory), "syncpoint.db")

    async def _open_coordinator(self, coordinator: Coordinator) -> None:
        await self._stack.enter_async_context(coordinator)
        log = coordinator._require_engine().log
        self._counter = LogUsageCounter(log) if isinstance(log, SQLiteLog) else None


class Measurement(msgspec.Struct, frozen=True):
    """Result of one case at one client count in one round.

    CPU times, writes and fsyncs are per transaction, or per decision in the log benchmark.
    """

    per_second: float
    p50_ms: float
    p99_ms: float
    cpu_ms: float
    max_ms: float = 0.0
    deadlocks: int | None = None
    servers_cpu_ms: float | None = None
    log_writes: float | None = None
    """Write transactions that callers waited for; see `LogUsage.decision_writes`."""
    lazy_writes: float | None = None
    fsyncs: float | None = None
    memory_mb: float | None = None
    """Peak resident memory of the process."""


def measure(
    case: BenchCase,
    databases: BenchDatabases,
    clients: int,
    seconds: float,
    *,
    hot_row: bool = False,
) -> Measurement:
    """Reset the tables, warm up, and measure transfers for `seconds`.

    With `hot_row`, every transfer updates the same row in each database.

    Raises:
        TransactionError: A transfer failed, money was lost, or a branch was left in doubt.
    """
    reset_databases(databases)
    measurement, transfers = asyncio.run(
        measure_share(case, databases, clients, seconds, hot_row=hot_row)
    )
    verify_balances(databases, transfers - 2 * case.reversed_transfers, case.changes)
    return replace(measurement, deadlocks=case.deadlocks)


async def measure_share(
    case: BenchCase,
    databases: BenchDatabases,
    clients: int,
    seconds: float,
    *,
    process: int = 0,
    processes: int = 1,
    hot_row: bool = False,
) -> tuple[Measurement, int]:
    """Run one process's clients; return their measurement and their number of transfers.

    Processes use disjoint accounts. The caller resets and verifies the tables.
    """
    transfers = 0

    def create_call(number: int) -> Call:
        accounts = (
            itertools.repeat(HOT_ACCOUNT)
            if hot_row
            else _generate_accounts(process * clients + number, processes * clients)
        )

        async def call() -> None:
            nonlocal transfers
            await case.transfer(next(accounts), next(accounts))
            transfers += 1

        return call

    await case.open(databases.urls, clients)
    try:
        measurement = await warm_and_measure(
            create_call, clients, seconds, case.log_usage, databases.processes
        )
        await case.settle()
    finally:
        await case.close()
    return measurement, transfers


async def warm_and_measure(
    create_call: Callable[[int], Call],
    clients: int,
    seconds: float,
    log_usage: Callable[[], LogUsage | None],
    processes: Sequence[int] = (),
) -> Measurement:
    """Warm up, then measure for `seconds` while each client makes calls back to back."""
    await _run_load(create_call, clients, min(seconds, MAX_WARM_UP_SECONDS))
    gc.collect()
    gc.freeze()  # objects imported for other cases must not slow down this one
    usage_before = log_usage()
    servers = servers_cpu_seconds(processes)
    cpu = time.process_time()
    try:
        elapsed, latencies = await _run_load(create_call, clients, seconds)
    finally:
        gc.unfreeze()
    cpu = time.process_time() - cpu
    servers_after = servers_cpu_seconds(processes)
    usage_after = log_usage()
    count = len(latencies)
    used = None if usage_before is None or usage_after is None else usage_after.since(usage_before)
    return replace(
        build_measurement(latencies, elapsed, cpu, (servers, servers_after)),
        log_writes=None if used is None else used.decision_writes / count,
        lazy_writes=None if used is None else (used.writes - used.decision_writes) / count,
        fsyncs=None if used is None else used.fsyncs / count,
        memory_mb=resident_peak_mb(),
    )


def build_measurement(
    latencies: Sequence[float],
    elapsed: float,
    cpu: float,
    servers: tuple[float | None, float | None],
) -> Measurement:
    """Build a measurement from times in seconds. `servers` is their CPU time before and after."""
    ordered = sorted(latencies)
    count = len(latencies)
    before, after = servers
    return Measurement(
        per_second=count / elapsed,
        p50_ms=statistics.median(ordered) * 1000,
        p99_ms=ordered[min(count * 99 // 100, count - 1)] * 1000,
        max_ms=ordered[-1] * 1000,
        cpu_ms=cpu / count * 1000,
        servers_cpu_ms=None if before is None or after is None else (after - before) / count * 1000,
    )


async def _run_load(
    create_call: Callable[[int], Call], clients: int, seconds: float
) -> tuple[float, list[float]]:
    """Run the clients; return the elapsed time and every call's latency, in seconds."""
    loop = asyncio.get_running_loop()
    latencies: list[float] = []
    started = loop.time()
    deadline = started + seconds

    async def client(number: int) -> None:
        call = create_call(number)
        now = loop.time()
        while True:  # make at least one call, even after the deadline
            await call()
            latencies.append(loop.time() - now)
            now = loop.time()
            if now >= deadline:
                return

    tasks = [loop.create_task(client(number)) for number in range(clients)]
    try:
        # Not a TaskGroup: a client that fails after Ctrl-C must not mask the interrupt.
        ended, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_EXCEPTION)
        elapsed = loop.time() - started
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    for error in (task.exception() for task in ended):
        if error is not None:
            raise TransactionError(
                f"a client failed, so there is no result: {type(error).__name__}: {error}"
            ) from error
    return elapsed, latencies


def _generate_accounts(client: int, clients: int) -> Iterator[int]:
    """Yield random accounts from those reserved for this client."""
    rng = random.Random(client)
    own = range(1 + client, ACCOUNTS + 1, clients)
    while True:
        yield rng.choice(own)


def reset_databases(databases: BenchDatabases) -> None:
    """Recreate the tables, then vacuum and checkpoint so that the servers are idle."""
    for url in databases.urls:
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("DROP TABLE IF EXISTS account")
            connection.execute(CREATE_ACCOUNTS)
            connection.execute(
                "INSERT INTO account SELECT id, %s FROM generate_series(1, %s) AS id",
                (BALANCE, ACCOUNTS),
            )
            connection.execute("VACUUM ANALYZE account")
            connection.execute("CHECKPOINT")


def verify_balances(databases: BenchDatabases, transfers: int, changes: Sequence[int]) -> None:
    """Raise `TransactionError` if the totals do not match `transfers`, or a branch is in doubt."""
    urls = databases.urls
    totals: list[int] = []
    in_doubt = 0
    for url in urls:
        with psycopg.connect(url) as connection:
            row = connection.execute(
                "SELECT sum(balance), (SELECT count(*) FROM pg_prepared_xacts) FROM account"
            ).fetchone()
            assert row is not None
            totals.append(int(row[0]))
            in_doubt += int(row[1])
    expected = [ACCOUNTS * BALANCE + change * transfers for change in changes][: len(urls)]
    if totals != expected or in_doubt:
        raise TransactionError(
            f"after {transfers} transfers the databases hold {totals} instead of {expected}, and "
            f"{in_doubt} branches are in doubt: the results are invalid"
        )


# Additional databases and the simulated network


def create_database(url: str, name: str) -> str:
    """Drop and create the database `name` on the server of `url`, and return its URL."""
    identifier = sql.Identifier(name)
    with psycopg.connect(url, autocommit=True) as connection:
        drop = sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)")
        connection.execute(drop.format(identifier))
        connection.execute(sql.SQL("CREATE DATABASE {}").format(identifier))
    return urlsplit(url)._replace(path=f"/{name}").geturl()


_PROBES = 51


@contextmanager
def simulate_network(databases: BenchDatabases, rtt_ms: float) -> Iterator[BenchDatabases]:
    """Yield the same databases behind a proxy that adds `rtt_ms` to every round trip."""
    urls = [urlsplit(url) for url in databases.urls]
    with run_delay_proxy([url.port or 0 for url in urls], rtt_ms / 1000) as ports:
        proxied = (
            url._replace(netloc=f"{url.netloc.rpartition(':')[0]}:{port}").geturl()
            for url, port in zip(urls, ports, strict=True)
        )
        yield replace(databases, urls=tuple(proxied))


def measure_rtt_ms(url: str) -> float:
    """Return the median time of an empty query, in milliseconds."""
    times = []
    with psycopg.connect(url, autocommit=True) as connection:
        for _ in range(_PROBES):
            started = time.perf_counter()
            connection.pgconn.exec_(b"")
            times.append(time.perf_counter() - started)
    return round(statistics.median(times) * 1000, 3)
