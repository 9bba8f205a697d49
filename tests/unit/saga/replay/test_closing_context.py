"""A suspended saga function is closed in the context in which it ran."""

from __future__ import annotations

import pytest

from syncpoint import SagaCompensated
from tests.support.saga.approvals import BLOCKS, Approvals
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


async def test_saga_function_is_closed_in_its_context_at_shutdown():
    service = Approvals()
    async with service.coordinator:
        await service.approve.start()
        assert service.reset == []
    assert sorted(service.reset) == BLOCKS


async def test_saga_function_is_closed_in_its_context_when_cancelled():
    service = Approvals()
    async with service.coordinator:
        handle = await service.approve.start()
        await handle.cancel("not needed")
        with pytest.raises(SagaCompensated):
            await handle.result()
        await until(lambda: len(service.reset) == len(BLOCKS))
    assert sorted(service.reset) == BLOCKS


def test_sync_saga_function_is_closed_in_its_context_when_evicted():
    service = Approvals()
    with service.coordinator.blocking:
        service.approve_in_thread.start("first")
        service.approve_in_thread.start("second")
        assert service.reset == ["first"]
    assert service.reset == ["first", "second"]
