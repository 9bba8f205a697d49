"""Overload delays steps and compensations, and uses up none of their attempts."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest

from syncpoint import (
    Coordinator,
    Overloaded,
    SagaCompensated,
    Sagas,
    Settings,
    TransactionAborted,
    TransactionError,
    Unknown,
)
from syncpoint.testing import Memory
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class Database(Memory):
    at_once = 1


class Declined(Exception):
    pass


class Process:
    def __init__(self):
        self.coordinator = Coordinator(
            "memory:",
            cluster="shop",
            participants=[Database("shop")],
            settings=Settings(drain_timeout=0.1),
        )
        self.sagas = Sagas(self.coordinator, service="shop")
        self.commits = 0

    async def transact(self, seconds, timeout=None):
        async with self.coordinator.transaction(timeout=timeout) as transaction:
            await transaction.admit()
            await asyncio.sleep(seconds)
        self.commits += 1

    @asynccontextmanager
    async def occupied(self, seconds):
        """Open the coordinator, and hold its only slot for a while."""
        async with self.coordinator:
            holder = asyncio.create_task(self.transact(seconds, timeout=seconds + 10))
            await asyncio.sleep(0.01)
            try:
                yield
            finally:
                await holder


async def exceed_transaction_timeout(process):
    await process.transact(0, timeout=2)


async def wrap_the_error(process):
    try:
        await process.transact(0, timeout=2)
    except TransactionAborted as error:
        raise RuntimeError("cannot reserve") from error


async def exceed_step_timeout(process):
    await process.transact(0)


async def exceed_own_timeout(process):
    async with asyncio.timeout(2):
        await process.transact(0)


async def get_the_slot_too_late(process):
    await process.transact(4)


WORK = [
    exceed_transaction_timeout,
    wrap_the_error,
    exceed_step_timeout,
    exceed_own_timeout,
    get_the_slot_too_late,
]


@pytest.mark.parametrize("attempts", [None, 1])
@pytest.mark.parametrize("work", WORK)
async def test_step_that_waits_for_a_slot_uses_no_attempt(work, attempts):
    process = Process()

    @process.sagas.step(harmless=True, attempts=attempts, timeout=5)
    async def reserve() -> None:
        await work(process)

    @process.sagas.saga
    async def order() -> None:
        await reserve()

    async with process.occupied(3 if work is get_the_slot_too_late else 20):
        await order()
    assert process.commits == 2


@pytest.mark.parametrize("work", WORK)
async def test_compensation_that_waits_for_a_slot_uses_no_attempt(work):
    process = Process()

    @process.sagas.step(compensation_attempts=1, timeout=5)
    async def reserve() -> None:
        pass

    @reserve.compensation
    async def release(result: Unknown | None) -> None:
        await work(process)

    @process.sagas.saga(errors=(Declined,))
    async def order() -> None:
        await reserve()
        raise Declined

    async with process.occupied(3 if work is get_the_slot_too_late else 20):
        with pytest.raises(SagaCompensated):
            await order()
    assert process.commits == 2


async def test_step_that_hangs_after_a_short_wait_is_parked():
    process = Process()

    @process.sagas.step(harmless=True, attempts=1, timeout=5)
    async def reserve() -> None:
        await process.transact(3600)

    @process.sagas.saga
    async def order() -> None:
        await reserve()

    async with process.occupied(0.2):
        with pytest.raises(TransactionError, match="parked"):
            await order()


async def test_step_that_only_waits_for_its_own_transactions_is_parked():
    process = Process()
    attempts = []

    @process.sagas.step(harmless=True, attempts=1, timeout=5)
    async def reserve() -> None:
        attempts.append(True)
        async with asyncio.TaskGroup() as group:
            for _ in range(30):
                group.create_task(process.transact(0.3))

    @process.sagas.saga
    async def order() -> None:
        await reserve()

    async with process.coordinator, asyncio.timeout(60):
        with pytest.raises(TransactionError, match="parked"):
            await order()
    assert len(attempts) == 1


async def test_step_that_calls_an_overloaded_service_uses_no_attempt():
    process = Process()
    rejections = [Overloaded("stock cannot commit") for _ in range(3)]

    @process.sagas.step(pivot=True, transactional=True, attempts=1)
    async def reserve() -> None:
        if rejections:
            raise RuntimeError("cannot reserve") from rejections.pop()

    @process.sagas.saga
    async def order() -> None:
        await reserve()

    async with process.coordinator:
        await order()
    assert not rejections


@pytest.mark.parametrize("transactional", [True, False])
async def test_sagas_progress_while_requests_are_rejected(transactional):
    process = Process()

    @process.sagas.step(pivot=True, transactional=transactional, timeout=5)
    async def reserve() -> None:
        await process.transact(0.2)

    @process.sagas.saga
    async def order() -> None:
        await reserve()

    async def request():
        with suppress(TransactionAborted):
            async with process.coordinator.transaction(timeout=2) as transaction:
                await transaction.admit()
                await asyncio.sleep(0.2)

    async def offer_requests():
        while True:
            group.create_task(request())
            await asyncio.sleep(0.05)

    async with process.coordinator, asyncio.TaskGroup() as group:
        load = group.create_task(offer_requests())
        await until(lambda: process.coordinator._require_engine().limiter.rejected > 20)
        async with asyncio.timeout(5):
            await asyncio.gather(*(order() for _ in range(8)))
        load.cancel()
    assert process.commits == 8
