"""Sagas that wait for one lock cost the same however many they are, and delay no other work."""

from __future__ import annotations

import asyncio
import time

import pytest

from syncpoint import Coordinator, LockTimeout, Sagas, Settings
from tests.support.round_trips import count_calls
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


class LockingService:
    """A service whose sagas work under the lock of an account."""

    def __init__(self, **settings: int) -> None:
        self.coordinator = Coordinator("memory:", cluster="a", settings=Settings(**settings))
        self.sagas = sagas = Sagas(self.coordinator)
        self.booked: list[str] = []

        @sagas.step(harmless=True)
        async def book(account: str) -> None:
            self.booked.append(account)

        @sagas.saga
        async def post(account: str, seconds: float) -> None:
            await sagas.lock(account, wait=3000)
            await asyncio.sleep(seconds)
            await book(account)

        self.post = post

    async def wait_for_waiters(self, count: int) -> None:
        await until(lambda: len(self.coordinator._require_engine().reporter.awaited_locks) == count)


async def count_requests_per_job(jobs: int) -> float:
    bank = LockingService()
    async with bank.coordinator:
        calls = count_calls(
            bank.coordinator._require_engine().log, "read_key", "name_attempt", "sagas"
        )
        for _ in range(jobs):
            await bank.post.enqueue("a", 0.01)
        await until(lambda: len(bank.booked) == jobs, timeout=600)
    return calls.total() / jobs


async def test_lock_backlog_costs_at_most_twice_as_much_per_job() -> None:
    assert await count_requests_per_job(500) <= 2 * await count_requests_per_job(50)


async def test_ended_saga_passes_its_lock_on_without_delay() -> None:
    bank = LockingService()
    async with bank.coordinator:
        began = time.monotonic()
        await asyncio.gather(*(bank.post("a", 1.0) for _ in range(20)))
        assert time.monotonic() - began == pytest.approx(20, abs=0.2)


async def test_lock_waiters_leave_capacity_to_the_holder_and_to_other_names() -> None:
    bank = LockingService(saga_concurrency=2)
    async with bank.coordinator:
        await bank.post.start("a", 20.0)
        for _ in range(20):
            await bank.post.enqueue("a", 0.0)
        await bank.post.enqueue("b", 0.0)
        await until(lambda: bank.booked == ["b"], timeout=2)
        await until(lambda: bank.booked.count("a") == 21)


@pytest.mark.parametrize("delay", [1.0, 10.0], ids=["while waiting", "while holding"])
async def test_saga_that_locks_a_name_again_does_not_wait_behind_others(delay: float) -> None:
    bank = LockingService()

    async def lock_after(seconds: float) -> int:
        await asyncio.sleep(seconds)
        return (await bank.sagas.lock("a", wait=3000)).tokens["a"]

    @bank.sagas.saga
    async def lock_twice() -> list[int]:
        return list(await asyncio.gather(lock_after(0), lock_after(delay)))

    async with bank.coordinator, asyncio.timeout(20):
        async with bank.coordinator.lock("a"):
            handle = await lock_twice.start()
            await bank.wait_for_waiters(1)
            other = await bank.post.start("a", 0.0)
            await asyncio.sleep(5)
        first, second = await handle.result()
        assert first == second
        await other.result()


async def test_stopping_worker_leaves_acquired_names_to_the_next_owner() -> None:
    """A release could arrive after the next owner has found the name to be held by its saga."""
    first, second = (Coordinator("memory:lock-handover", cluster="a") for _ in range(2))
    sagas = Sagas(first)

    @sagas.saga
    async def transfer() -> None:
        await sagas.lock("a", "b", wait=3000)

    async with second, second.lock("b"):
        async with first:
            await transfer.start()
            await asyncio.sleep(1)
        with pytest.raises(LockTimeout, match="held by saga"):
            async with second.lock("a", wait=1):
                pass
