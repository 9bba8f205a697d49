"""The task mutex: exclusive, FIFO, and never lost through a cancellation."""

from __future__ import annotations

import asyncio

from syncpoint.coordinator.runtime.scheduling import Mutex
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def test_mutex_is_exclusive_and_fifo() -> None:
    mutex, order, inside = Mutex(), list[int](), list[int]()

    async def hold(number: int) -> None:
        async with mutex:
            inside.append(number)
            assert inside == [number]
            await asyncio.sleep(0)
            order.append(inside.pop())

    await asyncio.gather(*(hold(number) for number in range(5)))
    assert order == [0, 1, 2, 3, 4]
    assert mutex.try_acquire(), "it is free again"
    assert not mutex.try_acquire()


async def test_cancelled_waiter_is_skipped() -> None:
    mutex = Mutex()
    assert mutex.try_acquire()
    first, second = (asyncio.create_task(mutex.wait_acquire()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.wait([first])
    mutex.release()
    await second
    assert mutex.is_locked


async def test_waiter_cancelled_when_granted_passes_mutex_on() -> None:
    mutex = Mutex()
    assert mutex.try_acquire()
    first, second = (asyncio.create_task(mutex.wait_acquire()) for _ in range(2))
    await asyncio.sleep(0)
    mutex.release()
    first.cancel()
    await second
    assert first.cancelled() and mutex.is_locked
    mutex.release()
    assert not mutex.is_locked
