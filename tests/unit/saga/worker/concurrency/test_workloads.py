"""I15: one workload cannot take a process's slots or threads from the others."""

from __future__ import annotations

import asyncio
import threading
from collections import Counter
from contextlib import suppress
from datetime import timedelta

import pytest

from syncpoint import Coordinator, Sagas, Settings, TransactionAborted
from syncpoint.testing import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

POOL_SIZE = 10


class Database(Memory):
    at_once = POOL_SIZE


class Process:
    def __init__(self, pool_size=POOL_SIZE, log="memory:", **settings):
        self.database = Database("shop")
        self.database.at_once = pool_size
        self.coordinator = Coordinator(
            log,
            cluster="shop",
            participants=[self.database],
            settings=Settings(drain_timeout=0.1, **settings),
        )
        self.sagas = Sagas(self.coordinator, service="shop")
        self.running = Counter()
        self.done = Counter()
        self.peak = 0

    async def transact(self, name, seconds=0.01):
        async with self.coordinator.transaction(name=name) as transaction:
            await transaction.admit()
            self.running[name] += 1
            self.peak = max(self.peak, self.running.total())
            try:
                await asyncio.sleep(seconds)
            finally:
                self.running[name] -= 1
        self.done[name] += 1

    def declare(self, name, seconds, *, transactional=True):
        @self.sagas.step(name=f"{name}_step", pivot=True, transactional=transactional)
        async def step() -> None:
            await self.transact(name, seconds)

        @self.sagas.saga(name=name)
        async def saga() -> None:
            await step()

        return saga

    async def enqueue(self, name, count, seconds, **options):
        saga = self.declare(name, seconds, **options)
        return [await saga.enqueue() for _ in range(count)]


@pytest.mark.parametrize("transactional", [True, False])
async def test_backlog_uses_all_slots_only_while_it_is_alone(transactional):
    process = Process()
    async with process.coordinator:
        await process.enqueue("bill", 25, 5, transactional=transactional)
        await until(lambda: process.running["bill"] == POOL_SIZE)
        for _ in range(50):
            await process.transact("request")
        assert process.done["bill"] == POOL_SIZE
        assert process.running["bill"] == POOL_SIZE - 1
        await until(lambda: process.done["bill"] == 25)


async def test_reserve_returns_to_a_backlog_after_a_minute():
    process = Process()
    async with process.coordinator:
        await process.transact("request")
        await process.enqueue("bill", 50, 25)
        await asyncio.sleep(55)
        assert process.peak == POOL_SIZE - 1
        await asyncio.sleep(10)
        assert process.peak == POOL_SIZE


async def test_hung_steps_leave_a_slot_to_requests_and_other_sagas():
    process = Process()
    async with process.coordinator:
        await process.transact("request")
        await process.enqueue("bill", 30, 3600)
        await asyncio.sleep(2)
        async with asyncio.timeout(5):
            await asyncio.gather(*(process.transact("request") for _ in range(20)))
            await process.declare("ship", 0)()
        assert process.peak == POOL_SIZE


async def test_hung_requests_delay_another_function_only_until_their_first_timeout():
    process = Process()

    async def keep_hanging():
        while True:
            with suppress(TransactionAborted):
                await process.transact("report", 3600)

    async with process.coordinator, asyncio.TaskGroup() as group:
        clients = [group.create_task(keep_hanging()) for _ in range(2 * POOL_SIZE)]
        await asyncio.sleep(5)
        await process.transact("request")
        for _ in range(15):
            await asyncio.sleep(7)
            async with asyncio.timeout(1):
                await process.transact("request")
        for client in clients:
            client.cancel()


@pytest.mark.parametrize("pool_size", [1, POOL_SIZE])
async def test_two_backlogs_share_the_slots_equally(pool_size):
    process = Process(pool_size)
    async with process.coordinator:
        await process.enqueue("bill", 10 * pool_size, 1)
        await until(lambda: process.running["bill"])
        await process.enqueue("ship", 10 * pool_size, 1)
        await asyncio.sleep(10)
        assert min(process.done["bill"], process.done["ship"]) >= 3 * pool_size


async def test_enqueued_sagas_pass_another_functions_backlog_within_the_bound():
    process = Process(100, saga_concurrency=10)
    async with process.coordinator:
        await process.enqueue("bill", 150, 1)
        for handle in await process.enqueue("ship", 3, 0.5):
            await handle.result()
        assert process.done["bill"] < 100
        assert process.peak == 10


async def test_enqueued_saga_passes_the_backlogs_of_two_functions():
    process = Process(100, saga_concurrency=10)
    async with process.coordinator:
        await process.enqueue("bill", 150, 1)
        await process.enqueue("mail", 30, 0)
        (handle,) = await process.enqueue("ship", 1, 0)
        await handle.result()
        assert process.done["bill"] < 100


@pytest.mark.parametrize(("ahead", "passes"), [(3600, False), (3, True)])
async def test_enqueued_saga_passes_urgent_ones_only_after_their_head_start(ahead, passes):
    process = Process(100, saga_concurrency=10)
    urgent = process.declare("bill", 1).ahead(timedelta(seconds=ahead))
    async with process.coordinator:
        for _ in range(150):
            await urgent.enqueue()
        (handle,) = await process.enqueue("ship", 1, 0)
        await handle.result()
        assert (process.done["bill"] < 140) == passes


async def test_worker_whose_sagas_hang_leaves_queued_sagas_to_a_busy_worker():
    hung, busy = (Process(100, "memory:hung-worker", saga_concurrency=10) for _ in range(2))
    report = hung.declare("report", 3600)
    hung.declare("ship", 1)
    busy.declare("report", 3600)
    ship = busy.declare("ship", 1)
    async with hung.coordinator:
        for _ in range(10):
            await report.enqueue()
        await until(lambda: hung.running["report"] == 10)
        async with busy.coordinator:
            await asyncio.sleep(3)
            for _ in range(80):
                await ship.enqueue()
            await asyncio.sleep(20)
            assert busy.done["ship"] == 80


async def test_nested_transaction_does_not_wait_for_the_reserve():
    process = Process(4)
    holders = asyncio.Barrier(3)

    @process.coordinator.transactional(propagation="not_supported")
    async def audit():
        await process.transact("audit")

    @process.sagas.step(harmless=True, transactional=True)
    async def book() -> None:
        await process.transact("book")
        await holders.wait()
        await audit()

    @process.sagas.saga
    async def bill() -> None:
        await book()

    async with process.coordinator, asyncio.timeout(5):
        await process.transact("request")
        await asyncio.gather(bill(), bill(), bill())


async def test_enqueued_sagas_pass_hung_sagas_that_fill_the_worker():
    process = Process(saga_concurrency=10)

    @process.sagas.step(harmless=True)
    async def hang() -> None:
        await asyncio.Event().wait()

    @process.sagas.saga
    async def report() -> None:
        await hang()

    async with process.coordinator, asyncio.timeout(75):
        for _ in range(20):
            await report.enqueue()
        for handle in await process.enqueue("ship", 3, 0):
            await handle.result()


async def test_hung_threads_leave_a_thread_to_another_function():
    process = Process(saga_threads=4)
    sagas = process.sagas
    hung = []
    socket = threading.Lock()  # unlike a wait for an event, this is not taken for a deadlock

    @sagas.step(harmless=True)
    def call(hangs: bool) -> None:
        if hangs:
            hung.append(True)
            with socket:
                pass

    @sagas.saga
    async def report() -> None:
        await call(True)

    @sagas.saga
    async def ship() -> None:
        await call(False)

    async with process.coordinator:
        with socket:
            reports = [await report.start() for _ in range(12)]
            await until(lambda: len(hung) == 4)
            async with asyncio.timeout(30):
                await asyncio.gather(*(ship() for _ in range(10)))
            assert len(hung) == 4
        for handle in reports:
            await handle.result()
