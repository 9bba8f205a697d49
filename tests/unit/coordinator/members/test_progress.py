"""I6: one healthy member does every duty in time, although the seven older ones cannot."""

from __future__ import annotations

import asyncio
import inspect
import random
import time
from collections import Counter
from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from functools import partial
from itertools import pairwise
from unittest.mock import patch

import pytest

from syncpoint import Coordinator, Sagas, Settings
from syncpoint._operations.server.health import HealthMonitor
from syncpoint.coordinator.engine.recovery.sweeps import RECOVERY_WAIT_SECONDS, STARTUP_WAIT_SECONDS
from syncpoint.coordinator.errors import LogUnavailable
from syncpoint.coordinator.members.duties import LOG_PROBLEM, Duties
from syncpoint.coordinator.members.kv import KVMembership
from syncpoint.coordinator.runtime.scheduling import LONG_IDLE_TIMEOUT, SHORT_IDLE_TIMEOUT
from syncpoint.participants.memory import Memory, MemoryStore
from syncpoint.saga.journal.store import PARKED_DUE_TIMES
from syncpoint.testing import crash_at
from tests.support.coordinator import optimistic_store
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

PROMPT, SLOW, COSTLY = 20, 150, 900
"""The seconds that docs/internals/design.md states."""


class LogClient(optimistic_store.MemoryStore):
    """The log's connections of one process. Its heartbeats have their own."""

    def __init__(self, process: Process) -> None:
        super().__init__(process.cluster.state)
        self.process = process

    async def _read_snapshot(self, accesses, seconds):
        self.process.request_times.append(time.time())
        if self.process.fault == "login":
            raise LogUnavailable("wrong password")
        if self.process.fault == "overload":
            await asyncio.sleep(4)
        if self.process.fault == "slow-log":
            await asyncio.sleep(PROMPT)
        return await super()._read_snapshot(accesses, seconds)


class Database(Memory):
    def __init__(self, name: str, process: Process) -> None:
        super().__init__(name, process.cluster.stores[name])
        self.process = process

    async def _connect(self) -> None:
        if self.process.fault == "route":
            raise ConnectionError("no route")
        while self.process.fault == "hang":
            await asyncio.sleep(1)

    async def recover(self):
        await self._connect()
        return await super().recover()

    async def commit(self, branch):
        await self._connect()
        return await super().commit(branch)

    async def _repair_lost_markers(self, log, *, dry_run):
        await self._connect()
        self.process.done.append("markers")
        return {}


class Codec:
    def __init__(self, process: Process) -> None:
        self.process = process

    def encode(self, data: bytes) -> bytes:
        if self.process.fault == "key":
            raise KeyError("unknown key")
        return data[::-1]

    decode = encode


class Process:
    def __init__(self, cluster: Cluster, fault: str, runs_sagas: bool) -> None:
        cluster.processes.append(self)
        self.cluster = cluster
        self.fault = fault
        self.done: list[object] = []
        self.request_times: list[float] = []
        self.databases = [Database(name, self) for name in cluster.stores]
        self.coordinator = Coordinator(
            "memory:",
            cluster="shop",
            participants=self.databases,
            settings=Settings(saga_retention=30),
            payload_codec=Codec(self),
        )
        self.sagas = sagas = Sagas(self.coordinator, service="shop", run=runs_sagas)

        @sagas.step(harmless=True)
        async def note(value: float) -> None:
            self.done.append(value)

        @sagas.saga
        async def job(seconds: float) -> None:
            await asyncio.sleep(seconds)
            await note(1)

        @sagas.saga
        async def listen() -> None:
            await note(await sagas.event("number", int))

        @sagas.saga(cron=cluster.cron, **({"overlap": "allow"} if cluster.cron else {}))
        async def report(due: datetime) -> None:
            await note(due.timestamp())

        @sagas.step(harmless=True, attempts=1, exhausted="park")
        async def fail() -> None:
            raise KeyError

        @sagas.saga
        async def park(seconds: float) -> None:
            await asyncio.wait_for(fail(), seconds)

        self.park = park
        self.job = job
        self.listen = listen

    async def transfer(self) -> None:
        async with self.coordinator.transaction():
            for database in self.databases:
                await database.put("key", 1)

    async def crash(self, point: str) -> None:
        async with crash_at(self.coordinator, point):
            await self.transfer()


class Cluster:
    def __init__(self) -> None:
        self.state = optimistic_store.MemoryStoreState()
        self.stores = {"a": MemoryStore(), "b": MemoryStore()}
        self.processes: list[Process] = []
        self.cron: str | None = None
        self.fault = ""

    def open_log(self, url: str):
        log = optimistic_store.OptimisticLog(self.state)
        process = self.processes[-1]
        log._connect = lambda: LogClient(process)
        return log, KVMembership("log", lambda: optimistic_store.MemoryStore(self.state))

    async def add(self, fault: str = "", *, is_client: bool = False) -> Process:
        process = Process(self, fault, not is_client)
        await process.coordinator.open(sweep=not is_client)
        return process

    async def impair(self) -> None:
        """Make the oldest seven unfit. Silent ones cannot log in, and do not say so."""
        await asyncio.sleep(5)
        assert not self.processes[7].coordinator._require_engine().swept
        is_silent = self.fault == "silent"
        for process in self.processes[:7]:
            process.fault = "login" if is_silent else self.fault
            if is_silent:
                process.coordinator._require_engine().duties.report_failure = lambda is_holder: None

    def is_committed(self) -> bool:
        return all(store.committed for store in self.stores.values())


@pytest.fixture
async def cluster(monkeypatch) -> AsyncIterator[Cluster]:
    cluster = Cluster()
    monkeypatch.setattr("syncpoint.coordinator.members.duties.random", random.Random(1))
    monkeypatch.setattr("syncpoint.coordinator.coordinator.open_log", cluster.open_log)
    monkeypatch.setattr("syncpoint.coordinator.engine.recovery.sweeps.MARKER_CHECK_SECONDS", 30.0)
    yield cluster
    for process in cluster.processes:
        process.fault = ""
    for process in cluster.processes:
        await process.coordinator.close()


async def are_claimed(reader: Process, sagas: list[str]) -> bool:
    """Return whether the sagas have left the queue. An overloaded member may claim some too."""
    runs = [await reader.sagas._runtime.engine().journal.find_saga(saga) for saga in sagas]
    return not any(run.due_ms for run in runs)


# Each of these creates work for one duty, and returns the condition that it is done.


async def decided_crash(cluster, healthy):
    victim = await cluster.add()
    await cluster.impair()
    await victim.crash("decide:after")
    return cluster.is_committed


async def undecided_crash(cluster, healthy):
    victim = await cluster.add()
    await cluster.impair()
    await victim.crash("decide:before")
    return lambda: not any(store.prepared for store in cluster.stores.values())


async def commit_of_live_owner(cluster, healthy):
    owner = await cluster.add("route", is_client=True)
    await cluster.impair()
    owner.coordinator._require_engine().run_until_closed(owner.transfer())
    return cluster.is_committed


async def housekeeping(cluster, healthy):
    await cluster.impair()
    since_ms = time.time() * 1000

    async def is_swept() -> bool:
        resources = await healthy.coordinator._require_engine().log.resources()
        return min(resource.swept_ms for resource in resources) > since_ms

    return is_swept


async def lost_markers(cluster, healthy):
    await cluster.impair()
    return lambda: "markers" in healthy.done


async def takeover(cluster, healthy):
    victim = await cluster.add()
    await cluster.impair()
    await victim.job.start(2)
    await victim.crash("decide:before")
    return lambda: 1 in healthy.done


async def queue(cluster, healthy):
    client = await cluster.add(is_client=True)
    await cluster.impair()
    sagas = [f"job-{number}" for number in range(20)]
    for saga in sagas:
        await client.job.with_id(saga).enqueue(0)
    if cluster.fault == "overload":
        return partial(are_claimed, healthy, sagas)
    return lambda: healthy.done.count(1) == 20


async def timer(cluster, healthy):
    client = await cluster.add(is_client=True)
    await client.job.with_id("timer").at(timedelta(seconds=10)).enqueue(0)
    await cluster.impair()
    await asyncio.sleep(5)
    if cluster.fault == "overload":
        return partial(are_claimed, healthy, ["timer"])
    return lambda: 1 in healthy.done


async def timer_of_parked_saga(cluster, healthy):
    await cluster.processes[0].park.with_id("parked").start(70)
    await asyncio.sleep(3)
    await cluster.impair()

    async def is_enqueued() -> bool:
        return (
            await healthy.sagas._runtime.engine().journal.find_saga("parked")
        ).due_ms not in PARKED_DUE_TIMES

    assert not await is_enqueued()
    await asyncio.sleep(32)  # until `WAKE_PARKED_AHEAD_MS` before the timer
    return is_enqueued


async def head_start(cluster, healthy):
    client = await cluster.add(is_client=True)
    urgent = client.job.with_id("urgent").ahead(timedelta(hours=1))
    await urgent.at(timedelta(seconds=10)).enqueue(0)
    for worker in cluster.processes[:8]:
        worker.sagas._runtime.engine().queue.count_room = lambda: 0
        worker.sagas._runtime.engine().capacity.take_passing_room = lambda: 0
    since_ms = time.time() * 1000
    await cluster.impair()
    await asyncio.sleep(5)

    async def is_ahead() -> bool:
        return (
            0
            < (await healthy.sagas._runtime.engine().journal.find_saga("urgent")).due_ms
            < since_ms
        )

    return is_ahead


async def start_listener(cluster) -> Process:
    client = await cluster.add(is_client=True)
    await cluster.processes[0].listen.with_id("listener").start()
    await asyncio.sleep(10)
    assert not cluster.processes[0].sagas._runtime.engine().drivers
    await cluster.impair()
    return client


async def woken_saga(cluster, healthy):
    client = await start_listener(cluster)
    await client.sagas.send("listener", "number", 7)
    return lambda: 7 in healthy.done


async def event_delivery(cluster, healthy):
    client = await start_listener(cluster)
    async with crash_at(client.coordinator, "decide:after"), client.coordinator.transaction():
        await client.sagas.send("listener", "number", 7)
    return lambda: 7 in healthy.done


async def schedule(cluster, healthy):
    await cluster.impair()
    await asyncio.sleep(10 - time.time() % 10)
    due = round(time.time())
    if cluster.fault == "overload":
        return lambda: any(due in process.done for process in cluster.processes)
    return lambda: due in healthy.done


async def purge(cluster, healthy):
    await cluster.impair()
    await healthy.job.with_id("old")(0)

    async def is_purged() -> bool:
        return await healthy.sagas._runtime.engine().journal.find_saga("old") is None

    return is_purged


async def census(cluster, healthy):
    for process in cluster.processes:
        process.coordinator._require_engine().stats.sagas.is_exported = True
    await cluster.impair()
    return lambda: healthy.coordinator._require_engine().stats.sagas.censuses


LOG_FAULTS = {"login": PROMPT, "silent": SLOW}
BOUNDS = {
    decided_crash: dict.fromkeys(["login", "silent", "route", "hang", "overload"], PROMPT),
    undecided_crash: dict.fromkeys(["login", "silent", "route", "hang", "overload"], PROMPT),
    commit_of_live_owner: LOG_FAULTS | dict.fromkeys(["route", "hang", "overload"], PROMPT),
    housekeeping: LOG_FAULTS | dict.fromkeys(["route", "hang", "overload"], PROMPT),
    lost_markers: {"route": COSTLY},
    takeover: {"login": PROMPT, "silent": PROMPT, "key": PROMPT},
    queue: LOG_FAULTS | {"key": PROMPT, "overload": PROMPT},
    timer: LOG_FAULTS | {"key": PROMPT, "overload": PROMPT},
    timer_of_parked_saga: {"login": PROMPT, "silent": SLOW},
    head_start: {"login": PROMPT},
    woken_saga: LOG_FAULTS | {"key": PROMPT},
    event_delivery: {"login": PROMPT, "silent": PROMPT, "key": PROMPT},
    schedule: LOG_FAULTS | {"key": PROMPT, "overload": PROMPT},
    purge: {"silent": COSTLY},
    census: {"login": PROMPT},
}


def is_sample(duty, fault) -> bool:
    """Select each quick duty and each fault at least once."""
    return BOUNDS[duty][fault] == PROMPT and (fault == "login" or duty in (decided_crash, queue))


@pytest.mark.parametrize(
    ("duty", "fault", "seconds"),
    [
        pytest.param(duty, fault, seconds, marks=[] if is_sample(duty, fault) else pytest.mark.long)
        for duty, bounds in BOUNDS.items()
        for fault, seconds in bounds.items()
    ],
)
async def test_one_healthy_member_does_the_duty_in_time(cluster, duty, fault, seconds) -> None:
    cluster.fault = fault
    cluster.cron = "*/10 * * * * *" if duty is schedule else None
    *_, healthy = [await cluster.add() for _ in range(8)]
    is_done = await duty(cluster, healthy)
    async with asyncio.timeout(seconds):
        while not (await result if inspect.isawaitable(result := is_done()) else result):
            await asyncio.sleep(0.5)


async def test_crash_stays_unrecovered_without_turns(cluster, monkeypatch) -> None:
    monkeypatch.setattr(Duties, "poll_turn", lambda self: 0)
    with pytest.raises(TimeoutError):
        await test_one_healthy_member_does_the_duty_in_time(cluster, decided_crash, "route", PROMPT)


async def test_healthy_sweepers_finish_a_crash_within_two_seconds(cluster) -> None:
    *_, victim = [await cluster.add() for _ in range(8)]
    await asyncio.sleep(5)
    await victim.crash("decide:after")
    await asyncio.sleep(2)
    assert cluster.is_committed()


async def test_turns_of_an_idle_member_let_its_connections_close(cluster) -> None:
    cluster.cron = "* * * * *"
    *_, idle = [await cluster.add() for _ in range(3)]
    await asyncio.sleep(300)
    gaps = [later - earlier for earlier, later in pairwise(idle.request_times)]
    pauses = [gap for gap in gaps if gap > SHORT_IDLE_TIMEOUT]
    assert len(pauses) >= 2 and min(pauses) > SHORT_IDLE_TIMEOUT + LONG_IDLE_TIMEOUT


async def test_turns_stay_spread_while_a_member_of_200_ends_every_second() -> None:
    members = [Duties() for _ in range(200)]
    turns = [0] * 200
    per_ten_seconds = Counter[int]()
    for second in range(803):
        for number, duties in enumerate(members):
            duties.member_count = 200
            duties.request_turn()
            per_ten_seconds[second // 10] += duties.poll_turn() - turns[number]
            turns[number] = duties.poll_turn()
        await asyncio.sleep(1)
    assert 1 <= min(turns) <= max(turns) <= 2
    assert max(per_ten_seconds.values()) < 30


async def test_slow_workers_ask_for_turns_although_sweepers_are_healthy(cluster) -> None:
    for _ in range(2):
        sweeper = Process(cluster, "", runs_sagas=False)
        await sweeper.coordinator.open()
    *elected, healthy = [await cluster.add() for _ in range(3)]
    await asyncio.sleep(10)
    assert not any(worker.coordinator._require_engine().swept for worker in elected)
    for worker in elected:
        worker.fault = "slow-log"
    await asyncio.sleep(1)
    await sweeper.job.enqueue(0)
    await asyncio.sleep(PROMPT)
    assert healthy.done.count(1) == 1


@pytest.mark.parametrize("fault", ["", "hang"])
async def test_short_script_finishes_a_commit_unless_its_database_hangs(cluster, fault) -> None:
    await (await cluster.add()).crash("decide:after")
    await asyncio.sleep(2)
    async with asyncio.timeout(0.1 + (STARTUP_WAIT_SECONDS if fault else 0)):
        await (await cluster.add(fault)).coordinator.close()
    assert cluster.is_committed() == (not fault)


@pytest.fixture
async def backlog(cluster, monkeypatch) -> None:
    """Leave ten overdue commits, which is more than a process recovers at once."""
    monkeypatch.setattr("syncpoint.coordinator.engine.recovery.sweeps.MAX_CONCURRENT_RECOVERIES", 1)
    for number in range(10):
        victim = await cluster.add(is_client=True)
        async with crash_at(victim.coordinator, "decide:after"), victim.coordinator.transaction():
            for database in victim.databases:
                await database.put(f"key {number}", 1)
    await asyncio.sleep(2)


async def test_startup_does_not_abandon_the_work_of_a_requested_sweep(cluster, backlog) -> None:
    process = await cluster.add()
    process.databases[0]._connect = lambda: asyncio.sleep(0.9)
    await asyncio.wait_for(process.coordinator.recover(), PROMPT)


async def test_backlog_for_a_hung_database_does_not_delay_the_first_sweep(cluster, backlog) -> None:
    process = await cluster.add("hang")
    has_listed = asyncio.Event()

    async def recover():
        has_listed.set()
        return []

    process.databases[0].recover = recover
    await asyncio.wait_for(has_listed.wait(), RECOVERY_WAIT_SECONDS + 1)
    process.fault = ""
    await asyncio.sleep(PROMPT)
    assert [len(store.committed) for store in cluster.stores.values()] == [10, 10]


async def test_member_that_does_not_sweep_is_ready_while_it_reaches_the_log(cluster) -> None:
    *_, youngest = [await cluster.add() for _ in range(4)]
    health = HealthMonitor(youngest.coordinator)
    health.unready_reason = ""
    await asyncio.sleep(60)
    assert youngest.coordinator.latest_round is None
    assert (await health.check()).ready
    youngest.fault = "login"
    assert not (await health.check()).ready


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("login", "requests to the decision log fail"),
        ("route", "a cannot be reached"),
        ("slow-log", "background work takes over 4 s per round"),
        ("key", "queued sagas cannot be decoded"),
    ],
)
async def test_heartbeat_reports_problem_only_while_it_lasts(cluster, fault, problem) -> None:
    unfit = await cluster.add()
    client = await cluster.add(is_client=True)

    async def read_problems(fault: str, seconds: int) -> tuple[str, ...]:
        unfit.fault = fault
        for _ in range(seconds):
            await client.job.enqueue(0)
            await asyncio.sleep(1)
        members = await client.coordinator._require_engine().cluster.read_members()
        return members[unfit.coordinator._require_engine().member].problems

    assert await read_problems(fault, 3) == ()
    assert problem in await read_problems(fault, PROMPT)
    assert await read_problems("", 2 * PROMPT) == ()
    assert await read_problems(fault, 3) == ()


@pytest.mark.parametrize(
    ("method", "job"),
    [
        ("scan", "recovery"),
        ("runnable_sagas", "saga-scan"),
        ("runnable_sagas", "saga-queue"),
        ("runnable_sagas", "saga-parked-timers"),
    ],
)
@pytest.mark.parametrize("error", [KeyError, LogUnavailable])
async def test_heartbeat_reports_a_job_that_keeps_failing(cluster, method, job, error) -> None:
    async def fail(*args, **options):
        raise error("broken")

    engine = (await cluster.add()).coordinator._require_engine()
    with patch.object(type(engine.log), method, fail):
        await asyncio.sleep(2 * PROMPT)
    problem = f"the background job {job} fails" if error is KeyError else LOG_PROBLEM
    assert problem in engine.cluster.build_heartbeat().problems
    await asyncio.sleep(PROMPT)
    assert not engine.cluster.build_heartbeat().problems
