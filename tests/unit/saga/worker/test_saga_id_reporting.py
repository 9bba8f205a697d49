"""Locks, their errors and log records name a saga by its id."""

from __future__ import annotations

import asyncio
import logging

import pytest

from syncpoint import Coordinator, LockTimeout, SagaCompensated, Sagas
from syncpoint._operations.admin.locks import list_held_locks
from syncpoint.saga.journal.store import find_saga_or_run
from syncpoint.saga.worker.locks import list_saga_locks
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


async def test_lock_and_log_records_name_the_saga(caplog):
    caplog.set_level(logging.INFO, "syncpoint.sagas")
    coordinator = Coordinator("memory:", cluster="shop")
    sagas, is_locked, may_fail = Sagas(coordinator), asyncio.Event(), asyncio.Event()

    @sagas.step(harmless=True, exhausted="compensate")
    async def charge() -> None:
        is_locked.set()
        await may_fail.wait()
        raise RuntimeError

    @sagas.saga
    async def order() -> None:
        await sagas.lock("b", "a")
        await charge()

    async with coordinator:
        engine = coordinator._require_engine()
        handle = await order.with_id("order-%s").start()
        await is_locked.wait()
        run = (await engine.log.find_saga("order-%s")).start.run
        assert (await find_saga_or_run(engine.log, run.upper())).start.saga == "order-%s"
        assert await find_saga_or_run(engine.log, engine.ids.generate()) is None
        async with coordinator.lock("c"):
            views = await list_held_locks(engine.log, engine.members)
            assert await list_saga_locks(engine.log, run) == ["a", "b"]
        assert [(view.saga, view.run) for view in views] == [("order-%s", run)] * 2 + [("", "")]
        with pytest.raises(LockTimeout, match=rf"held by saga order-%s \(run {run}\)"):
            async with coordinator.lock("a"):
                pass
        may_fail.set()
        with pytest.raises(SagaCompensated):
            await handle.result()
        assert await list_saga_locks(engine.log, run) == []
        assert (await find_saga_or_run(engine.log, run)).ended_ms is not None
    records = [record for record in caplog.records if getattr(record, "run", None) == run]
    assert {record.what for record in records} == {"failed", "raised"}
    for record in records:
        assert record.saga == "order-%s"
        assert record.getMessage().startswith(f"saga order-%s (run {run}): ")
