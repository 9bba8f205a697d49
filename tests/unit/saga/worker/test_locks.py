"""A saga's locks are held until the saga ends, whichever process runs it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest

from syncpoint import CompensationFailed, Coordinator, LockTimeout, SagaCompensated, Sagas, Unknown
from syncpoint.coordinator.locks import acquire
from syncpoint.coordinator.log.base import PERMANENT_TIMEOUT_MS
from syncpoint.coordinator.model import RunId
from syncpoint.saga.worker.locks import SagaLock, release_ended_saga_locks
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

NAME = "order/42"


async def is_held(coordinator: Coordinator) -> bool:
    try:
        async with coordinator.lock(NAME):
            return False
    except LockTimeout as error:
        return error.holder.startswith("saga ")


def define_saga(coordinator: Coordinator, seen: list[SagaLock]) -> Callable[..., object]:
    """A saga that changes an order under its lock, and waits in the middle."""
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True)
    async def change(lock: SagaLock) -> None:
        seen.append(lock)

    @sagas.saga(errors=(ValueError,))
    async def change_order(seconds: float, fails: bool) -> None:
        lock = await sagas.lock(NAME)
        await change(lock)
        await asyncio.sleep(seconds)
        await change(lock)
        if fails:
            raise ValueError("out of stock")

    return change_order


async def test_saga_lock_survives_takeover_and_ends_with_saga() -> None:
    first, second, other = (Coordinator("memory:saga-lock", cluster="a") for _ in range(3))
    seen: list[SagaLock] = []
    begin, _ = define_saga(first, seen), define_saga(second, seen)
    async with other, second:
        async with first:
            await begin.start(0.5, False)  # type: ignore[attr-defined]
            while not seen:
                await asyncio.sleep(0.001)
            assert await is_held(other)
        assert await is_held(other), "its process has ended, and the saga has not"
        while await is_held(other):
            await asyncio.sleep(0.001)
        assert seen == [seen[0]] * 2, "whoever goes on with it has the same lock"


async def test_failed_saga_releases_lock() -> None:
    coordinator = Coordinator("memory:", cluster="a")
    run = define_saga(coordinator, seen := [])
    async with coordinator:
        with pytest.raises(SagaCompensated, match="out of stock"):
            await run(0.0, True)  # type: ignore[misc]
        log = coordinator._require_engine().log
        (held,) = (await log.attempts("lock", "", 10)).values()
        assert held.timeout_ms == PERMANENT_TIMEOUT_MS and len(seen) == 2
        assert await release_ended_saga_locks(log)
        assert not await release_ended_saga_locks(log), "no saga holds a lock any more"
        (free,) = (await log.attempts("lock", "", 10)).values()
        assert free.timeout_ms == 0 and not await is_held(coordinator)


async def test_saga_lock_timeout_names_holder() -> None:
    coordinator = Coordinator("memory:", cluster="a")
    run = define_saga(coordinator, [])
    async with coordinator:
        async with coordinator.lock(NAME):
            with pytest.raises(SagaCompensated, match="is held by process") as raised:
                await run(0.0, False)  # type: ignore[misc]
        assert isinstance(raised.value.__cause__, LockTimeout)


async def test_repeated_acquisition_by_same_saga_is_idempotent() -> None:
    async with Coordinator("memory:", cluster="a") as coordinator:
        engine = coordinator._require_engine()
        holder = acquire.run_to_holder(RunId(engine.ids.generate()))
        tickets = set()
        for _ in range(2):
            acquisition = acquire.LockAcquisition(engine, NAME, holder, PERMANENT_TIMEOUT_MS)
            tickets.add(await acquisition.acquire(engine.loop.time()))
        assert len(tickets) == 1


async def test_parked_saga_keeps_lock() -> None:
    coordinator = Coordinator("memory:", cluster="a")
    sagas = Sagas(coordinator)

    @sagas.step(compensation_attempts=1)
    async def reserve() -> None: ...

    @reserve.compensation
    async def release(_: Unknown | None) -> None:
        raise RuntimeError("the warehouse is closed")

    @sagas.saga(errors=(ValueError,))
    async def change_order() -> None:
        await sagas.lock(NAME)
        await reserve()
        raise ValueError("out of stock")

    async with coordinator:
        with pytest.raises(CompensationFailed):
            await change_order()
        assert await is_held(coordinator)


def test_saga_lock_keeps_the_module_that_journals_record() -> None:
    assert SagaLock.__module__ == "syncpoint.saga.worker.locks"
