"""Compare enqueued sagas with DBOS's queues, from the enqueue call to the recorded end.

    python -m benchmarks.queue_speed --sagas 1000

Each case has a new database on one PostgreSQL server with fsync on, one worker process, and a
client in this process that enqueues by name. A saga has three steps that do nothing. Throughput is
that of a burst from 16 concurrent callers. Latency is that of ten sagas a second, at random times.
Both end at the time that the system records with its last write, so polling does not count.

DBOS runs with its defaults, and with a short polling interval and a bound on the worker's
concurrency, for synchronous and asynchronous workflows. Syncpoint runs with its defaults. The exit
status is 1 unless its throughput is three times that of DBOS's best case.

`--locked 50,5000` instead runs bursts of these sizes in which every saga takes the same lock. The
exit status is 1 if a saga of the last burst takes over twice the time of one of the first.

`--limited 1000,10000` enqueues backlogs of these sizes behind one blocked key of a limit. It then
runs sagas of another key for ten seconds, and unblocks the first. The exit status is 1 if one of
their steps starts over two seconds late, or if the time per saga doubles with the backlog's size.

`--ahead 10000` fills a worker's slots, and enqueues that many sagas. Behind them come one without
priority, one with a head start, and one with a head start and a start time. It then frees the
slots. The exit status is 1 if the step of a saga with a head start begins over two seconds later.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import random
import resource
import signal
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from datetime import timedelta

from syncpoint import Coordinator, Sagas, SagaState, Settings
from syncpoint.participants.postgres.embedded import EmbeddedServer

NAME = "bench"
STEPS = 3
CALLERS = 16
LATENCY_RATE = 10
TARGET_RATIO = 3.0
MAX_LOCKED_RATIO = 2.0
MAX_LIMITED_RATIO = 2.0
MAX_OTHER_KEY_SECONDS = 2.0
MAX_AHEAD_SECONDS = 2.0
PATIENCE = 300.0

SYNCPOINT = "syncpoint"
TUNED_QUEUE = {"polling_interval_sec": 0.01, "worker_concurrency": 32}
DBOS_QUEUES = {"dbos-default": {}, "dbos-tuned": TUNED_QUEUE, "dbos-tuned-async": TUNED_QUEUE}


def wait_for_end_of_input() -> None:
    print("ready", flush=True)
    sys.stdin.read()


async def run_syncpoint_worker(url: str) -> None:
    coordinator = Coordinator(url, cluster=NAME)
    sagas = Sagas(coordinator, service=NAME)

    @sagas.step
    async def step(number: int) -> None:
        pass

    @step.compensation
    async def undo(result: object, number: int) -> None:
        pass

    @sagas.saga
    async def order(number: int) -> None:
        for _ in range(STEPS):
            await step(number)

    @sagas.saga
    async def locked_order(number: int) -> None:
        await sagas.lock(NAME, wait=PATIENCE)
        await step(number)

    unblocked = asyncio.Event()
    limit = sagas.limit(NAME, concurrency=50)

    @sagas.step(harmless=True, limit=limit, limit_key=lambda key: key)
    async def limited_step(key: str) -> float:
        if key == "blocked":
            await unblocked.wait()
        return time.time()

    @sagas.saga
    async def blocked_order(number: int) -> None:
        await limited_step("blocked")

    @sagas.saga
    async def other_order() -> float:
        return await limited_step("other")

    @sagas.step(harmless=True)
    async def unblock_and_read_peak_megabytes() -> float:
        unblocked.set()
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak / (2**20 if sys.platform == "darwin" else 2**10)

    @sagas.saga
    async def unblock() -> float:
        return await unblock_and_read_peak_megabytes()

    @sagas.step(harmless=True)
    async def occupy_slot() -> None:
        await unblocked.wait()

    @sagas.saga
    async def slow_order(number: int) -> None:
        await occupy_slot()

    @sagas.step(harmless=True)
    async def read_clock() -> float:
        return time.time()

    @sagas.saga
    async def timed_order() -> float:
        return await read_clock()

    # A full worker would not start the saga `unblock`.
    asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, unblocked.set)
    async with coordinator:
        await asyncio.to_thread(wait_for_end_of_input)


def run_dbos_worker(url: str, case: str) -> None:
    from dbos import DBOS

    DBOS(config={"name": NAME, "system_database_url": url, "log_level": "ERROR"})

    @DBOS.step()
    def step(number: int) -> None:
        pass

    @DBOS.step()
    async def async_step(number: int) -> None:
        pass

    def order(number: int) -> None:
        for _ in range(STEPS):
            step(number)

    async def async_order(number: int) -> None:
        for _ in range(STEPS):
            await async_step(number)

    DBOS.workflow(name="order")(async_order if case.endswith("async") else order)
    DBOS.launch()
    DBOS.register_queue(NAME, **DBOS_QUEUES[case])
    wait_for_end_of_input()
    DBOS.destroy()


class SyncpointClient:
    """Enqueues sagas and reads when they ended."""

    def __init__(self, url: str, saga: str = "order") -> None:
        self._saga = saga
        self.coordinator = Coordinator(url, cluster=NAME)
        self._sagas = Sagas(self.coordinator, run=False)

    async def enqueue(self, saga_id: str) -> None:
        await self._sagas.enqueue(self._saga, {"number": 1}, id=saga_id, service=NAME)

    async def run(self, saga: str):
        return await (await self._sagas.enqueue(saga, {}, service=NAME)).result()

    async def is_busy(self) -> bool:
        return bool(await self._sagas.list(include_ended=False, limit=1))

    async def read_end_times(self, prefix: str, count: int) -> dict[str, float]:
        ended = await self._sagas.list(prefix=prefix, state=SagaState.COMPLETED, limit=count)
        return {saga.id: saga.ended_at.timestamp() for saga in ended}


class DBOSQueueClient:
    """Enqueues workflows and reads when they ended."""

    def __init__(self, url: str) -> None:
        from dbos import DBOSClient

        self.dbos = DBOSClient(
            system_database_url=url, system_database_pool_size=CALLERS, application_name=NAME
        )

    async def enqueue(self, saga_id: str) -> None:
        options = {"queue_name": NAME, "workflow_name": "order", "workflow_id": saga_id}
        await self.dbos.enqueue_async(options, 1)

    async def is_busy(self) -> bool:
        return bool(await self._list(status=["ENQUEUED", "PENDING"], limit=1))

    async def read_end_times(self, prefix: str, count: int) -> dict[str, float]:
        ended = await self._list(workflow_id_prefix=prefix, status="SUCCESS", limit=count)
        return {workflow.workflow_id: workflow.completed_at / 1000 for workflow in ended}

    async def _list(self, **filters):
        return await self.dbos.list_workflows_async(load_input=False, load_output=False, **filters)


Client = SyncpointClient | DBOSQueueClient


@asynccontextmanager
async def connect(case: str, url: str) -> AsyncIterator[Client]:
    if case == SYNCPOINT:
        client = SyncpointClient(url)
        async with client.coordinator:
            yield client
        return
    # DBOS's client enqueues in the default executor, which may have fewer threads than callers.
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(CALLERS))
    client = await asyncio.to_thread(DBOSQueueClient, url)
    try:
        yield client
    finally:
        client.dbos.destroy()


async def run_sagas(
    client: Client, prefix: str, delays: Sequence[float]
) -> list[tuple[float, float]]:
    """Enqueue a saga after each delay, and return the times of their enqueue calls and ends."""
    began: dict[str, float] = {}
    callers = asyncio.Semaphore(CALLERS)

    async def enqueue(saga_id: str, delay: float) -> None:
        await asyncio.sleep(delay)
        async with callers:
            began[saga_id] = time.time()
            await client.enqueue(saga_id)

    async with asyncio.timeout(PATIENCE):
        await asyncio.gather(*(enqueue(f"{prefix}-{n}", delay) for n, delay in enumerate(delays)))
        while await client.is_busy():
            await asyncio.sleep(0.25)
    ended = await client.read_end_times(prefix, len(delays))
    assert ended.keys() == began.keys(), f"only {len(ended)} of {len(began)} sagas completed"
    return [(began[saga_id], ended[saga_id]) for saga_id in began]


async def measure(case: str, url: str, sagas: int, samples: int) -> float:
    """Print the case's row, and return its throughput."""
    chance = random.Random(1)
    delays = [chance.uniform(0, samples / LATENCY_RATE) for _ in range(samples)]
    async with connect(case, url) as client:
        await run_sagas(client, "warm", [0] * 2 * CALLERS)
        latencies = sorted(end - start for start, end in await run_sagas(client, "idle", delays))
        starts, ends = zip(*await run_sagas(client, "burst", [0] * sagas), strict=True)
    throughput = sagas / (max(ends) - min(starts))
    p50, p95 = (1000 * latencies[math.ceil(samples * share) - 1] for share in (0.5, 0.95))
    print(f"| {case} | {throughput:,.0f} | {p50:,.0f} | {p95:,.0f} |", flush=True)
    return throughput


async def measure_locked(url: str, sagas: int) -> float:
    """Print the row of a burst behind one lock, and return the milliseconds per saga."""
    client = SyncpointClient(url, "locked_order")
    async with client.coordinator:
        await run_sagas(client, f"warm-{sagas}-", [0] * CALLERS)
        starts, ends = zip(*await run_sagas(client, f"burst-{sagas}-", [0] * sagas), strict=True)
    milliseconds = 1000 * (max(ends) - min(starts)) / sagas
    print(f"| {sagas:,} | {milliseconds:.1f} |", flush=True)
    return milliseconds


async def measure_limited(url: str, sagas: int) -> tuple[float, float]:
    """Print a backlog's row. Return the other key's worst seconds, and the ms per saga."""
    client = SyncpointClient(url, "blocked_order")
    numbers = iter(range(sagas))

    async def enqueue() -> None:
        for number in numbers:
            await client.enqueue(f"burst-{number}")

    async def time_other_key(delay: float) -> float:
        await asyncio.sleep(delay)
        began = time.time()
        return await client.run("other_order") - began

    async with client.coordinator, asyncio.timeout(PATIENCE):
        await asyncio.gather(*(enqueue() for _ in range(CALLERS)))
        latencies = await asyncio.gather(*map(time_other_key, range(10)))
        began = time.time()
        megabytes = await client.run("unblock")
        while await client.is_busy():
            await asyncio.sleep(0.25)
        ended = await client.read_end_times("burst", sagas)
    assert len(ended) == sagas, f"only {len(ended)} of {sagas} sagas completed"
    milliseconds = 1000 * (max(ended.values()) - began) / sagas
    seconds = f"{max(latencies):.2f} | {latencies[-1]:.2f}"
    print(f"| {sagas:,} | {seconds} | {megabytes:.0f} | {milliseconds:.1f} |", flush=True)
    return max(latencies), milliseconds


async def measure_ahead(url: str, worker: subprocess.Popen, backlog: int) -> float:
    """Print the seconds from free slots to each saga's step; return the worst with priority."""
    coordinator = Coordinator(url, cluster=NAME)
    sagas = Sagas(coordinator, service=NAME, run=False)
    numbers = iter(range(Settings().saga_concurrency + backlog))
    delay = timedelta(seconds=1)
    cases = {
        "no priority": {},
        "head start": {"ahead": timedelta(hours=1)},
        "head start, due as the slots become free": {"ahead": timedelta(hours=1), "at": delay},
    }

    async def enqueue() -> None:
        for number in numbers:
            await sagas.enqueue("slow_order", {"number": number})

    async with coordinator, asyncio.timeout(PATIENCE):
        await asyncio.gather(*(enqueue() for _ in range(CALLERS)))
        await asyncio.sleep(2)  # until the worker is full, if the backlog is small
        handles = [await sagas.enqueue("timed_order", **options) for options in cases.values()]
        await asyncio.sleep(delay.total_seconds())
        freed = time.time()
        worker.send_signal(signal.SIGUSR1)
        waits = [await handle.result() - freed for handle in handles]
    assert min(waits) > 0, "the worker was not full"
    print(f"| behind {backlog:,} sagas | seconds to its first step |\n|---|---|")
    for case, seconds in zip(cases, waits, strict=True):
        print(f"| {case} | {seconds:.2f} |")
    return max(waits[1:])


@contextmanager
def running_worker(server: EmbeddedServer, case: str) -> Iterator[tuple[str, subprocess.Popen]]:
    """Run the case's worker on a new database, and yield that database's URL and the process."""
    database = case.replace("-", "_")
    server.create_database(database)
    url = server.url(database)
    pipe = subprocess.PIPE
    command = [sys.executable, "-m", "benchmarks.queue_speed", "--cases", case, "--worker", url]
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as worker:
        try:
            assert worker.stdout.readline() == "ready\n", f"the worker of {case} did not start"
            yield url, worker
        finally:
            worker.kill()


def run_case(server: EmbeddedServer, case: str, sagas: int, samples: int) -> float:
    with running_worker(server, case) as (url, _):
        return asyncio.run(measure(case, url, sagas, samples))


def compare_locked(sizes: Sequence[int]) -> int:
    print("| sagas behind one lock | ms per saga |\n|---|---|")
    with EmbeddedServer() as server, running_worker(server, SYNCPOINT) as (url, _):
        costs = [asyncio.run(measure_locked(url, size)) for size in sizes]
    ratio = costs[-1] / costs[0]
    print(f"A saga takes {ratio:.1f} times as long; the target is at most {MAX_LOCKED_RATIO:g}")
    return int(ratio > MAX_LOCKED_RATIO)


def compare_limited(sizes: Sequence[int]) -> int:
    print("| backlog | other key, worst s | last s | peak MB | ms per saga |\n" + "|---" * 5 + "|")
    rows = []
    for size in sizes:
        with EmbeddedServer() as server, running_worker(server, SYNCPOINT) as (url, _):
            rows.append(asyncio.run(measure_limited(url, size)))
    latencies, costs = zip(*rows, strict=True)
    return int(max(latencies) > MAX_OTHER_KEY_SECONDS or costs[-1] > MAX_LIMITED_RATIO * costs[0])


def compare_ahead(backlog: int) -> int:
    with EmbeddedServer() as server, running_worker(server, SYNCPOINT) as (url, worker):
        return int(asyncio.run(measure_ahead(url, worker, backlog)) > MAX_AHEAD_SECONDS)


def main() -> int | None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--sagas", type=int, default=1000, help="in the burst")
    parser.add_argument("--samples", type=int, default=40, help="of the latency")
    parser.add_argument("--cases", default=",".join((SYNCPOINT, *DBOS_QUEUES)))
    parser.add_argument("--locked", help="sizes of bursts behind one lock, such as 50,5000")
    parser.add_argument("--limited", help="sizes of backlogs of one limit key, such as 1000,10000")
    parser.add_argument("--ahead", type=int, help="size of a backlog to pass, such as 10000")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker and options.cases == SYNCPOINT:
        return asyncio.run(run_syncpoint_worker(options.worker))
    if options.worker:
        return run_dbos_worker(options.worker, options.cases)
    if options.ahead:
        return compare_ahead(options.ahead)
    if options.limited:
        return compare_limited([int(size) for size in options.limited.split(",")])
    if options.locked:
        return compare_locked([int(size) for size in options.locked.split(",")])
    print("| case | sagas a second | latency p50, ms | p95, ms |\n" + "|---" * 4 + "|")
    with EmbeddedServer() as server:
        rates = {
            case: run_case(server, case, options.sagas, options.samples)
            for case in options.cases.split(",")
        }
    ours = rates.pop(SYNCPOINT, None)
    if not (ours and rates):
        return 0
    ratio = ours / max(rates.values())
    print(f"Syncpoint has {ratio:.1f} times DBOS's best throughput; the target is {TARGET_RATIO:g}")
    return int(ratio < TARGET_RATIO)


if __name__ == "__main__":
    sys.exit(main())
