"""I16 for locks and for sagas with a timeout: a long queue does not make all work too late."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress

import pytest

from syncpoint import (
    Coordinator,
    LockTimeout,
    SagaCompensated,
    Sagas,
    Settings,
    Unknown,
)
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.saga.worker.concurrency.start_gate import StartGate
from syncpoint.testing import Memory
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

TIMEOUT = 2
CAPACITY = 5
STEP_SECONDS = 0.5 / CAPACITY


class Database(Memory):
    at_once = 2


class Shop:
    """Orders of three steps, of which `queue` lets `CAPACITY` per second finish."""

    def __init__(self, queue):
        settings = {"saga_concurrency": 1} if queue == "log" else {}
        self.coordinator = Coordinator(
            "memory:",
            cluster="shop",
            participants=[Database("shop")],
            settings=Settings(drain_timeout=0.1, **settings),
        )
        sagas = self.sagas = Sagas(self.coordinator, service="shop")
        self.finished = []
        options = {
            "slots": {"transactional": True},
            "limit": {
                "limit": sagas.limit("stock", concurrency=2),
                "limit_key": lambda order: "other" if order < 0 else "busy",
            },
            "rate": {"limit": sagas.limit("provider", per_second=2 * CAPACITY)},
        }.get(queue, {})
        seconds = 2 * STEP_SECONDS if queue in ("slots", "limit") else STEP_SECONDS

        @sagas.step(**options)
        async def reserve(order: int) -> None:
            if queue == "slots":
                async with self.coordinator.transaction() as transaction:
                    await transaction.admit()
            await asyncio.sleep(seconds)

        @reserve.compensation
        async def release(result: Unknown | None, order: int) -> None:
            pass

        @sagas.step(pivot=True)
        async def charge(order: int) -> None:
            self.finished.append(asyncio.get_running_loop().time())

        @sagas.saga(timeout=TIMEOUT)
        async def place(order: int) -> None:
            if queue == "lock":
                await sagas.lock("stock", wait=30)
            await reserve(order)
            await reserve(order)
            await charge(order)

        self.place = place

    async def offer(self, per_second, seconds):
        """Enqueue orders at a fixed rate, and return their handles."""
        handles = []
        for order in range(round(per_second * seconds)):
            handles.append(await self.place.enqueue(order))
            await asyncio.sleep(1 / per_second)
        return handles

    def count_recent(self, seconds):
        since = asyncio.get_running_loop().time() - seconds
        return sum(time > since for time in self.finished)


QUEUES = ["log", "slots", "limit", "rate", "lock"]


@pytest.mark.parametrize("queue", QUEUES)
async def test_sagas_keep_finishing_under_lasting_overload(queue):
    shop = Shop(queue)
    async with shop.coordinator:
        handles = await shop.offer(2 * CAPACITY, 7 * TIMEOUT)
        assert shop.count_recent(4 * TIMEOUT) >= 0.8 * 4 * TIMEOUT * CAPACITY
        results = await asyncio.gather(*(each.result() for each in handles), return_exceptions=True)
    errors = list(filter(None, results))
    assert len(errors) + len(shop.finished) == len(handles)
    for error in errors:
        assert isinstance(error, SagaCompensated) and f"longer than {TIMEOUT} s" in str(error)


@pytest.mark.parametrize("queue", QUEUES)
async def test_burst_that_fits_its_timeout_finishes(queue):
    shop = Shop(queue)
    async with shop.coordinator:
        for handle in [await shop.place.enqueue(order) for order in range(8)]:
            await handle.result()


async def test_held_sagas_continue_once_no_newer_one_waits():
    shop = Shop("limit")
    async with shop.coordinator:
        await shop.offer(4 * CAPACITY, 2 * TIMEOUT)
        held = set(shop.sagas._runtime.engine().saga_overloads.held)
        assert held
        await asyncio.sleep(TIMEOUT)
    assert any(gate._began is not None for gate in held)


async def test_overload_of_one_limit_key_holds_no_saga_of_another():
    shop = Shop("limit")
    async with shop.coordinator:
        load = asyncio.create_task(shop.offer(3 * CAPACITY, 4 * TIMEOUT))
        await asyncio.sleep(2.5 * TIMEOUT)
        for handle in [await shop.place.enqueue(-1) for _ in range(8)]:
            await handle.result()
        await load


async def test_saga_that_is_held_during_its_claim_keeps_the_lock_afterwards(monkeypatch):
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="shop")
    name_attempt = MemoryLog.name_attempt
    holds = []
    intruders = []
    has_claimed = False

    async def answer_first_claim_late(*args):
        nonlocal has_claimed
        state = await name_attempt(*args)
        if not has_claimed:
            has_claimed = True
            holds.append(True)
            await asyncio.sleep(5)
        return state

    monkeypatch.setattr(MemoryLog, "name_attempt", answer_first_claim_late)
    monkeypatch.setattr(StartGate, "_must_be_held", lambda _: bool(holds) and holds.pop())

    @sagas.step(pivot=True)
    async def reserve() -> None:
        await asyncio.sleep(10)
        with suppress(LockTimeout):
            async with coordinator.lock("stock", wait=0):
                intruders.append(True)

    @sagas.saga(timeout=60)
    async def place() -> None:
        await sagas.lock("stock", wait=30)
        await reserve()

    async with coordinator:
        await place()
    assert has_claimed and not holds
    assert not intruders


@pytest.mark.parametrize("names", [1, 2])
async def test_function_with_a_lock_keeps_committing_under_lasting_overload(names):
    coordinator = Coordinator("memory:", cluster="shop")
    accounts = random.Random(1)
    commits = []

    @coordinator.transactional(timeout=3, lock=lambda locked: locked)
    async def transfer(locked):
        await asyncio.sleep(0.25)
        commits.append(asyncio.get_running_loop().time())

    async def request():
        with suppress(LockTimeout):
            await transfer(accounts.sample("abc"[: 2 * names - 1], names))

    async with coordinator, asyncio.TaskGroup() as group:
        for _ in range(16 * 20):
            group.create_task(request())
            await asyncio.sleep(1 / 16)
        since = asyncio.get_running_loop().time() - 10
        assert sum(time > since for time in commits) >= 0.8 * 4 * 10
