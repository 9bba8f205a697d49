"""Three `syncpoint worker` processes that are killed and replaced, and the service they call."""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from random import Random

import msgspec

from benchmarks.log_scale import start_store
from syncpoint import Coordinator, ListedSaga, Sagas
from tests.support.tools import ROOT

PLAN_VARIABLE = "TORTURE_WORKER_PLAN"
SERVICE = "shop"
WORKERS = 3
PAGE = 1000
PATIENCE = 120.0
"""Seconds without progress after which a run is checked as it is."""


class WorkerPlan(msgspec.Struct, frozen=True):
    """The configuration of `worker_app`."""

    log: str
    port: int
    concurrency: int = 20
    has_schedule: bool = False
    planted: bool = False
    """Make the limit one too high, and declare the schedule twice."""
    database: str = ""
    """The URL of the application's database, which has a saga outbox."""
    repeats_events: bool = False
    """Plant a bug by which an event is delivered again if its row is moved again."""


class Call(msgspec.Struct, frozen=True):
    """A call that the service received."""

    pid: int
    operation: str
    number: int
    token: str
    received_at: float = 0.0


def is_declined(number: int) -> bool:
    return number % 10 == 3


class CountingService:
    """A service that takes `latency` seconds for a call, and counts its concurrent calls.

    It rejects the first charge of every twentieth order. It responds to no call before it has had
    `min_peak` at once.
    """

    def __init__(self, latency: float, min_peak: int = 0) -> None:
        self.calls: list[Call] = []
        self.numbers: set[int] = set()
        """The orders or occurrences with a successful call."""
        self.killed: set[int] = set()
        self.peak = 0
        """The most concurrent calls from living processes."""
        self.peak_with_killed = 0
        self._latency, self._min_peak = latency, min_peak
        self._active: list[int] = []
        self._rejected: set[int] = set()
        self._has_peaked = asyncio.Event()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError, asyncio.CancelledError):
            while line := await reader.readline():
                pid, operation, number, token = line.decode().split()
                call = Call(int(pid), operation, int(number), token, time.time())
                writer.write(await self._respond(call))
        writer.close()

    async def _respond(self, call: Call) -> bytes:
        self._active.append(call.pid)
        self.peak = max(self.peak, sum(pid not in self.killed for pid in self._active))
        self.peak_with_killed = max(self.peak_with_killed, len(self._active))
        if self.peak >= self._min_peak:
            self._has_peaked.set()
        await self._has_peaked.wait()
        await asyncio.sleep(self._latency)  # timing: the simulated work
        self._active.remove(call.pid)
        is_flaky = call.operation == "charge" and call.number % 20 == 7
        if is_flaky and call.number not in self._rejected:
            self._rejected.add(call.number)
            return b"busy\n"
        self.calls.append(call)
        if call.operation != "open":
            self.numbers.add(call.number)
        return b"ok\n"


class Fleet:
    """The workers, and a client that lacks their code."""

    def __init__(self, plan: WorkerPlan, service: CountingService, client: Sagas) -> None:
        self.client = client
        self.crashes: list[str] = []
        self.output: deque[str] = deque(maxlen=30)
        """The workers' last messages."""
        self._environment = {**os.environ, PLAN_VARIABLE: msgspec.json.encode(plan).decode()}
        self._service = service
        self._running: dict[int, asyncio.subprocess.Process] = {}
        self._ready: set[int] = set()
        """The pids of the workers that have opened the log."""

    async def keep_worker_running(self) -> None:
        while not self.crashes:
            worker = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "syncpoint", "worker"),
                *("--app", "tests.faults.torture.worker_app:coordinator"),
                cwd=ROOT,
                env=self._environment,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
            )
            self._running[worker.pid] = worker
            try:
                async for line in worker.stdout:
                    if b"this worker runs" in line:
                        self._ready.add(worker.pid)
                    else:
                        self.output.append(f"{worker.pid}: {line.decode().rstrip()}")
                code = await worker.wait()
            except asyncio.CancelledError:
                with suppress(ProcessLookupError):
                    worker.kill()
                await worker.communicate()
                raise
            if worker.pid not in self._service.killed:
                self.crashes.append(f"worker {worker.pid} exited with status {code}")

    async def wait_for(self, condition: Callable[[], object], *, interval: float = 0.05) -> bool:
        """Return whether the condition became true before a crash or a standstill."""
        progress, deadline = -1, 0.0
        while not self.crashes:
            if progress != len(self._service.numbers):
                progress, deadline = len(self._service.numbers), time.monotonic() + PATIENCE
            expired, result = time.monotonic() > deadline, condition()
            if await result if isinstance(result, Awaitable) else result:
                return True
            if expired:
                break
            await asyncio.sleep(interval)  # timing: the interval of a poll
        return False

    async def wait_for_workers(self, count: int = WORKERS) -> bool:
        return await self.wait_for(lambda: len(self._list_ready()) >= count)

    def kill(self, random: Random, count: int = 1) -> None:
        """Kill up to `count` workers that have opened the log."""
        ready = self._list_ready()
        for pid in random.sample(ready, min(count, len(ready))):
            self.kill_worker(pid)

    def kill_worker(self, pid: int) -> None:
        self._service.killed.add(pid)
        self._running.pop(pid).kill()

    def is_running(self, pid: int) -> bool:
        return pid in self._running

    def _list_ready(self) -> list[int]:
        return [pid for pid in self._running if pid in self._ready]

    async def list_sagas(self) -> list[ListedSaga]:
        listed = page = await self.client.list(limit=PAGE)
        while len(page) == PAGE:
            page = await self.client.list(limit=PAGE, after=page[-1])
            listed = listed + page
        return listed


@asynccontextmanager
async def run_fleet(log: str, service: CountingService, **options) -> AsyncIterator[Fleet]:
    """Start the service, the client and the workers. The options are those of `WorkerPlan`."""
    coordinator = Coordinator(log, cluster=SERVICE)
    client = Sagas(coordinator, run=False)
    server = await asyncio.start_server(service.serve, "127.0.0.1", 0)
    fleet = Fleet(WorkerPlan(log, server.sockets[0].getsockname()[1], **options), service, client)
    try:
        async with coordinator, asyncio.TaskGroup() as group:
            tasks = [group.create_task(fleet.keep_worker_running()) for _ in range(WORKERS)]
            await fleet.wait_for_workers()
            yield fleet
            for task in tasks:
                task.cancel()
    finally:
        server.close()


@contextmanager
def start_log(kind: str) -> Iterator[str]:
    """Yield the URL of a new log."""
    with ExitStack() as stack:
        if kind == "sqlite":
            yield f"sqlite:///{stack.enter_context(tempfile.TemporaryDirectory())}/log.db"
        else:
            yield start_store(kind, stack)


def print_verdict(fleet: Fleet, violations: list[str]) -> None:
    if violations:
        print("The workers' last messages:", *fleet.output, sep="\n  ")
    print("\n".join(violations[:50]) or "Nothing was wrong.")
