"""The internal members of `Sagas` that releases have exposed still work at run time."""

from __future__ import annotations

import asyncio
from unittest.mock import patch

import pytest

from syncpoint import Coordinator, SagaLock, Sagas, TransactionError
from syncpoint.saga.worker.clock import WorkerClock
from syncpoint.testing import saga_clock


async def test_released_members_reach_definitions_and_engine() -> None:
    coordinator = Coordinator("memory:", cluster="shop")
    sagas = Sagas(coordinator, service="orders")

    @sagas.saga
    async def double(number: int) -> int:
        return 2 * number

    sagas.check()
    assert sagas in coordinator.companions
    assert sagas.functions == {"double": double}
    assert "sagas.lock" in sagas.steps
    assert sagas.services.name == "orders"
    assert not sagas.context_variables.record("double")
    assert sagas.running is None

    async with coordinator:
        assert sagas.running is sagas.engine()
        handle = await sagas.start(double, "first", *double.parameters.encode((21,), {}))
        assert await asyncio.to_thread(sagas.wait, handle.result()) == 42

        clock = WorkerClock()
        sagas.go_by(clock)
        assert sagas.engine().clock is clock

        sagas.died(TransactionError("killed"))
        with pytest.raises(TransactionError, match="killed"):
            await double(1)


@pytest.mark.parametrize("name", ["steps", "functions", "context_variables"])
def test_released_attribute_can_be_patched(name: str) -> None:
    sagas = Sagas(Coordinator("memory:", cluster="shop"))
    original = getattr(sagas, name)
    with patch.object(sagas, name) as replacement:
        assert getattr(sagas._registry, name) is replacement
    assert getattr(sagas, name) is original


def test_source_of_saga_clock_can_be_patched() -> None:
    clock = saga_clock(Coordinator("memory:", cluster="shop"))
    with patch.object(clock, "source") as replacement:
        assert clock.source is replacement
    assert clock.source is None


def test_saga_lock_keeps_the_module_that_journals_record() -> None:
    assert SagaLock.__module__ == "syncpoint.saga.worker.locks"
