"""A saga with a head start passes backlogs, but neither older work nor its own start time."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import AsyncExitStack
from datetime import timedelta
from functools import partial

import pytest

from syncpoint import ConfigurationError, Coordinator, Sagas, Settings, TransactionError
from syncpoint._operations.admin.due import measure_sagas
from syncpoint.saga.core import interventions
from syncpoint.saga.journal import monitor, store
from tests.support.coordinator.encryption import OLD_KEY, aes_codec
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

HOUR = timedelta(hours=1)
HOUR_MS = 3_600_000
STEP_SECONDS = 2
BACKLOG = 15
LONG_WAIT = 70
"""Seconds of a wait for which a saga is unloaded."""


class Process:
    def __init__(self, cluster, *, service="shop", run=True, slots=1, codec=None):
        settings = Settings(saga_concurrency=slots, saga_threads=1)
        self.coordinator = Coordinator(
            cluster.url, cluster="shop", settings=settings, payload_codec=codec
        )
        self.sagas = sagas = Sagas(self.coordinator, service=service, run=run)

        async def record(name: str, seconds: int = STEP_SECONDS) -> None:
            cluster.calls.append(name)
            await asyncio.sleep(seconds)

        work = sagas.step(name="work", harmless=True)(record)
        limit = sagas.limit("provider", concurrency=1)
        limited = sagas.step(name="limited", harmless=True, limit=limit)(record)

        @sagas.step(harmless=True)
        def threaded(name: str) -> None:
            cluster.calls.append(name)

        async def check() -> None:
            if cluster.is_broken:
                raise ValueError("broken")

        retried = sagas.step(name="retried", harmless=True, attempts=2, backoff=LONG_WAIT)(check)
        parking = sagas.step(name="parking", harmless=True, exhausted="park")(check)

        @sagas.step(harmless=True)
        async def hang() -> None:
            if cluster.is_broken:
                await asyncio.Event().wait()

        @sagas.step(harmless=True)
        async def delegate() -> None:
            await job.with_id("typed").enqueue("typed")
            await sagas.enqueue("job", {"name": "named"}, id="named")
            await job.with_id("own").ahead(timedelta()).enqueue("own")

        @sagas.remote("stock", name="job")
        async def remote_job(name: str, first: str = "") -> None: ...

        @sagas.saga
        async def job(name: str, first: str = "") -> None:
            match first:
                case "limit":
                    return await limited(name)
                case "thread":
                    return await threaded(name)
                case "block":
                    await work(name, 10_000)
                case "timer":
                    await asyncio.sleep(LONG_WAIT)
                case "loop":
                    while True:
                        await asyncio.sleep(LONG_WAIT)
                        await work(name, LONG_WAIT // 2)
                case "event":
                    await sagas.event("go")
                case "retry":
                    await retried()
                case "resume":
                    await parking()
                case "takeover":
                    await hang()
                case "child":
                    await job("child", "timer")
                case "remote":
                    await remote_job("child", "timer")
                case "enqueue":
                    await delegate()
            return await work(name)

        @sagas.saga
        def blocking_job(name: str) -> None:
            threaded(name)

        self.job = job
        self.remote_job = remote_job
        self.blocking_job = blocking_job

    @property
    def log(self):
        return self.coordinator._require_engine().log

    async def fill(self, first="", count=BACKLOG):
        return [await self.job.enqueue("ordinary", first) for _ in range(count)]


class Cluster(AsyncExitStack):
    def __init__(self):
        super().__init__()
        self.url = f"memory:{secrets.token_hex(8)}"
        self.calls = []
        self.is_broken = True

    async def add(self, **options):
        process = Process(self, **options)
        await self.enter_async_context(process.coordinator)
        return process

    async def count_calls_before(self, name="urgent"):
        """Return the number of steps that begin between now and the named one."""
        assert name not in self.calls
        earlier = len(self.calls)
        async with asyncio.timeout(500):
            while name not in self.calls:
                await asyncio.sleep(0.1)
        return self.calls.index(name) - earlier


@pytest.fixture
async def cluster():
    async with Cluster() as cluster:
        yield cluster


@pytest.fixture
async def client(cluster):
    return await cluster.add(run=False)


async def enqueue_in_transaction(client):
    async with client.coordinator.transaction():
        await client.job.ahead(HOUR).enqueue("urgent")


ENQUEUES = {
    "function": lambda client: client.job.ahead(HOUR).with_id("a").detached().enqueue("urgent"),
    "name": lambda client: client.sagas.enqueue("job", {"name": "urgent"}, ahead=HOUR),
    "remote": lambda client: client.remote_job.with_id("a").ahead(HOUR).enqueue("urgent"),
    "transaction": enqueue_in_transaction,
}


@pytest.mark.parametrize("way", ENQUEUES)
async def test_head_start_passes_the_queue(cluster, way):
    client = await cluster.add(service="stock", run=False)
    await client.fill()
    await cluster.add(service="stock")
    await asyncio.sleep(3)
    await ENQUEUES[way](client)
    assert await cluster.count_calls_before() == 0


async def test_head_start_applies_if_the_start_time_precedes_the_commit(cluster, client):
    await client.fill()
    await cluster.add()
    async with client.coordinator.transaction():
        await client.job.ahead(HOUR).at(timedelta(seconds=1)).enqueue("urgent")
        await asyncio.sleep(3)
    assert await cluster.count_calls_before() == 0


def test_head_start_is_recorded_by_synchronous_calls():
    client = Process(Cluster(), run=False)
    with client.coordinator.blocking:
        client.sagas.blocking.enqueue("job", id="named", ahead=HOUR)
        client.blocking_job.with_id("typed").ahead(HOUR).enqueue("urgent")

        async def read(saga):
            return store.get_ahead_ms(await client.log.find_saga(saga))

        assert [client.sagas._starter.wait(read(saga)) for saga in ("named", "typed")] == [
            HOUR_MS
        ] * 2


@pytest.mark.parametrize("first", ["", "limit"])
async def test_head_start_does_not_pass_older_work(cluster, first):
    worker = await cluster.add(slots=10 if first else 1)
    await worker.fill(first, 5)
    await asyncio.sleep(5)
    last = await worker.job.enqueue("recent", first)
    await worker.job.ahead(timedelta(seconds=3)).enqueue("urgent", first)
    await last.result()
    assert cluster.calls == [*["ordinary"] * 5, "urgent", "recent"]


@pytest.mark.parametrize(
    "first", ["at", "timer", "event", "retry", "resume", "child", "remote", "takeover"]
)
async def test_head_start_applies_once_due_and_not_before(cluster, client, first):
    worker = await cluster.add()
    if first == "remote":
        await cluster.add(service="stock")
    delay = timedelta(seconds=LONG_WAIT if first == "at" else 0)
    handle = await client.job.ahead(HOUR).at(delay).enqueue("urgent", first)
    await asyncio.sleep(LONG_WAIT - 5)
    await client.fill()
    await asyncio.sleep(4.9)
    cluster.is_broken = False
    assert set(cluster.calls) <= {"ordinary"}
    if first == "event":
        await client.sagas.send(handle.id, "go")
    elif first == "resume":
        await store.intervene(client.log, handle.id, lambda s: interventions.resume(s, "ada", "ok"))
    elif first == "takeover":
        worker.sagas._runtime.abort(TransactionError("killed"))
        await worker.coordinator.close()
        await cluster.add()
    assert await cluster.count_calls_before() <= (5 if first in ("child", "remote") else 2)


@pytest.mark.parametrize("is_woken", [False, True])
@pytest.mark.parametrize("idle_seconds", [2, 15], ids=["in memory", "unloaded"])
async def test_head_start_passes_woken_sagas(cluster, client, idle_seconds, is_woken):
    await cluster.add()
    ordinary = await client.fill("event")
    urgent = client.job.with_id("urgent").ahead(HOUR)
    if is_woken:
        await urgent.enqueue("urgent", "event")
    await asyncio.sleep(idle_seconds)
    for handle in ordinary:
        await client.sagas.send(handle.id, "go")
    await asyncio.sleep(1.5)
    await (client.sagas.send("urgent", "go") if is_woken else urgent.enqueue("urgent"))
    assert await cluster.count_calls_before() <= 1


async def test_woken_head_starts_do_not_starve_older_work(cluster):
    worker = await cluster.add()
    for _ in range(5):  # together they need more than the worker's slot
        await worker.job.ahead(timedelta(seconds=1)).enqueue("urgent", "loop")
        await asyncio.sleep(3)
    await asyncio.sleep(LONG_WAIT)
    await worker.job.enqueue("ordinary")
    assert await cluster.count_calls_before("ordinary") <= 2


async def test_head_start_passes_the_unloaded_backlog_of_a_limit(cluster, client, monkeypatch):
    monkeypatch.setattr("syncpoint.saga.worker.concurrency.backlog.MAX_KEY_WAITERS", 2)
    await cluster.add()
    await client.fill("limit")
    await asyncio.sleep(4.3)
    await client.job.ahead(HOUR).enqueue("urgent", "limit")
    await client.job.ahead(HOUR).enqueue("second", "limit")
    assert await cluster.count_calls_before("second") <= 2


async def test_head_start_goes_first_for_a_thread(cluster):
    worker = await cluster.add(slots=10)
    threads = worker.sagas._runtime.engine().threads
    await threads.acquire_slot("job")
    handles = await worker.fill("thread", 3)
    await asyncio.sleep(1)
    await worker.job.ahead(HOUR).enqueue("urgent", "thread")
    await asyncio.sleep(1)
    threads.release_slot("job")
    for handle in handles:
        await handle.result()
    assert cluster.calls[0] == "urgent"


async def test_head_start_does_not_wait_for_a_full_worker(cluster, client):
    await (await cluster.add()).job.start("blocker", "block")
    await cluster.add()
    await client.fill()
    await asyncio.sleep(5)
    for name in "abcdefgh":  # the full worker ranks first for about half of them
        await asyncio.sleep(1)
        await client.job.ahead(HOUR).enqueue(name)
        assert await cluster.count_calls_before(name) == 0


def slow_down_rewinds(worker, monkeypatch, seconds=0.05, first_ms=store.PASSED_ON):
    """Make reads from the start of the queue slow, and return a list that records them."""
    rewinds = []
    journal = worker.sagas._runtime.engine().journal
    read = journal.runnable_sagas

    async def read_past_other_services(last_ms, after, *arguments, **options):
        if after is not None and after.due_ms == first_ms:
            rewinds.append(last_ms)
            await asyncio.sleep(seconds)
        return await read(last_ms, after, *arguments, **options)

    monkeypatch.setattr(journal, "runnable_sagas", read_past_other_services)
    return rewinds


async def test_head_start_is_found_behind_the_cursor(cluster, client, monkeypatch):
    slow_down_rewinds(await cluster.add(), monkeypatch)
    await client.fill()
    await asyncio.sleep(9)
    for name in "abcd":
        await asyncio.sleep(STEP_SECONDS + 0.5)  # an ordinary saga moves the cursor on
        await client.job.ahead(HOUR).enqueue(name)
        assert await cluster.count_calls_before(name) == 0


@pytest.mark.parametrize(("seconds", "most"), [(0.01, 10), (0.5, 2)])
async def test_search_without_result_is_rarely_repeated(cluster, monkeypatch, seconds, most):
    worker = await cluster.add()
    reads = slow_down_rewinds(worker, monkeypatch, seconds, store.WOKEN_AHEAD)
    for _ in range(90):
        await worker.sagas._runtime.engine().claimer.head_starts.list_first(1)
        await asyncio.sleep(0.1)
    assert 0 < len(reads) <= most


async def test_idle_worker_rarely_rereads_other_queues_after_a_head_start(cluster, monkeypatch):
    worker = await cluster.add(slots=10)
    await (await worker.job.ahead(HOUR).enqueue("urgent")).result()
    rewinds = slow_down_rewinds(worker, monkeypatch)
    await asyncio.sleep(10)
    rewinds.clear()
    await asyncio.sleep(20)
    assert 0 < len(rewinds) <= 5


@pytest.mark.parametrize(
    ("first", "expected"),
    [("child", [HOUR_MS]), ("remote", [HOUR_MS]), ("enqueue", [0, HOUR_MS, HOUR_MS])],
)
async def test_head_start_is_inherited_unless_replaced(cluster, first, expected):
    worker = await cluster.add()
    parent = await worker.job.ahead(HOUR).start("parent", first)
    await asyncio.sleep(1)
    children = [
        run for run in (await worker.log.sagas(None, 9)).runs if run.start.saga != parent.id
    ]
    assert sorted(map(store.get_ahead_ms, children)) == expected


@pytest.mark.parametrize("is_encoded", [False, True])
@pytest.mark.parametrize("first", ["now", "at", "timer"])
async def test_head_start_does_not_look_overdue(cluster, first, is_encoded):
    worker = await cluster.add(codec=aes_codec(OLD_KEY) if is_encoded else None)
    urgent = worker.job.with_id("urgent").ahead(HOUR)
    if first != "now":
        delay = timedelta(seconds=LONG_WAIT if first == "at" else 0)
        await urgent.at(delay).enqueue("urgent", first)
        await asyncio.sleep(LONG_WAIT - 5)
    await worker.job.start("blocker", "block")
    await urgent.enqueue("urgent", first)
    await asyncio.sleep(8)
    now_ms = worker.sagas._runtime.engine().clock.now_ms()
    assert 0 < (await worker.log.find_saga("urgent")).due_ms < now_ms - HOUR_MS
    tracker = monitor.SagaMonitor()
    read = partial(monitor.read_status, read_timeline=partial(store.read_summary, worker.log))
    await tracker.track(monitor.iter_unfinished(worker.log), read, now_ms)
    [work] = measure_sagas(
        tracker.statuses, [worker.coordinator._require_engine().member], now_ms, 60
    )
    assert work.count == 1 and work.oldest_seconds < 10


@pytest.mark.parametrize("invalid", [5, "1h", True, -HOUR, timedelta.max])
async def test_head_start_must_be_a_duration(client, invalid):
    with pytest.raises(ConfigurationError, match="give a timedelta of 0 to 365 days"):
        await client.job.ahead(invalid).enqueue("urgent")
    assert await client.sagas.list() == []
