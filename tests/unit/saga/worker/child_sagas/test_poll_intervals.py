"""How soon a parent and its child notice each other, and how many reads of the log that takes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

import pytest

from syncpoint import Coordinator, Sagas
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


def now():
    return asyncio.get_running_loop().time()


def record_calls(monkeypatch, target, name):
    """Return the list to which each call of a method adds its arguments."""
    calls = []
    method = getattr(target, name)

    def record(*arguments, **options):
        calls.append(arguments)
        return method(*arguments, **options)

    monkeypatch.setattr(target, name, record)
    return calls


@pytest.fixture
async def open_service():
    async with AsyncExitStack() as stack:

        async def open_service(name):
            coordinator = Coordinator("memory:shop", cluster="shop")
            sagas = Sagas(coordinator, service=name)

            @sagas.saga(name=f"{name} work")
            async def work(seconds: float) -> None:
                await asyncio.sleep(seconds)

            @sagas.remote("stock", name="stock work")
            async def reserve(seconds: float) -> None: ...

            @sagas.saga(name=f"{name} order")
            async def order(is_local: bool, seconds: float = 0) -> None:
                for _ in range(3):
                    await (work if is_local else reserve)(seconds)

            await stack.enter_async_context(coordinator)
            return order, sagas._runtime.engine()

        yield open_service


@pytest.mark.parametrize("pause", [0.2, 5, 40])
async def test_remote_calls_after_a_pause_wait_less_than_two_polls_each(pause, open_service):
    order, _ = await open_service("orders")
    await open_service("stock")
    await order(False)
    await asyncio.sleep(pause)
    began = now()
    await order(False)
    assert now() - began < 0.25


async def test_worker_polls_as_rarely_after_an_idle_minute_as_before_any_work(
    open_service, monkeypatch
):
    async def count_polls():
        await asyncio.sleep(60)
        polls.clear()
        await asyncio.sleep(30)
        return len(polls)

    order, _ = await open_service("orders")
    _, stock = await open_service("stock")
    polls = record_calls(monkeypatch, stock.claimer, "_choose")
    before = await count_polls()
    await order(False)
    assert 0 < await count_polls() <= before + 1


async def test_new_child_does_not_speed_up_the_poll_of_older_ones(open_service, monkeypatch):
    order, orders = await open_service("orders")
    await order.start(False)
    await asyncio.sleep(2.5)
    polls = record_calls(monkeypatch, orders.journal, "runs_with_entry")
    await asyncio.sleep(0.4)
    (older,) = {run for (expected,) in polls for run in expected} - orders.drivers.keys()
    polls.clear()
    await order.start(False)
    await asyncio.sleep(0.6)
    assert sum(older in expected for (expected,) in polls) == 2
    assert len(polls) > 10


async def test_parent_does_not_read_a_child_that_ends_in_its_process(open_service, monkeypatch):
    order, orders = await open_service("orders")
    reads = record_calls(monkeypatch, orders.journal, "find_saga")
    await order(True, 1)
    assert reads == []
