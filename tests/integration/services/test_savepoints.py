"""A savepoint around a call, and in a called service."""

from __future__ import annotations

import asyncio
from contextvars import copy_context

import pytest

from syncpoint import TransactionAborted


async def test_call_that_wrote_in_a_rolled_back_savepoint_aborts(shop):
    with pytest.raises(TransactionAborted, match="the writes of the service"):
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


LOCK_ROWS = "SELECT * FROM account FOR UPDATE"


async def call_in_rolled_back_savepoint(shop, *statements):
    @shop.payments.app.post("/run")
    async def run():
        connection = await shop.payments.ledger.connection()
        for statement in statements:
            await connection.execute(statement)

    async with shop.coordinator.transaction():
        connection = await shop.accounts.connection()
        async with connection.transaction(force_rollback=True):
            (await shop.client.post("/run")).raise_for_status()
        await shop.take()


async def test_call_may_lock_rows_in_a_rolled_back_savepoint(shop):
    await call_in_rolled_back_savepoint(shop, LOCK_ROWS)
    assert await shop.settled() == (70, 100)


@pytest.mark.parametrize(
    "change", ["UPDATE account SET balance = 0", "TRUNCATE account", "CREATE TABLE extra ()"]
)
async def test_call_that_locked_rows_and_wrote_in_a_rolled_back_savepoint_aborts(shop, change):
    with pytest.raises(TransactionAborted, match="the writes of the service"):
        await call_in_rolled_back_savepoint(shop, LOCK_ROWS, change)
    assert await shop.settled() == (100, 100)


async def test_call_that_undid_its_own_write_may_be_in_a_rolled_back_savepoint(shop):
    await call_in_rolled_back_savepoint(
        shop, "SAVEPOINT attempt", "UPDATE account SET balance = 0", "ROLLBACK TO attempt"
    )
    assert await shop.settled() == (70, 100)


async def test_call_that_changed_only_the_catalog_in_a_rolled_back_savepoint_aborts(shop):
    with pytest.raises(TransactionAborted, match="the writes of the service"):
        await call_in_rolled_back_savepoint(shop, "CREATE SCHEMA tenant")
    assert await shop.settled() == (100, 100)


async def test_called_service_refuses_if_its_savepoint_undid_another_tasks_function(shop):
    @shop.payments.app.post("/lose")
    async def lose():
        connection = await shop.payments.ledger.connection()
        await connection.execute(
            "CREATE FUNCTION clear() RETURNS void LANGUAGE sql AS 'UPDATE account SET balance = 0'"
        )
        outside = copy_context()
        async with connection.transaction(force_rollback=True):
            await asyncio.create_task(connection.execute("SELECT clear()"), context=outside)

    with pytest.raises(TransactionAborted, match="also undid a write to ledger by clear"):
        async with shop.coordinator.transaction():
            await shop.client.post("/lose")
