"""The pause between two scans for abandoned sagas depends on the work of a scan, not on waits."""

from __future__ import annotations

import asyncio

import pytest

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
            members = observer.coordinator._require_engine().members
            alive, scans = members.alive, []

            async def alive_after_heartbeat(**options):
                # A shared log waits for a heartbeat of each member that it sees for the first time.
                await asyncio.sleep(LIVENESS_WAIT)
                return await alive(**options)

            async def record_pause(event, seconds):
                if asyncio.current_task() is observer.sagas._runtime.engine().tasks.running[0]:
                    scans.append(seconds)
                await asyncio.sleep(0.01)

            with monkeypatch.context() as patch:
                patch.setattr(members, "alive", alive_after_heartbeat)
                patch.setattr(
                    observer.coordinator._require_engine().duties.ticker, "wait", record_pause
                )
                await until(lambda: len(scans) >= 3)
        owner.held["reserve"].set()
    assert scans[2] < LIVENESS_WAIT * polling.POLL_DELAY_FACTOR / 2


@pytest.mark.parametrize(("slow_scans", "backs_off"), [(1, False), (2, True)])
async def test_scans_back_off_only_if_they_stay_slow(monkeypatch, slow_scans, backs_off):
    shop = Shop()
    clock = asyncio.get_running_loop().time
    async with shop.coordinator:
        await shop.place_order(Order("ada"))
        listing = shop.sagas._runtime.engine().scanner._listing
        iter_pages = listing.iter_pages
        listed_at = []

        async def iter_slowly(*args):
            if len(listed_at) < slow_scans:
                await asyncio.sleep(1)
            listed_at.append(clock())
            async for page in iter_pages(*args):
                yield page

        monkeypatch.setattr(listing, "iter_pages", iter_slowly)
        await until(lambda: len(listed_at) > slow_scans)
    pause = listed_at[slow_scans] - listed_at[slow_scans - 1]
    assert (pause >= polling.POLL_DELAY_FACTOR / 2) is backs_off
