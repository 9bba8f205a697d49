"""A scan for abandoned sagas reads only the journals that another process may have changed."""

from __future__ import annotations

import asyncio

from tests.support.saga.ordering import Order, Shop
from tests.support.virtual_time import virtual_clock
from tests.support.waiting import until

pytestmark = virtual_clock


async def test_scan_skips_journal_of_saga_that_ended_here_meanwhile(monkeypatch):
    shop = Shop()
    shop.held["reserve"] = asyncio.Event()
    async with shop.coordinator:
        handle = await shop.place_order.start(Order("ada"))
        engine, log = shop.sagas._runtime.engine(), shop.coordinator._require_engine().log
        list_sagas, read_entries = log.runnable_sagas, log.entries
        scanning_task, scans, reads = asyncio.current_task(), [], []

        async def list_after_saga_ends(*args, **options):
            scans.append(args)
            shop.held["reserve"].set()
            await until(lambda: not engine.drivers)
            return await list_sagas(*args, **options)

        def record_read(*args):
            if asyncio.current_task() is scanning_task:  # the periodic scan runs too
                reads.append(args)
            return read_entries(*args)

        with monkeypatch.context() as patch:
            patch.setattr(log, "runnable_sagas", list_after_saga_ends)
            patch.setattr(log, "entries", record_read)
            await engine.scanner._scan()
        assert scans
        assert reads == []
        assert await handle.result() == "receipt for 1.5 kg"
