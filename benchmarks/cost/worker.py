"""Runs one stack in one mode, in its own process and on its own databases.

In a shared process, Syncpoint's ORM listeners would also slow the baseline.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import multiprocessing
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import psycopg

from benchmarks.cost.probes import Stopwatch, Times, Trace, Tracer, time_held
from benchmarks.cost.sending import TABLES, build_sender
from benchmarks.cost.stacks import (
    CREATE_ITEMS,
    FLUSH,
    FLUSHED_OBJECTS,
    OPERATIONS,
    STACKS,
    WRITE,
    Work,
)
from syncpoint import Coordinator, Settings
from syncpoint._bench.workload import CREATE_ACCOUNTS
from syncpoint.participants.postgres.embedded import EmbeddedServer

WARM_UP_RUNS = 8
"""Enough for psycopg, which prepares a statement after five executions."""
_RESPONSE_SECONDS = 120
_COUNT_WRITES = "SELECT balance + (SELECT count(*) FROM item) FROM account"
_PRELOADED = [__name__, "asyncpg", "psycopg2", "sqlalchemy.dialects.postgresql"]


class _Request(NamedTuple):
    work: Work
    is_transactional: bool
    runs: int
    is_traced: bool


class Worker:
    """The parent's handle to an application process."""

    def __init__(self, pipe: Connection, pid: int, databases: int) -> None:
        self.pid = pid
        self.runs = 0
        self.writes = [0] * databases
        """For each database, the number of updates and new objects."""
        self.planted: list[str] = []
        """Further statements for each database, which simulate a regression."""
        self._pipe = pipe

    def time(self, operation: str, runs: int) -> list[Times]:
        return self._run(operation, runs, is_traced=False)

    def trace(self, operation: str) -> Trace:
        return self._run(operation, 1, is_traced=True)[0]

    def _run(self, operation: str, runs: int, *, is_traced: bool) -> list[Any]:
        work = [[*statements, *self.planted] for statements in OPERATIONS[operation]]
        for index, statements in enumerate(work):
            objects = statements.count(FLUSH) * FLUSHED_OBJECTS
            self.writes[index] += runs * (statements.count(WRITE) + objects)
        self.runs += runs
        self._pipe.send(_Request(work, operation != "outside", runs, is_traced))
        if not self._pipe.poll(_RESPONSE_SECONDS):
            raise TimeoutError(f"`{operation}` did not finish within {_RESPONSE_SECONDS} s")
        return self._pipe.recv()


@contextmanager
def run_worker(
    servers: Sequence[EmbeddedServer],
    ports: Sequence[int],
    stack: str,
    mode: str,
    *,
    is_counted: bool = False,
) -> Iterator[Worker]:
    """Start an application that reaches the servers through `ports`, and verify its writes."""
    database = f"cost_{mode}"
    urls = []
    for server, port in zip(servers, ports, strict=True):
        url = _reset_database(server, database)
        urls.append(url.replace(server.address, f"127.0.0.1:{port}"))
    if mode in TABLES:
        with psycopg.connect(servers[0].url(database)) as connection:
            connection.execute(TABLES[mode])
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(_PRELOADED)
    pipe, child_pipe = context.Pipe()
    process = context.Process(target=_serve, args=(child_pipe, urls, stack, mode, is_counted))
    process.start()
    child_pipe.close()
    worker = Worker(pipe, process.pid, len(servers))
    try:
        yield worker
    finally:
        process.kill()  # an orderly shutdown could wait for a held timer
        process.join()
        pipe.close()
    for server, writes in zip(servers, worker.writes, strict=True):
        with psycopg.connect(server.url(database)) as connection:
            [(committed,)] = connection.execute(_COUNT_WRITES)
        if committed != writes:
            raise AssertionError(f"{stack} {mode} committed {committed} of {writes} writes")
    if mode in TABLES:
        with psycopg.connect(servers[0].url(database)) as connection:
            table = "syncpoint_saga_outbox" if mode == "saga" else "syncpoint_outbox"
            [(records,)] = connection.execute(f"SELECT count(*) FROM {table}")
        if records != worker.runs:
            raise AssertionError(f"{stack} {mode} committed {records} of {worker.runs} records")


def _reset_database(server: EmbeddedServer, database: str) -> str:
    """Return the URL of a database with one account and no log. Reuse is faster than creation."""
    with suppress(psycopg.errors.DuplicateDatabase):
        server.create_database(database)
    with psycopg.connect(server.url(database), autocommit=True) as connection:
        connection.execute("DROP SCHEMA IF EXISTS syncpoint CASCADE")
        connection.execute(
            "DROP TABLE IF EXISTS account, item, syncpoint_outbox, syncpoint_saga_outbox"
        )
        connection.execute(CREATE_ACCOUNTS)
        connection.execute(CREATE_ITEMS)
        connection.execute("INSERT INTO account VALUES (1, 0)")
    return server.url(database)


def _serve(pipe: Connection, urls: list[str], stack: str, mode: str, is_counted: bool) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends this process
    gc.freeze()
    with time_held() if is_counted else nullcontext():
        tracer = Tracer() if is_counted else None
        _Service(pipe, urls, stack, mode, tracer).run()


class _Service:
    """The application's side of a `Worker`."""

    def __init__(
        self, pipe: Connection, urls: list[str], stack: str, mode: str, tracer: Tracer | None
    ) -> None:
        build = partial(build_sender, stack) if mode in TABLES else STACKS[stack].build
        participants, function = build(urls, mode)
        self._pipe = pipe
        self._tracer = tracer
        self._undecorated = function
        self._decorated = function
        self._coordinator = None
        if participants:
            # Held timers send no heartbeats.
            settings = Settings(failure_detection_timeout=600) if tracer else Settings()
            self._coordinator = Coordinator(
                urls[1], cluster="cost", participants=participants, settings=settings
            )
            self._decorated = self._coordinator.transactional(function)

    def run(self) -> None:
        """Answer requests until the process is killed or the parent has exited."""
        if inspect.iscoroutinefunction(self._undecorated):
            asyncio.run(self._run_async())
        else:
            self._run_sync()

    def _run_sync(self) -> None:
        if self._coordinator:
            self._coordinator.blocking.open()
        while True:
            request, function, probe = self._receive()
            results = []
            for _ in range(request.runs):
                probe.start()
                function(request.work)
                results.append(probe.stop())
            self._pipe.send(results)

    async def _run_async(self) -> None:
        if self._coordinator:
            await self._coordinator.open()
        readable = asyncio.Event()
        asyncio.get_running_loop().add_reader(self._pipe, readable.set)
        while True:
            # With a tracer the loop stays blocked, so no callback runs between two samples.
            while not self._tracer and not self._pipe.poll():
                readable.clear()
                await readable.wait()
            request, function, probe = self._receive()
            results = []
            for _ in range(request.runs):
                probe.start()
                await function(request.work)
                results.append(probe.stop())
            self._pipe.send(results)

    def _receive(self) -> tuple[_Request, Callable[[Work], Any], Any]:
        request = self._pipe.recv()
        function = self._decorated if request.is_transactional else self._undecorated
        return request, function, self._tracer if request.is_traced else Stopwatch()
