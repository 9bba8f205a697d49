"""A purge deletes the barrier rows of a run only after the run has left the log."""

from __future__ import annotations

from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.model import RunId, SagaStart, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from syncpoint.saga.journal.retention import purge_barrier_rows
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock


class BarrierTable:
    """The part of a `BarrierStore` that a purge uses, with one row per run."""

    def __init__(self, *runs: RunId) -> None:
        self.runs = set(runs)

    async def forget(self, before: RunId, limit: int) -> int:
        deleted = [run for run in self.runs if run < before][:limit]
        self.runs.difference_update(deleted)
        return len(deleted)


async def test_barrier_rows_of_running_saga_outlast_the_retention() -> None:
    log = MemoryLog()
    await log.open()
    start_ms = now_ms()
    purged, running, cutoff = (RunId(id_floor(start_ms + offset)) for offset in range(3))
    await log.start_saga(SagaStart("order-17", running, "place_order"), b"first entry")
    table = BarrierTable(purged, running)
    await purge_barrier_rows(table, log, cutoff, batch_size=10)
    assert table.runs == {running}
