"""The pause between two scans for abandoned sagas depends on the work of a scan, not on waits."""

from __future__ import annotations

import asyncio

from syncpoint.saga.worker import polling
from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock

LIVENESS_WAIT = 1.0


async def test_scan_pause_excludes_wait_for_member_liveness(monkeypatch):
    owner, observer = Shop("memory:scan pause"), Shop("memory:scan pause")
    owner.held["reserve"] = asyncio.Event()
    async with owner.coordinator:
        await owner.place_order.start(Order("ada"))
        async with observer.coordinator:
            members = observer.coordinator.engine().members
            alive, scans = members.alive, []

            async def alive_after_heartbeat(**options):
                # A shared log waits for a heartbeat of each member that it sees for the first time.
                await asyncio.sleep(LIVENESS_WAIT)
                return await alive(**options)

            async def record_pause(event, seconds):
                if asyncio.current_task() is observer.sagas._runtime.engine()._background[0]:
                    scans.append(seconds)
                await asyncio.sleep(0.01)

            with monkeypatch.context() as patch:
                patch.setattr(members, "alive", alive_after_heartbeat)
                patch.setattr(observer.coordinator.engine().duties.ticker, "wait", record_pause)
                await until(lambda: len(scans) >= 2)
        owner.held["reserve"].set()
    assert scans[1] < LIVENESS_WAIT * polling.POLL_DELAY_FACTOR / 2
