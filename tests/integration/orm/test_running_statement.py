"""A function that returns while one of its tasks runs a statement on asyncpg."""

from __future__ import annotations

import asyncio

import psycopg
import pytest
from sqlalchemy import text

from syncpoint import TransactionAborted
from tests.integration.orm.notes_app import App
from tests.support.waiting import until


async def test_running_statement_aborts_without_a_retry(database, second_database):
    """A step would otherwise be retried without a limit, as after a lost connection."""
    app = App(database, "asyncpg", second_database, auto_enlist="strict")
    tasks = []

    async def wait_for_lock():
        async with app.given.connect() as connection:
            await connection.execute(text("SELECT pg_advisory_xact_lock(7)"))

    @app.coordinator.transactional
    async def start_and_return():
        tasks.append(asyncio.create_task(wait_for_lock()))
        await until(lambda: app.query("SELECT 1 FROM pg_locks WHERE objid = 7 AND NOT granted"))

    with psycopg.connect(database) as holder:
        holder.execute("SELECT pg_advisory_xact_lock(7)")
        async with app.coordinator:
            with pytest.raises(TransactionAborted, match="still running") as raised:
                await start_and_return()
            await asyncio.gather(*tasks, return_exceptions=True)
    await app.given.dispose()
    assert not raised.value.retryable
