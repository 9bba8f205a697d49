"""A caller that is interrupted between the commit and the return learns of the commit."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, Status
from syncpoint.coordinator.locks.lock import AsyncLock, BlockingLock
from syncpoint.coordinator.transaction.context import current
from syncpoint.participants.memory import Memory

each_moment = pytest.mark.parametrize("moment", ["callback", "lock release"])


def get_committed_id(interruption):
    (note,) = interruption.__notes__
    assert note.endswith(": committed")
    return note.removeprefix("transaction ").removesuffix(": committed")


@each_moment
async def test_cancellation_reports_the_commit(moment, monkeypatch):
    stock = Memory("stock")
    shop = Coordinator("memory:", cluster="shop", participants=[stock])
    release = AsyncLock._release

    async def cancel(_):
        caller.cancel()
        await asyncio.sleep(0)

    async def cancel_and_release(lock):
        caller.cancel()
        await release(lock)

    monkeypatch.setattr(AsyncLock, "_release", cancel_and_release)

    @shop.transactional(lock=None if moment == "callback" else lambda: "a")
    async def put():
        await stock.put("a", 1)
        if moment == "callback":
            current().after_end(cancel)

    async def call():
        with pytest.raises(asyncio.CancelledError) as raised:
            await put()
        return await shop.status(get_committed_id(raised.value))

    async with shop:
        caller = asyncio.create_task(call())
        assert await caller is Status.COMMITTED


@each_moment
def test_keyboard_interrupt_reports_the_commit(moment, monkeypatch):
    stock = Memory("stock")
    shop = Coordinator("memory:", cluster="shop", participants=[stock])
    release = BlockingLock.__exit__

    def interrupt(_):
        raise KeyboardInterrupt

    monkeypatch.setattr(BlockingLock, "__exit__", lambda *arguments: interrupt(release(*arguments)))

    @shop.transactional(lock=None if moment == "callback" else lambda: "a")
    def put():
        stock.blocking.put("a", 1)
        if moment == "callback":
            current().after_end(interrupt)

    with shop.blocking:
        with pytest.raises(KeyboardInterrupt) as raised:
            put()
        assert shop.blocking.status(get_committed_id(raised.value)) is Status.COMMITTED
