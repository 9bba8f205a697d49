"""An enqueued saga wakes its worker, and a remote child's end its caller."""

from __future__ import annotations

import asyncio
from math import inf

from syncpoint import Coordinator, Sagas
from syncpoint.coordinator.members.jobs import Pause
from syncpoint.saga.worker.child_sagas import child_waits, entry_polls
from syncpoint.saga.worker.discovery import pacing
from tests.support.listeners import send_every_wakeup, watch_listeners
from tests.support.servers.postgres import new_database
from tests.support.waiting import PATIENCE, until


async def test_remote_call_needs_no_poll_once_both_services_listen(postgres_server, monkeypatch):
    log = new_database(postgres_server)
    send_every_wakeup(monkeypatch)
    monkeypatch.setattr(entry_polls, "POLL_INTERVALS", {inf: 3600})
    monkeypatch.setattr(child_waits, "REREAD_INTERVAL", 3600)
    count_listeners = watch_listeners(monkeypatch)
    shop, warehouse = Coordinator(log, cluster="shop"), Coordinator(log, cluster="shop")
    orders, stock = Sagas(shop, service="orders"), Sagas(warehouse, service="stock")
    may_end = asyncio.Event()

    @stock.step(pivot=True)
    async def take() -> None:
        await may_end.wait()

    @stock.saga(name="réserve")
    async def reserve_here() -> None:
        await take()

    @orders.remote("stock", name="réserve")
    async def reserve() -> None: ...

    @orders.saga
    async def order() -> None:
        await reserve()

    async with shop, warehouse:
        first = asyncio.create_task(order())
        await until(lambda: count_listeners() == 2)
        may_end.set()
        await asyncio.wait_for(first, PATIENCE)
        pauses = []
        monkeypatch.setattr(pacing, "Pause", lambda *_: pauses.append(0) or Pause(3600))
        await until(lambda: len(pauses) >= 2)
        await asyncio.wait_for(order(), PATIENCE)
