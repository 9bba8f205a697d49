"""A saga's start record and first entry are one write, whose response may be lost."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import cast

import pytest

from syncpoint import Coordinator, LogUnavailable, Sagas, TransactionError
from syncpoint.coordinator.log.journal import Journal
from syncpoint.saga.worker.engine import START_CONCURRENCY
from syncpoint.saga.worker.handle import RunHandle
from syncpoint.testing import lose_response, unreachable
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import advance_clock, virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    service = Shop()
    async with service.coordinator:
        yield service


def get_journal(shop: Shop) -> Journal:
    return shop.coordinator._require_engine().log


async def test_start_is_retried_after_lost_response(shop: Shop) -> None:
    with lose_response(shop.coordinator, "start_saga"):
        assert await shop.place_order(Order("ada")) == "receipt for 1.5 kg"
    assert shop.did == ["reserve", "charge", "ship"]


async def test_first_step_is_recorded_with_start(shop: Shop) -> None:
    entries: list[int] = []
    start = get_journal(shop).start_saga

    async def watched(*args: object, **options: object) -> object:
        run = await start(*args, **options)  # type: ignore[arg-type]
        entries.append(run.entries)
        return run

    get_journal(shop).start_saga = watched  # type: ignore[method-assign, assignment]
    await shop.place_order(Order("ada"))
    assert entries == [1]


async def test_concurrent_starts_with_one_id_create_one_saga(shop: Shop) -> None:
    named = shop.place_order.with_id("order-42")
    handles = await asyncio.gather(*(named.start(Order("ada")) for _ in range(20)))
    assert {await handle.result() for handle in handles} == {"receipt for 1.5 kg"}
    assert len({cast(RunHandle, handle)._run for handle in handles}) == 1
    assert shop.did == ["reserve", "charge", "ship"]
    with pytest.raises(TransactionError, match="already exists"):
        await named.start(Order("bob"))


async def test_start_cancelled_while_log_is_unreachable_creates_nothing(shop: Shop) -> None:
    engine = shop.sagas._runtime.engine()
    with unreachable(shop.coordinator) as fault:
        starting = asyncio.create_task(shop.place_order.with_id("order-42").start(Order("ada")))
        await until(lambda: fault.struck and engine.drivers)
        starting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await starting
    await until(lambda: not engine.drivers)
    assert await get_journal(shop).find_saga("order-42") is None
    assert shop.did == []


class Burst:
    """A saga without steps, on a log that takes `seconds` for each start, one after the other."""

    def __init__(self, seconds: float) -> None:
        self.coordinator = Coordinator("memory:", cluster="burst")
        self.timeout = self.coordinator.settings.timeout
        self.sagas = Sagas(self.coordinator)
        self.seconds = seconds

        @self.sagas.saga
        async def echo(number: int) -> int:
            return number

        self.echo = echo

    async def run(self, size: int) -> list[object]:
        journal, turn = self.coordinator._require_engine().log, asyncio.Lock()
        start = journal.start_saga

        async def slow(*args: object, **options: object) -> object:
            async with turn:
                await asyncio.sleep(self.seconds)
                return await start(*args, **options)  # type: ignore[arg-type]

        journal.start_saga = slow  # type: ignore[method-assign, assignment]
        return await asyncio.gather(*map(self.echo, range(size)), return_exceptions=True)


@pytest.mark.parametrize(
    "size", [START_CONCURRENCY + 9, pytest.param(10_000, marks=pytest.mark.long)]
)
async def test_burst_of_starts_outlasts_a_blocked_loop(size: int) -> None:
    burst = Burst(0.001)
    async with burst.coordinator:
        asyncio.get_running_loop().call_later(0.0005, advance_clock, 3 * burst.timeout)
        assert await burst.run(size) == [*range(size)]


async def test_burst_of_starts_queues_for_longer_than_the_timeout() -> None:
    burst, size = Burst(0), 2 * START_CONCURRENCY
    burst.seconds = 1.5 * burst.timeout / size
    async with burst.coordinator:
        assert await burst.run(size) == [*range(size)]


async def test_burst_of_starts_fails_in_time_if_the_log_is_down() -> None:
    burst, clock = Burst(0), asyncio.get_running_loop().time
    async with burst.coordinator:
        began = clock()
        with unreachable(burst.coordinator):
            starts = map(burst.echo, range(2 * START_CONCURRENCY + 9))
            outcomes = await asyncio.gather(*starts, return_exceptions=True)
        assert {type(outcome) for outcome in outcomes} == {LogUnavailable}
        assert clock() - began == pytest.approx(burst.timeout, rel=0.01)
        assert await burst.echo(7) == 7
