"""Unexpected behaviour of steps and sagas, and how it is reported to callers."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import AsyncIterator

import pytest

from syncpoint import Coordinator, Sagas, TransactionError, Unknown
from syncpoint.coordinator.errors import ConfigurationError, LogFull, SagaCompensated
from syncpoint.saga.core.events import CancelOperation
from syncpoint.saga.core.model import SagaState
from syncpoint.testing import FAST_SETTINGS
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import hold_clock_until, virtual_clock
from tests.support.waiting import PATIENCE, until

pytestmark = virtual_clock


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    service = Shop()
    async with service.coordinator:
        yield service


async def test_base_exception_in_step_is_a_failure(shop: Shop) -> None:
    @shop.sagas.step(harmless=True)
    async def ask_price(name: str) -> int:
        pytest.fail("nobody should ask")  # raises a BaseException

    @shop.sagas.saga
    async def quote(name: str) -> int:
        return await ask_price(name)

    with pytest.raises(TransactionError, match=r"parked, .*nobody should ask"):
        await quote("ada")


@pytest.mark.parametrize("timeout", [None, 0.05])
async def test_compensation_waits_for_step_thread(shop: Shop, timeout: float | None) -> None:
    did, sagas = [], shop.sagas
    entered, proceed = threading.Event(), threading.Event()

    @sagas.step
    def book(name: str) -> None:
        entered.set()
        proceed.wait(PATIENCE)
        did.append("booked")

    @book.compensation
    def cancel(result: Unknown | None, name: str) -> None:
        did.append("undone")

    @sagas.step(harmless=True, errors=(ValueError,))
    async def fail(name: str) -> None:
        raise ValueError("no seat")

    @sagas.saga(timeout=timeout)
    async def travel(name: str) -> None:
        async with asyncio.TaskGroup() as both:
            both.create_task(book(name))
            if timeout is None:
                both.create_task(fail(name))

    handle = await travel.start("ada")
    await hold_clock_until(entered.is_set)
    [driver] = sagas._runtime.engine().drivers.values()
    steps = driver.machine.journal_state.steps
    await until(
        lambda: any(isinstance(step.forward.in_flight, CancelOperation) for step in steps.values())
    )
    await asyncio.sleep(0.05)  # time for a premature compensation, if the thread were not awaited
    proceed.set()
    with pytest.raises(SagaCompensated):
        await handle.result()
    assert did == ["booked", "undone"]


async def test_unrecordable_pivot_result_parks_saga(shop: Shop) -> None:
    calls = []

    @shop.sagas.step(pivot=True)
    async def charge(name: str) -> str:
        calls.append(name)
        receipt: object = {"receipt": 1}
        return receipt if len(calls) == 1 else "receipt"  # type: ignore[return-value]

    @shop.sagas.saga
    async def buy(name: str) -> str:
        return await charge(name)

    handle = await buy.with_id("order-42").start("ada")
    with pytest.raises(TransactionError, match=r"is parked, charge would .* the result of charge"):
        await handle.result()
    assert calls == ["ada"]


async def test_log_records_location_of_step_failure(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    shop.failing["reserve"] = KeyError("price")
    with caplog.at_level(logging.DEBUG, "syncpoint.sagas"), pytest.raises(SagaCompensated):
        await shop.place_order(Order("ada"))
    locations = {vars(record)["what"]: vars(record).get("place", "") for record in caplog.records}
    assert "ordering.py" in locations["failed"] and locations["failed"].endswith(" do")
    assert "ordering.py" in locations["raised"] and locations["raised"].endswith(" decode_step")
    assert "price" not in caplog.text


async def test_repeated_start_in_transaction_finds_saga(shop: Shop) -> None:
    async def order(seats: int) -> str:
        async with shop.coordinator.transaction():
            await shop.stock.put("orders", seats)
            handle = await shop.place_order.with_id("order-42").start(Order("ada", seats))
        return await handle.result()

    assert [await order(2), await order(2)] == ["receipt for 3.0 kg"] * 2
    assert shop.did == ["reserve", "charge", "ship"]
    with pytest.raises(TransactionError, match=r"order-42 already exists as place_order with"):
        await order(3)


async def test_result_waits_for_cancelled_parked_saga() -> None:
    undone, version = [], 1
    coordinator = Coordinator("memory:sent back", cluster="shop", settings=FAST_SETTINGS)
    sagas = Sagas(coordinator)

    @sagas.step
    async def reserve(seats: int) -> None: ...

    @reserve.compensation
    async def release(result: Unknown | None, seats: int) -> None:
        undone.append(seats)

    @sagas.saga
    async def book(name: str) -> None:
        await reserve(version)
        if version == 2:
            raise KeyError("name")
        await asyncio.sleep(3600)

    named = book.with_id("trip")
    async with coordinator:
        await named.start("ada")
        engine = sagas._runtime.engine()
        await until(
            lambda: any(driver.machine.journal_state.steps for driver in engine.drivers.values())
        )
    version = 2
    async with coordinator:
        handle = await named.start("ada")
        with pytest.raises(
            TransactionError, match=r"step reserve with .*1.* step reserve with .*2"
        ):
            await handle.result()
        await handle.cancel("the function has changed")
        assert await handle.status() is SagaState.COMPENSATING
        with pytest.raises(SagaCompensated, match="the function has changed"):
            await handle.result()
    assert undone == [1]


async def test_exception_during_replay_is_reported() -> None:
    coordinator = Coordinator("memory:replay raises", cluster="shop", settings=FAST_SETTINGS)
    sagas, is_new = Sagas(coordinator), False

    @sagas.step(harmless=True)
    async def ask_price(name: str) -> int:
        return 1

    @sagas.saga
    async def quote(name: str) -> int:
        if is_new:
            raise NameError("a slip of the pen")
        price = await ask_price(name)
        await asyncio.sleep(3600)
        return price

    async with coordinator:
        await quote.with_id("one").start("ada")
        engine = sagas._runtime.engine()
        await until(
            lambda: any(driver.machine.journal_state.steps for driver in engine.drivers.values())
        )
    is_new = True
    async with coordinator:
        handle = await quote.with_id("one").start("ada")
        with pytest.raises(TransactionError, match="the function raised NameError: a slip"):
            await handle.result()


@pytest.mark.parametrize("saga_id", ["", "x" * 513, "half \ud800"])
async def test_invalid_saga_id_is_rejected(shop: Shop, saga_id: str) -> None:
    with pytest.raises(ConfigurationError, match="a saga's id is text of 1 to 512 bytes"):
        await shop.place_order.with_id(saga_id).start(Order("ada"))


async def test_number_as_saga_id_is_rejected_with_fix(shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match=r"is text, not int \(42\): .* with str\(\)"):
        await shop.place_order.with_id(42).start(Order("ada"))


def test_none_is_rejected_as_saga_id(shop: Shop) -> None:
    with pytest.raises(ConfigurationError, match=r"place_order.with_id\(None\): give text"):
        shop.place_order.with_id(None)  # type: ignore[arg-type]


def test_sagas_requires_coordinator() -> None:
    with pytest.raises(ConfigurationError, match="give the Coordinator"):
        Sagas("sqlite:///syncpoint.db")  # type: ignore[arg-type]


async def test_saga_does_not_start_when_log_is_full(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    @shop.sagas.saga
    async def greet() -> None:
        return None

    def full(*start: object, **options: object) -> asyncio.Future[object]:
        future = asyncio.get_running_loop().create_future()
        error = LogFull("make space")
        error.nothing_written = True
        future.set_exception(error)
        return future

    monkeypatch.setattr(shop.sagas._runtime.engine().journal, "start_saga", full)
    with pytest.raises(LogFull, match="the saga has not begun: make space"):
        await greet()
    assert not shop.sagas._runtime.engine().drivers
    monkeypatch.undo()
    await greet()


class Unprintable(Exception):
    def __str__(self):
        raise Unprintable

    __repr__ = __str__

    def __getattr__(self, name):
        raise AttributeError(name) if name.startswith("_") else KeyError(name)


@pytest.mark.parametrize("place", ["step", "declared", "function", "result", "compensation"])
async def test_exception_without_text_is_an_ordinary_failure(shop: Shop, place: str) -> None:
    failures = [Unprintable()] if place == "compensation" else []

    @shop.sagas.step(errors=(Unprintable,) if place == "declared" else (), exhausted="compensate")
    async def book() -> int:
        if place in ("step", "declared"):
            raise Unprintable(Unprintable())
        return 1

    @book.compensation
    async def unbook(result: int | Unknown) -> None:
        if failures:
            raise failures.pop()

    @shop.sagas.saga(undeclared_errors="compensate")
    async def trip() -> int:
        await book()
        if place == "result":
            return Unprintable()
        raise Unprintable

    with pytest.raises(SagaCompensated, match="Unprintable"):
        await asyncio.wait_for(trip(), PATIENCE)
    assert not failures


@pytest.mark.parametrize("place", ["declared", "function"])
async def test_falsy_exception_is_an_ordinary_failure(shop: Shop, place: str) -> None:
    class Violations(Exception):
        def __len__(self):
            return len(self.args)

    @shop.sagas.step(harmless=True, errors=(Violations,))
    async def validate() -> None:
        if place == "declared":
            raise Violations

    @shop.sagas.saga(undeclared_errors="compensate")
    async def trip() -> None:
        await validate()
        raise Violations

    with pytest.raises(SagaCompensated, match="Violations"):
        await asyncio.wait_for(trip(), PATIENCE)
