"""A function that returns while one of its tasks or threads still uses the connection."""

from __future__ import annotations

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import copy_context

import psycopg
import pytest
from sqlalchemy import event, text

from syncpoint import TransactionAborted
from tests.integration.orm.notes_app import App
from tests.support.waiting import until


@pytest.mark.parametrize("is_raw", [False, True])
async def test_running_statement_aborts_without_a_retry(database, second_database, is_raw):
    """A step would otherwise be retried without a limit, as after a lost connection."""
    app = App(database, "asyncpg", second_database, auto_enlist="strict")
    tasks = []

    async def wait_for_lock():
        async with app.given.connect() as connection:
            if is_raw:  # like the INSERT of an outbox, it bypasses SQLAlchemy's lock
                await connection.execute(text("SELECT 1"))
                driver = (await connection.get_raw_connection()).driver_connection
                await driver.execute("SELECT pg_advisory_xact_lock(7)")
            else:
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


async def test_commit_in_a_running_thread_aborts_with_the_fix(database, second_database):
    app = App(database, "psycopg", second_database, auto_enlist="strict")
    is_committing, has_returned = threading.Event(), threading.Event()

    def hold_commit(_):
        is_committing.set()
        has_returned.wait()

    def commit_late():
        with suppress(Exception), app.sessions() as session:
            event.listen(session.connection(), "commit", hold_commit)
            session.commit()

    def start_and_return():
        threads.submit(copy_context().run, commit_late)
        is_committing.wait()

    async with app.coordinator:
        with ThreadPoolExecutor(1) as threads:
            try:
                with pytest.raises(TransactionAborted, match="wait for that task or thread first"):
                    await app.run(start_and_return)
            finally:
                has_returned.set()
    app.engine.dispose()
