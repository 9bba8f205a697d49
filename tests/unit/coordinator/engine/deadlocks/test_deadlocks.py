"""The deadlock detector in running coordinators, on databases with row locks in memory."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import AsyncIterator, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress
from typing import Any

import msgspec
import pytest

from syncpoint import ConfigurationError, Coordinator, Settings, TransactionAborted
from syncpoint.adapter import require_transaction
from syncpoint.coordinator.description import decode_description
from syncpoint.coordinator.model import Branch, BranchOutcome, Vote, Xid
from syncpoint.coordinator.participant import BranchActivity, LockWait
from syncpoint.saga import Sagas
from tests.support.coordinator.deadlock_detection import detects_deadlocks
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import PATIENCE, until
from tests.unit.scripted import ScriptedParticipant

pytestmark = [virtual_clock, detects_deadlocks]


class Server:
    """Row locks, each held by a branch until it ends."""

    def __init__(self) -> None:
        self.holders: dict[str, Xid] = {}
        self.waiting: dict[Xid, str] = {}
        self.open: set[Xid] = set()
        self.queries = 0
        self.descriptions = 0
        self.is_hanging = False

    def acquire(self, xid: Xid, row: str) -> bool:
        """Give a free row to the first in its queue. Return whether `xid` holds it."""
        first = next(each for each, wanted in self.waiting.items() if wanted == row)
        return (self.holders.setdefault(row, xid) if xid == first else self.holders.get(row)) == xid


class Database(ScriptedParticipant):
    def __init__(self, name: str, server: Server) -> None:
        super().__init__(name)
        self.server = server
        self.xids: dict[object, Xid] = {}
        self.deferred: dict[Xid, str] = {}

    async def update(self, row: str, transaction: Any = None, *, deferred: bool = False) -> None:
        transaction = transaction or require_transaction("update()")
        if transaction not in self.xids:
            self.xids[transaction] = await transaction.enlist(self)
            self.server.open.add(self.xids[transaction])
        if deferred:
            self.deferred[self.xids[transaction]] = row
        else:
            await self._lock(self.xids[transaction], row)

    async def _lock(self, xid: Xid, row: str) -> None:
        self.server.waiting[xid] = row
        try:
            while xid in self.server.open and not self.server.acquire(xid, row):
                await asyncio.sleep(0.01)
        finally:
            del self.server.waiting[xid]
        if xid not in self.server.open:
            raise ConnectionError("the connection is closed")

    def _release(self, xid: Xid) -> None:
        self.server.open.discard(xid)
        self.server.holders = {row: x for row, x in self.server.holders.items() if x != xid}

    async def prepare(self, xid: Xid) -> Vote:
        if xid in self.deferred:
            await self._lock(xid, self.deferred[xid])
        return await super().prepare(xid)

    async def commit(self, branch: Branch) -> BranchOutcome:
        self._release(branch.xid)
        return await super().commit(branch)

    async def rollback(self, branch: Branch) -> BranchOutcome:
        self._release(branch.xid)
        return await super().rollback(branch)

    def describe_branch(self, xid: Xid) -> BranchActivity | None:
        self.server.descriptions += 1
        row = self.server.waiting.get(xid)
        return BranchActivity(xid.branch, row and f"UPDATE {row}")

    async def read_lock_waits(self, sessions: Collection[str]) -> Sequence[LockWait]:
        self.server.queries += 1
        if self.server.is_hanging:
            await asyncio.Event().wait()
        holders = self.server.holders
        waits = [(xid, holders[row]) for xid, row in self.server.waiting.items() if row in holders]
        return [LockWait(xid.branch, (holder.branch,), wait=holder.branch) for xid, holder in waits]


class Process:
    def __init__(self, log: str, servers: dict[str, Server], settings: Settings) -> None:
        self.databases = {name: Database(name, server) for name, server in servers.items()}
        participants: list[Any] = list(self.databases.values())
        self.coordinator = Coordinator(
            log, cluster="bank", participants=participants, settings=settings
        )

    async def update(self, *steps: str | float) -> None:
        """Lock each row, such as "a1" in database "a", or pause for a number of seconds."""
        for step in steps:
            if isinstance(step, str):
                await self.databases[step[0]].update(step)
            else:
                await asyncio.sleep(step)

    async def run(self, name: str, *steps: str | float, after: float = 0, **options: Any) -> Any:
        """Return the abort of a transaction with these steps, or None if it commits."""
        await asyncio.sleep(after)
        try:
            await self.coordinator.transactional(name=name, **options)(self.update)(*steps)
        except TransactionAborted as error:
            return error
        return None

    @property
    def victims(self) -> int:
        return self.coordinator._require_engine().stats.deadlocks


class Cluster(AsyncExitStack):
    def __init__(self) -> None:
        super().__init__()
        self.servers = {name: Server() for name in "abc"}
        self.log = f"memory:{uuid.uuid4().hex}"

    async def start(self, **settings: Any) -> Process:
        process = Process(self.log, self.servers, Settings(timeout=5, **settings))
        await self.enter_async_context(process.coordinator)
        return process


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster() as cluster:
        yield cluster


def now() -> float:
    return asyncio.get_running_loop().time()


async def run_opposite(first: Process, second: Process) -> Sequence[Any]:
    return await asyncio.gather(
        first.run("old", "a1", 0.02, "b1"), second.run("young", "b1", "a1", after=0.01)
    )


@pytest.mark.parametrize(("processes", "seconds"), [(1, 0.2), (2, 0.5)])
async def test_youngest_is_aborted(cluster: Cluster, processes: int, seconds: float) -> None:
    members = [await cluster.start() for _ in range(processes)]
    began = now()
    old, young = await run_opposite(members[0], members[-1])
    assert now() - began < seconds
    assert old is None
    assert young.retryable
    assert "young waits in a at `UPDATE a1`; old waits in b at `UPDATE b1`" in str(young)
    assert sum(member.victims for member in members) == 1
    await asyncio.sleep(1)
    assert not await members[0].coordinator._require_engine().members.read_waits()


async def test_each_of_several_cycles_has_one_victim(cluster: Cluster) -> None:
    process = await cluster.start()
    results = await asyncio.gather(
        *(
            process.run("t", *steps, after=0.001 * number)
            for number, steps in enumerate(
                [
                    ("a1", 0.02, "b1"),
                    ("b1", 0.02, "c1"),
                    ("c1", 0.02, "a1"),
                    ("a2", 0.02, "b2"),
                    ("b2", 0.02, "a2"),
                    ("a1",),
                ]
            )
        )
    )
    assert [number for number, error in enumerate(results) if error] == [2, 4]


async def test_cycles_of_a_lock_handover_are_broken_without_the_delay(cluster: Cluster) -> None:
    process = await cluster.start(deadlock_timeout=0.5)
    began = now()
    queue = [process.run("young", "b1", "a1", after=0.01) for _ in range(8)]
    old, *young = await asyncio.gather(process.run("old", "a1", 0.02, "b1"), *queue)
    assert old is None
    assert all("deadlock detected" in str(error) for error in young)
    assert now() - began < 2


async def test_retry_keeps_the_age_of_its_first_attempt(cluster: Cluster) -> None:
    process = await cluster.start()
    attempts = 0

    @process.coordinator.transactional(attempts=2)
    async def retried() -> None:
        nonlocal attempts
        attempts += 1
        if attempts == 1:
            await asyncio.sleep(0.1)
            raise TransactionAborted("try again", retryable=True)
        await process.update("a1", "b1")

    _, later = await asyncio.gather(retried(), process.run("later", "b1", 0.5, "a1", after=0.01))
    assert "deadlock detected" in str(later)


async def test_saga_step_keeps_the_age_of_its_first_attempt(cluster: Cluster) -> None:
    process = Process(cluster.log, cluster.servers, Settings(timeout=5))
    sagas, retried, holds_row = Sagas(process.coordinator), asyncio.Event(), asyncio.Event()

    @sagas.step(transactional=True, harmless=True)
    async def book() -> None:
        if not retried.is_set():
            retried.set()
            await holds_row.wait()
            raise TransactionAborted("try again", retryable=True)
        await process.update("a1", "b1")

    @sagas.saga
    async def trip() -> None:
        await book()

    async def run_later() -> None:
        await retried.wait()
        await asyncio.sleep(0.1)
        async with process.coordinator.transaction():
            await process.update("b1")
            holds_row.set()
            await until(lambda: cluster.servers["b"].waiting)
            await process.update("a1")

    async with process.coordinator:
        _, later = await asyncio.gather(trip(), run_later(), return_exceptions=True)
    assert "deadlock detected" in str(later)


async def test_queue_on_one_row_has_no_victim(cluster: Cluster) -> None:
    members = [await cluster.start(), await cluster.start()]
    runs = (members[number % 2].run("t", "a1", 0.12, "b1") for number in range(16))
    assert not any(await asyncio.gather(*runs))


async def test_moving_queue_is_inspected_once_per_check(cluster: Cluster) -> None:
    process = await cluster.start()
    began = now()

    async def count_checks() -> float:
        assert await process.run("t", "a1", 0.02) is None
        return (now() - began) / Settings().deadlock_timeout

    checks = await asyncio.gather(*(count_checks() for _ in range(16)))
    assert cluster.servers["a"].queries > 0
    assert cluster.servers["a"].descriptions <= sum(checks)


async def test_transaction_that_does_not_wait_causes_no_query(cluster: Cluster) -> None:
    process = await cluster.start()
    assert await process.run("slow", "a1", 1, "b1", 1) is None
    assert not any(server.queries for server in cluster.servers.values())


async def test_long_wait_is_queried_with_backoff(cluster: Cluster) -> None:
    process = await cluster.start()
    await asyncio.gather(process.run("holder", "a1", 4), process.run("waiter", "a1", after=0.01))
    assert 0 < cluster.servers["a"].queries < 30


async def test_hanging_server_does_not_hide_other_cycles(cluster: Cluster) -> None:
    process = await cluster.start()
    cluster.servers["c"].is_hanging = True
    queue = process.run("holder", "c1", 3), process.run("waiter", "c1", after=0.01)
    (_, young), *_ = await asyncio.gather(run_opposite(process, process), *queue)
    assert "deadlock detected" in str(young)


async def test_cycle_within_one_server_is_left_to_it_at_first(cluster: Cluster) -> None:
    process = await cluster.start()
    began = now()
    _, young = await asyncio.gather(
        process.run("old", "a1", 0.02, "a2"), process.run("young", "a2", "a1", after=0.01)
    )
    assert "deadlock detected" in str(young)
    assert now() - began > 1.5


async def test_victim_that_ignores_its_cancellation_loses_its_locks(cluster: Cluster) -> None:
    process = await cluster.start()
    old = asyncio.create_task(process.run("old", "a1", 0.02, "b1"))

    @process.coordinator.transactional
    async def young() -> None:
        with suppress(asyncio.CancelledError):
            await process.update("b1", "a1")
        assert await old is None

    await asyncio.sleep(0.01)
    with pytest.raises(TransactionAborted, match="deadlock detected"):
        await young()
    assert old.result() is None


async def test_victim_that_waits_in_prepare(cluster: Cluster) -> None:
    process = await cluster.start()

    @process.coordinator.transactional
    async def young() -> None:
        await process.update("b1")
        await process.databases["a"].update("a1", deferred=True)

    old = asyncio.create_task(process.run("old", "a1", 0.02, "b1"))
    await asyncio.sleep(0.01)
    with pytest.raises(TransactionAborted, match="deadlock detected") as raised:
        await young()
    assert raised.value.retryable
    assert await old is None


async def test_requires_new_that_blocks_itself_is_not_retried(cluster: Cluster) -> None:
    process = await cluster.start()
    inner = process.coordinator.transactional(propagation="requires_new", attempts=3)
    outer = process.coordinator.transactional(attempts=3)

    @outer
    async def order() -> None:
        await process.update("a1")
        await inner(process.update)("a1")

    with pytest.raises(TransactionAborted, match=r"blocks itself.*requires_new") as raised:
        await order()
    assert not raised.value.retryable
    assert process.victims == 1


async def test_requires_new_in_a_background_task_may_wait_for_its_outer(cluster: Cluster) -> None:
    process = await cluster.start()
    async with process.coordinator.transaction():
        await process.update("a1")
        audit = asyncio.create_task(process.run("audit", "a1", propagation="requires_new"))
        await asyncio.sleep(1)
    assert await audit is None


async def test_cycle_through_requires_new_aborts_the_outer_transaction(cluster: Cluster) -> None:
    process = await cluster.start()

    @process.coordinator.transactional
    async def order() -> None:
        await process.update("b1")
        await process.run("inner", "a1", propagation="requires_new")

    old = asyncio.create_task(process.run("old", "a1", 0.02, "b1"))
    await asyncio.sleep(0.01)
    with pytest.raises(TransactionAborted, match="deadlock detected"):
        await order()
    assert await old is None


def test_victim_in_a_thread() -> None:
    process = Process(f"memory:{uuid.uuid4().hex}", {"a": Server(), "b": Server()}, Settings())
    both_hold = threading.Barrier(2, timeout=PATIENCE)

    def transfer(source: str, target: str) -> None:
        with process.coordinator.blocking.transaction() as transaction:
            transaction.run(process.databases[source].update("row", transaction))
            both_hold.wait()
            transaction.run(process.databases[target].update("row", transaction))

    with process.coordinator.blocking, ThreadPoolExecutor() as pool:
        runs = [pool.submit(transfer, *names) for names in ("ab", "ba")]
        [error] = filter(None, (run.exception() for run in runs))
    assert isinstance(error, TransactionAborted)
    assert error.retryable
    assert "deadlock detected" in str(error)


async def test_record_holds_the_cycle_where_earlier_releases_ignore_it(cluster: Cluster) -> None:
    class EarlierPayload(msgspec.Struct, array_like=True):
        labels: dict[str, str]
        message: str

    process = await cluster.start()
    _, young = await run_opposite(process, process)

    async def read_record() -> Any:
        return (await process.coordinator._require_engine().log.read(young.transaction_id)).record

    stored = (await until(read_record)).description
    abort = decode_description(stored).abort
    assert abort is not None
    assert abort.cause == "deadlock"
    assert [(member.function, member.participant, member.statement) for member in abort.cycle] == [
        ("young", "a", "UPDATE a1"),
        ("old", "b", "UPDATE b1"),
    ]
    payload = msgspec.msgpack.decode(stored)[8]
    assert msgspec.msgpack.decode(payload, type=EarlierPayload).message == abort.message


async def test_zero_turns_detection_off(cluster: Cluster) -> None:
    process = await cluster.start(deadlock_timeout=0)
    old, _ = await run_opposite(process, process)
    assert "the deadline of 5 s passed" in str(old)
    assert not any(server.queries for server in cluster.servers.values())


@pytest.mark.parametrize("value", [-1, True, "1", float("nan")])
def test_invalid_setting_is_refused(value: Any) -> None:
    with pytest.raises(ConfigurationError, match="0 to turn detection off"):
        Settings(deadlock_timeout=value).validate()
