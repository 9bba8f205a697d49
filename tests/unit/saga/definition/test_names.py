"""The journal identifies functions by name, so names must be unique."""

from __future__ import annotations

from typing import Any

import pytest

from syncpoint import Sagas
from syncpoint.coordinator.errors import ConfigurationError
from syncpoint.saga.core.model import LOCK_STEP
from syncpoint.saga.registry import check_unique_saga_names
from tests.support.saga.manual_run import ManualRun, new_sagas


@pytest.fixture
def sagas() -> Sagas:
    return new_sagas()


async def reserve(order: str) -> None: ...


async def release(order: str) -> None: ...


def test_duplicate_step_name_is_rejected(sagas: Sagas) -> None:
    sagas.step(harmless=True)(reserve)
    sagas.step(harmless=True)(reserve)  # the same one again, as when a module is loaded again
    with pytest.raises(ConfigurationError, match=r"two functions are named reserve.*name="):
        sagas.step(harmless=True, name="reserve")(release)
    sagas.step(harmless=True, name="reserve again")(reserve)
    assert list(sagas._registry.steps) == [LOCK_STEP, "reserve", "reserve again"]


def refund_at(sagas: Sagas, bank: str) -> Any:
    @sagas.step(harmless=True)
    async def refund(cents: int) -> str:
        return f"{bank} refunded {cents}"

    return refund


def test_replaced_step_cannot_be_called(sagas: Sagas) -> None:
    visa, paypal = refund_at(sagas, "visa"), refund_at(sagas, "paypal")

    @sagas.saga
    async def give_back(first: bool) -> str:
        return await (visa if first else paypal)(5)

    assert ManualRun(sagas, give_back, False).asked == ["refund(5)"], "the last one counts"
    refused = str(ManualRun(sagas, give_back, True).outcome)
    assert "two functions are named refund: this one, in" in refused
    assert "Give each a name=... of its own" in refused


def test_replaced_saga_cannot_be_started(sagas: Sagas) -> None:
    def define() -> Any:
        @sagas.saga
        async def order() -> None: ...

        return order

    first, _ = define(), define()
    for call in (first, first.start, first.with_id("order-42")):
        with pytest.raises(ConfigurationError, match="two functions are named order"):
            call()


def test_duplicate_saga_name_across_registries_is_rejected(sagas: Sagas) -> None:
    async def order() -> None: ...

    others = new_sagas()
    sagas.saga(order)
    others.saga(name="another order")(order)
    check_unique_saga_names([sagas._registry, others._registry])
    others.saga(order)
    with pytest.raises(ConfigurationError, match=r"have a saga order, .*make one `Sagas\("):
        check_unique_saga_names([sagas._registry, others._registry])
