"""Iterating finished records newest first over a log that only scans forwards."""

from __future__ import annotations

import pytest

from syncpoint._operations.admin import transaction_views
from syncpoint._operations.admin.transaction_views import iter_finished_records
from syncpoint.coordinator.log.base import Proposal
from syncpoint.coordinator.log.memory import MemoryLog
from syncpoint.coordinator.model import ABORT, TransactionId, id_floor
from syncpoint.coordinator.runtime.scheduling import now_ms
from tests.support.virtual_time import virtual_clock

pytestmark = virtual_clock

DAY_MS = 86_400_000


@pytest.mark.parametrize("page", [5, 1_000])
async def test_finished_records_are_yielded_once_at_any_density(
    page: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(transaction_views, "PAGE_SIZE", page)
    log = MemoryLog()
    await log.open()
    assert [record async for record in iter_finished_records(log, None)] == []
    began_ms = now_ms() + 10_000  # a new log rejects older ids
    gaps = [1] * 50 + [7_000, 20, DAY_MS, 3, 2, 2, 90_000] + [40] * 30
    ids: list[TransactionId] = []
    for number, gap in enumerate(gaps, 1):
        began_ms += gap
        ids.append(TransactionId(f"{id_floor(began_ms)[:-12]}{number:012x}"))
        await log.propose(Proposal(ids[-1], ABORT))
    assert [record.transaction async for record in iter_finished_records(log, None)] == ids[::-1]
    assert [record.transaction async for record in iter_finished_records(log, ids[60])] == ids[
        59::-1
    ]
