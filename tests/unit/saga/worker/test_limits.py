"""Deadlines, step limits, nested starts and resource use of sagas."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator
from typing import Any

import msgspec
import pytest

from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.coordinator.errors import ConfigurationError, SagaCompensated
from syncpoint.saga.core import next_action, protocol
from syncpoint.saga.core.state import SagaJournalState, StepState
from syncpoint.saga.replay.runner import FunctionRunner
from syncpoint.saga.worker import engine as saga_engine
from syncpoint.saga.worker.driver import SagaDriver
from syncpoint.testing import QUICK
from tests.support.saga.ordering import Order, Shop, SoldOut
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    service = Shop()
    async with service.coordinator:
        yield service


async def test_saga_started_in_step_requires_id(shop: Shop) -> None:
    sagas = shop.sagas

    @sagas.step(harmless=True)
    async def order_at_once(name: str) -> str:
        return await shop.place_order(Order(name))

    @sagas.step(harmless=True)
    async def order(name: str) -> str:
        return await shop.place_order.with_id(sagas.idempotency_key())(Order(name))

    @sagas.saga
    async def shopping(name: str, by_id: bool) -> str:
        return await (order(name) if by_id else order_at_once(name))

    assert await shopping("ada", True) == "receipt for 1.5 kg"
    with pytest.raises(
        TransactionError, match=r"parked, .*order_at_once\(\), which may run again .* an id"
    ):
        await shopping("bob", False)
    assert shop.did == ["reserve", "charge", "ship"]


async def test_step_may_declare_saga_compensated(shop: Shop) -> None:
    sagas = shop.sagas

    @sagas.step(harmless=True, errors=(SagaCompensated,))
    async def order(name: str) -> str:
        return await shop.place_order.with_id(sagas.idempotency_key())(Order(name))

    @sagas.saga
    async def shopping(name: str) -> str:
        try:
            return await order(name)
        except SagaCompensated as error:
            return str(error)

    shop.failing["reserve"] = SoldOut("no seats")
    assert (await shopping("ada")).endswith("was compensated: SoldOut: no seats")


async def test_step_limit_parks_endless_saga(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(next_action, "MAX_STEPS", 5)

    @shop.sagas.step(harmless=True)
    async def look(name: str) -> None:
        await shop.do("look")

    @shop.sagas.saga
    async def watch(name: str) -> None:
        while True:
            await look(name)

    with pytest.raises(TransactionError, match=r"parked, .*look would exceed the limit of 5 steps"):
        await watch("ada")
    assert shop.did == ["look"] * 5


async def test_missing_saga_function_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(saga_engine, "ORPHAN_WARNING_DELAY", 0.1)
    shop, later = Shop("memory:gone"), Shop("memory:gone")
    del later.sagas.functions["place_order"]

    @later.sagas.saga
    async def another(name: str) -> None: ...

    shop.held["reserve"] = asyncio.Event()
    async with shop.coordinator:
        await shop.place_order.start(Order("ada"))
        await until(lambda: shop.did)
        shop.sagas.died(TransactionError("as a process that is killed"))
    async with later.coordinator:
        await until(lambda: "has no saga place_order; if that was renamed" in caplog.text)
    assert later.did == []


async def test_parallel_steps_cost_linear_time(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    calls, original = 0, next_action.next_action

    def count(state: SagaJournalState, step: StepState) -> Any:
        nonlocal calls
        calls += 1
        return original(state, step)

    @shop.sagas.step
    async def book(seat: int) -> None: ...

    @book.compensation
    async def cancel(booked: Unknown | None, seat: int) -> None: ...

    @shop.sagas.saga
    async def travel(seats: int) -> None:
        await asyncio.gather(*[book(seat) for seat in range(seats)])
        raise LookupError

    monkeypatch.setattr(protocol, "next_action", count)
    for seats in (20, 200):
        calls = 0
        with pytest.raises(SagaCompensated):
            await travel(seats)
        assert calls <= 12 * seats


async def test_due_sagas_resume_before_sleeping_ones_after_restart() -> None:
    settings = msgspec.structs.replace(QUICK, sweep_interval=3600.0)  # one round is enough

    def service() -> tuple[Coordinator, Any, Any]:
        coordinator = Coordinator("memory:restarted", cluster="shop", settings=settings)
        sagas = Sagas(coordinator)

        @sagas.step(harmless=True)
        async def ask(number: int) -> None:
            await asyncio.sleep(3600)

        @sagas.saga
        async def nap(number: int) -> None:
            if number == 20:
                await ask(number)
            await asyncio.sleep(3600)

        return coordinator, sagas, nap

    coordinator, sagas, nap = service()
    async with coordinator:
        handles = [await nap.with_id(f"nap-{number}").start(number) for number in range(40)]
        drivers = sagas.engine().drivers.values()
        await until(lambda: all(driver.machine.is_written for driver in drivers))
        due = handles[20]._run
        sagas.died(TransactionError("as a process that is killed"))
    coordinator, sagas, _ = service()
    async with coordinator:
        await until(lambda: len(sagas.engine().drivers) == 40)
        assert next(iter(sagas.engine().drivers)) == due


async def test_step_timeout(shop: Shop) -> None:
    sagas = shop.sagas

    @sagas.step(harmless=True, timeout=0.05)
    async def ask(name: str) -> None:
        await asyncio.sleep(60)

    @sagas.saga
    async def wait(name: str) -> None:
        await ask(name)

    with pytest.raises(SagaCompensated, match=r"longer than 0\.05 s: its time ran out in ask\("):
        await wait("ada")


async def test_saga_timeout(shop: Shop) -> None:
    @shop.sagas.step
    async def book(name: str) -> None:
        await shop.do("book")

    @book.compensation
    async def cancel(booked: Unknown | None, name: str) -> None:
        await shop.do("cancel")

    @shop.sagas.saga(timeout=1)
    async def wait(name: str) -> None:
        await book(name)
        await asyncio.sleep(3600)

    with pytest.raises(SagaCompensated, match=r"deadline: it took longer than 1 s"):
        await wait("ada")
    assert shop.did == ["book", "cancel"]


@pytest.mark.parametrize("timeout", [0, -1, float("nan"), float("inf"), "60", True])
def test_invalid_saga_timeout_is_rejected(timeout: Any) -> None:
    async def wait(name: str) -> None: ...

    with pytest.raises(ConfigurationError, match=r"wait\(\): timeout is .*: give seconds above 0"):
        Shop().sagas.saga(timeout=timeout)(wait)


@pytest.mark.parametrize(("took", "pause"), [(0.001, 1.0), (0.5, 5.0), (60.0, 30.0)])
def test_poll_delay_grows_with_scan_duration(took: float, pause: float) -> None:
    assert saga_engine.next_poll_delay(took, interval=1.0) == pause


async def test_finished_sagas_are_garbage_collected(shop: Shop) -> None:
    def count_live() -> int:
        gc.collect()
        return sum(
            type(obj) in (SagaDriver, FunctionRunner, SagaJournalState) for obj in gc.get_objects()
        )

    before = count_live()  # of other tests
    await asyncio.gather(*(shop.place_order(Order(f"{number}")) for number in range(50)))
    await until(lambda: count_live() <= before)
    engine = shop.sagas.engine()
    assert not engine.drivers and not engine._waiting
