"""A savepoint around a call, and in a called service."""

from __future__ import annotations

import asyncio
from contextvars import copy_context

import pytest

from syncpoint import TransactionAborted


async def test_call_that_wrote_in_a_rolled_back_savepoint_aborts(shop):
    with pytest.raises(TransactionAborted, match="writes or row locks of the service"):
        async with shop.coordinator.transaction():
            connection = await shop.accounts.connection()
            async with connection.transaction(force_rollback=True):
                await shop.take()
                await shop.call()
    assert await shop.settled() == (100, 100)


async def test_call_may_read_in_a_rolled_back_savepoint_and_write_in_another(shop):
    @shop.payments.app.post("/read")
    async def read():
        await (await shop.payments.ledger.connection()).execute("SELECT * FROM account")

    async with shop.coordinator.transaction():
        connection = await shop.accounts.connection()
        async with connection.transaction(force_rollback=True):
            await shop.take()
            (await shop.client.post("/read")).raise_for_status()
        async with connection.transaction():
            await shop.take()
            await shop.call()
    assert await shop.settled() == (70, 130)


async def test_called_service_refuses_if_its_savepoint_undid_another_task(shop):
    @shop.payments.app.post("/lose")
    async def lose():
        connection = await shop.payments.ledger.connection()
        outside = copy_context()
        async with connection.transaction(force_rollback=True):
            await asyncio.create_task(shop.payments.give(30), context=outside)

    with pytest.raises(TransactionAborted, match=r"cannot commit: .*also undid a write to ledger"):
        async with shop.coordinator.transaction():
            await shop.take()
            await shop.client.post("/lose")
    assert await shop.settled() == (100, 100)
