"""API misuse raises a helpful exception and never corrupts the saga."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator
from typing import Any

import pytest

from syncpoint import (
    ConfigurationError,
    Coordinator,
    SagaCompensated,
    Sagas,
    SagaState,
    StepFailed,
    TransactionError,
)
from tests.support.saga.ordering import Order, Shop, SoldOut
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    service = Shop()
    async with service.coordinator:
        yield service


@pytest.mark.parametrize(
    ("error", "told"),
    [
        (TimeoutError(), "TimeoutError"),
        (SystemExit(3), "SystemExit: 3"),
        (ValueError("no file \udcff"), r"ValueError: no file \\udcff"),
        (SoldOut("\udcff"), r"SoldOut: \\udcff"),
    ],
)
async def test_any_step_exception_compensates_saga(shop: Shop, error: Any, told: str) -> None:
    shop.failing["reserve"] = error
    with pytest.raises(SagaCompensated, match=f"{told}$"):
        await shop.place_order(Order("ada"))


async def test_saga_function_gets_step_failed_instead_of_an_undeclared_exception() -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator)

    @sagas.step(harmless=True, exhausted="compensate")
    async def quote() -> None:
        raise ValueError("no price")

    @sagas.saga
    async def buy() -> str:
        try:
            await quote()
        except ValueError:
            return "the original"
        except StepFailed as failed:
            return f"{failed.error}: {failed.message}"
        return "no exception"

    async with coordinator:
        assert await buy() == "ValueError: no price"


async def test_cancel_reason_must_be_text(shop: Shop) -> None:
    shop.held["reserve"] = asyncio.Event()
    handle = await shop.place_order.start(Order("ada"))
    await until(lambda: shop.did)
    for reason in (None, ValueError("no"), " "):
        with pytest.raises(ConfigurationError, match="say why"):
            await handle.cancel(reason)  # type: ignore[arg-type]
    shop.held["reserve"].set()
    assert await handle.result() == "receipt for 1.5 kg"


@pytest.mark.parametrize(("name", "newest"), [("gift", "2"), ("gift", 0), (2, 1)])
async def test_version_arguments_are_validated(shop: Shop, name: Any, newest: Any) -> None:
    @shop.sagas.saga
    async def order() -> int:
        return await shop.sagas.version(name, newest)

    handle = await order.start()
    with pytest.raises(TransactionError, match=r"parked, .* a whole number from 1 on"):
        await handle.result()
    assert await handle.status() is SagaState.RUNNING


async def test_infinite_sleep_is_allowed(shop: Shop) -> None:
    @shop.sagas.saga(errors=(ValueError,))
    async def wait(seconds: str) -> str:
        try:
            async with asyncio.timeout(0.01):
                await asyncio.sleep(float(seconds))
        except TimeoutError:
            return "it lasts"
        return "it is over"

    assert await wait(str(math.inf)) == "it lasts"
    with pytest.raises(SagaCompensated, match="NaN"):
        await wait(str(math.nan))


async def test_handle_is_unusable_before_transaction_commits(shop: Shop) -> None:
    async with shop.coordinator.transaction():
        handle = await shop.place_order.start(Order("ada"))
        for method in (handle.status, handle.result, lambda: handle.cancel("no")):
            with pytest.raises(TransactionError, match="when this transaction has committed"):
                await method()


async def test_awaiting_saga_in_transaction_starts_nothing(shop: Shop) -> None:
    named = shop.place_order.with_id("order-42")
    async with shop.coordinator.transaction():
        await shop.stock.put("order", "placed")
        with pytest.raises(TransactionError, match=r"use place_order\.start\(\) here"):
            await named(Order("ada"))
    assert await named(Order("bob")) == "receipt for 1.5 kg", "the id is free"


async def test_sync_saga_is_rejected_on_running_loop(shop: Shop) -> None:
    @shop.sagas.saga
    def order(name: str) -> str: ...

    for call in (order, order.start):
        with pytest.raises(ConfigurationError, match="call it in a thread"):
            call("ada")


async def test_step_of_another_registry_is_rejected(shop: Shop) -> None:
    others = Sagas(shop.coordinator)

    @others.step(harmless=True)
    async def weigh(name: str) -> None: ...

    @shop.sagas.saga
    async def order(name: str) -> None:
        await weigh(name)

    with pytest.raises(
        TransactionError, match=r"parked, .*step weigh was defined with another Sagas object"
    ):
        await order("ada")


async def test_barrier_requires_database_of_coordinator() -> None:
    shop = Shop()

    @shop.sagas.step(barrier=shop.stock, harmless=True)
    async def take(name: str) -> None: ...

    with pytest.raises(
        ConfigurationError, match=r"take\(\): stock is not a database with barriers"
    ):
        await shop.coordinator.open()


def test_step_name_must_be_text() -> None:
    async def order() -> None: ...

    with pytest.raises(ConfigurationError, match=r"order\(\): name is 3"):
        Shop().sagas.step(name=3, harmless=True)(order)  # type: ignore[call-overload]


async def test_participant_use_outside_step_is_rejected(shop: Shop) -> None:
    @shop.sagas.saga
    async def peek(name: str) -> None:
        await shop.stock.get(name)

    with pytest.raises(TransactionError, match=r"parked, .*outside of a step.* Call it in a step"):
        await peek("ada")
