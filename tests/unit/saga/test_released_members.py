"""The internal members of `Sagas` that releases have exposed still work at run time."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, SagaLock, Sagas, TransactionError
from syncpoint.saga.worker.clock import WorkerClock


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


def test_saga_lock_keeps_the_module_that_journals_record() -> None:
    assert SagaLock.__module__ == "syncpoint.saga.worker.locks"
