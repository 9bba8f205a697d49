"""Prepared statements of one transaction do not disturb the next one on the same session."""

from __future__ import annotations

import asyncio
from collections import UserDict
from contextlib import suppress

import psycopg
import pytest
from psycopg import sql

from tests.support.participants.postgres.session_state import (
    FUNCTIONS,
    STATE,
    WRITE,
    SingleSessionShop,
)
from tests.support.servers.postgres import query

PREPARE = "PREPARE mine AS SELECT 1"


@pytest.fixture
def urls(database, second_database):
    query(database, "DROP FUNCTION IF EXISTS run, set_up, cache_query")
    query(database, FUNCTIONS)
    return database, second_database


@pytest.fixture
async def shop(urls):
    shop = SingleSessionShop(urls)
    async with shop.coordinator:
        yield shop


async def run_many_from_list(cursor, statement):
    await cursor.executemany("SELECT public.run(%s)", [("SELECT 1",), (statement,)])


async def run_many_from_iterator(cursor, statement):
    await cursor.executemany("SELECT public.run(%s)", iter([(statement,)]))


async def run_from_mapping(cursor, statement):
    await cursor.execute("SELECT public.run(%(text)s)", UserDict(text=statement))


@pytest.mark.parametrize("run", [run_many_from_list, run_many_from_iterator, run_from_mapping])
async def test_sql_prepare_in_parameters_does_not_leak(shop, run):
    initial = await shop.run(STATE)
    for statement in ("SELECT 1", PREPARE):
        async with shop.coordinator.transaction():
            await run((await shop.accounts.connection()).cursor(), statement)
    assert await shop.run(STATE) == initial


async def test_sql_prepare_in_composed_statement_does_not_leak(shop):
    initial = await shop.run(STATE)
    for last in ("DEALLOCATE mine", None):
        async with shop.coordinator.transaction():
            connection = await shop.accounts.connection()
            await connection.execute(sql.SQL("\nPREPARE mine AS SELECT {}").format(1))
            if last:
                await connection.execute(last)
    assert await shop.run(STATE) == initial


async def test_sql_prepare_in_retried_statement_does_not_leak(shop):
    initial = await shop.run(STATE)
    with pytest.raises(psycopg.errors.UndefinedFunction):
        await shop.run("SELECT cache_query()")
    await shop.run(f"CREATE FUNCTION cache_query() RETURNS void LANGUAGE sql AS '{PREPARE}'")
    await shop.run("SELECT cache_query()")
    assert await shop.run(STATE) == initial


@pytest.mark.parametrize("ending", ["committed", "prepared"])
async def test_savepoint_rollback_keeps_sql_statements_of_configure(urls, ending):
    """psycopg sends DEALLOCATE ALL after the rollback, if it has prepared any statement."""

    async def configure(connection):
        await connection.execute("PREPARE answer AS SELECT 42")

    shop = SingleSessionShop(urls, configure=configure)
    async with shop.coordinator:
        for force_rollback in (False, True):
            async with shop.coordinator.transaction():
                connection = await shop.accounts.connection()
                await connection.execute(WRITE, prepare=True)
                async with connection.transaction(force_rollback=force_rollback):
                    pass
                if ending == "prepared":
                    await (await shop.ledger.connection()).execute(WRITE)
        assert await shop.run("EXECUTE answer") == (42,)


@pytest.mark.parametrize("commits", [True, False])
async def test_ddl_in_pipeline_does_not_break_next_transaction(shop, commits):
    """psycopg defers its DEALLOCATE ALL until after the next statement, even a prepared one."""
    for _ in range(2):
        with suppress(KeyError):
            async with shop.coordinator.transaction():
                connection = await shop.accounts.connection()
                await connection.execute(WRITE, prepare=True)
                async with connection.pipeline():
                    await connection.execute("DROP TABLE IF EXISTS absent")
                if not commits:
                    raise KeyError
        async with shop.coordinator.transaction():
            connection = await shop.accounts.connection()
            for _ in range(2):
                cursor = await connection.execute("SELECT 7", prepare=True)
                assert await cursor.fetchone() == (7,)


async def test_new_option_of_wait_does_not_break_managed_connections(shop):
    def execute(self, query, params=None):
        return self.connection.wait(self._execute_gen(query, params), future_option=True)

    def blocking():
        with shop.coordinator.blocking.transaction():
            cursor = shop.accounts.blocking.connection().cursor()
            execute(cursor, "SELECT 7")
            return cursor.fetchone()

    async with shop.coordinator.transaction():
        cursor = (await shop.accounts.connection()).cursor()
        await execute(cursor, "SELECT 7")
        assert await cursor.fetchone() == (7,)
    assert await asyncio.to_thread(blocking) == (7,)


async def test_enlisted_connection_can_prepare_after_rollback(shop, urls):
    async with await psycopg.AsyncConnection.connect(urls[0], prepare_threshold=0) as own:
        for has_ddl in (False, True):
            await own.execute("SELECT 7")
            await own.commit()
            with suppress(KeyError):
                async with shop.coordinator.transaction():
                    await shop.accounts.enlist(own)
                    await own.execute(WRITE)
                    if has_ddl:
                        async with own.pipeline():
                            await own.execute("DROP TABLE IF EXISTS absent")
                    raise KeyError
            for number in (7, 8, 7, 8):
                assert await (await own.execute(f"SELECT {number}")).fetchone() == (number,)
