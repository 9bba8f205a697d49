"""A lock's next holder sees the rows that its predecessor wrote through a called service."""

from __future__ import annotations

import asyncio

import pytest

from syncpoint import Coordinator, LockTimeout
from syncpoint.coordinator.locks import predecessors
from tests.support.participants.http.services import SETTINGS
from tests.support.waiting import PATIENCE, until


@pytest.mark.parametrize("lists_locks", [True, False], ids=["present", "as 0.9.0"])
async def test_next_holder_waits_for_branch_of_called_service(shop, monkeypatch, lists_locks):
    ledger = shop.payments.ledger
    commit = ledger.commit
    is_committing, may_commit = asyncio.Event(), asyncio.Event()

    async def stall(branch):
        is_committing.set()
        await may_commit.wait()
        return await commit(branch)

    async def pay():
        async with shop.coordinator.transaction():
            await shop.call()

    monkeypatch.setattr(ledger, "commit", stall)
    monkeypatch.setattr(ledger, "commit_at_once", lambda *_: None)
    if not lists_locks:
        monkeypatch.setattr(predecessors, "decode_locks", lambda description: None)
    async with Coordinator(shop.coordinator.log_url, cluster="shop", settings=SETTINGS) as other:
        async with shop.coordinator.lock("alice"):
            payment = asyncio.create_task(pay())
            await until(is_committing.is_set)
        try:
            with pytest.raises(LockTimeout, match="to commit in ledger"):
                async with other.lock("alice"):
                    pass
        finally:
            may_commit.set()
        async with other.lock("alice", wait=PATIENCE):
            assert shop.balances() == (100, 130)
        await payment
