"""Saga barriers give the same guarantees on every driver's connections and sessions."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress

import psycopg
import pytest
from psycopg.rows import scalar_row
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import create_async_engine

from syncpoint.coordinator.barrier import BarrierRow, OperationAlreadyFinished
from syncpoint.coordinator.errors import ConfigurationError, TransactionError
from syncpoint.participants.postgres.sql.barrier_table import TABLE
from tests.support.marks import long_except
from tests.support.participants.postgres.bank import TAKE
from tests.support.participants.postgres.barriers import ROW, SECONDS, UNDO, accounts, balance
from tests.support.participants.postgres.clients import KINDS, RAW_KINDS, Client, open_client
from tests.support.participants.postgres.lock_waits import until_lock_wait
from tests.support.participants.postgres.orm import sqlalchemy_url
from tests.support.servers.pgbouncer import Pgbouncer
from tests.support.servers.postgres import query

__all__ = ["accounts"]

OVERDRAW = "UPDATE account SET balance = -1"
TERMINATE = "SELECT pg_terminate_backend(pg_backend_pid())"


@pytest.fixture(
    params=long_except(KINDS, "asyncpg", "psycopg2", "asyncpg AsyncSession", "psycopg2 Session")
)
async def client(request, database):
    async with open_client(request.param, database) as client:
        yield client


@pytest.fixture
def barriers(accounts):
    return accounts.barriers


async def take(barriers, client, row=ROW, then=None):
    """Run a step that withdraws once, and return the result that it stored or found."""
    barrier = await barriers.barrier(row, timeout=SECONDS)
    try:
        async with client.enter(barrier(client.target)) as effect:
            await client.execute(TAKE)
            effect.result(b"100% \x00 stored")
            if then is not None:
                await then()
    except OperationAlreadyFinished as finished:
        return finished.result
    return "ran"


async def test_barrier_commits_a_step_once(barriers, client, database):
    async def fail():
        raise LookupError

    async def swallow_error():
        with suppress(Exception):
            await client.execute(OVERDRAW)

    with pytest.raises(LookupError):
        await take(barriers, client, then=fail)
    with pytest.raises(Exception, match="violates check") as violation:
        await take(barriers, client, then=lambda: client.execute(OVERDRAW))
    assert not barriers.is_outage(violation.value)
    with pytest.raises(Exception, match="transaction is aborted"):
        await take(barriers, client, then=swallow_error)
    async with client.transaction():
        with pytest.raises(TransactionError, match="open transaction"):
            await take(barriers, client)
    assert balance(database) == 100
    assert await take(barriers, client) == "ran"
    assert await take(barriers, client) == await barriers.close(ROW) == b"100% \x00 stored"
    assert await barriers.close(UNDO) is None
    assert await take(barriers, client, UNDO) is None
    assert balance(database) == 99


async def test_barrier_never_stores_a_result_after_an_inner_commit(barriers, client, database):
    is_rejected = client.kind in RAW_KINDS
    with pytest.raises(Exception, match="(?i)commit inside" if is_rejected else "ended inside"):
        await take(barriers, client, then=client.commit)
    expected = (100, None) if is_rejected else (99, b"")
    assert (balance(database), await barriers.close(ROW)) == expected


async def test_barrier_leaves_the_connection_usable(barriers, client, database):
    async def end_by_text():
        await client.execute("ROLLBACK")

    with pytest.raises(TransactionError, match="ended inside"):
        await take(barriers, client, then=end_by_text)
    assert await take(barriers, client) == "ran"
    await client.execute(TAKE)
    await client.commit()
    assert balance(database) == 98


async def test_barrier_ignores_the_row_factory_of_psycopg(barriers, database):
    options = {"row_factory": scalar_row, "autocommit": True}
    with psycopg.connect(database, **options) as blocking:
        async with await psycopg.AsyncConnection.connect(database, **options) as connection:
            clients = {ROW: Client("psycopg", blocking), UNDO: Client("psycopg async", connection)}
            for row, client in clients.items():
                assert await take(barriers, client, row) == "ran"
                assert await take(barriers, client, row) == b"100% \x00 stored"
    assert balance(database) == 98


async def test_barrier_rolls_back_if_autocommit_was_set_after_its_creation(barriers, database):
    barrier = await barriers.barrier(ROW, timeout=SECONDS)
    with psycopg.connect(database) as connection:
        block = barrier(connection)
        connection.autocommit = True
        with pytest.raises(LookupError), block:
            connection.execute(TAKE)
            raise LookupError
    assert (balance(database), await barriers.close(ROW)) == (100, None)


async def test_barrier_classifies_lost_connection_as_outage(barriers, client, database):
    async def lose_connection():
        with suppress(Exception):
            await client.execute(TERMINATE)

    with pytest.raises(Exception) as in_statement:  # noqa: PT011 (each driver has its own)
        await take(barriers, client, then=lambda: client.execute(TERMINATE))
    assert barriers.is_outage(in_statement.value)
    if client.kind in RAW_KINDS:
        async with open_client(client.kind, database) as client:
            with pytest.raises(Exception) as at_commit:  # noqa: PT011
                await take(barriers, client, then=lose_connection)
        assert barriers.is_outage(at_commit.value)
    assert balance(database) == 100


@pytest.mark.parametrize(
    "kind", ["asyncpg", "asyncpg AsyncSession", "psycopg2", "psycopg2 Session"]
)
async def test_barrier_reports_missing_table(barriers, kind, database):
    await barriers.close(UNDO)
    query(database, f"DROP TABLE {TABLE}")
    async with open_client(kind, database) as client:
        with pytest.raises(ConfigurationError, match="barrier create accounts --print"):
            await take(barriers, client)


@pytest.mark.parametrize("kind", ["asyncpg", "asyncpg AsyncSession", "psycopg2"])
async def test_barrier_classifies_refused_connection_as_outage(barriers, kind):
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        url = f"postgresql://app@127.0.0.1:{unused.getsockname()[1]}/shop"
        with pytest.raises(Exception, match=r"refused|Connect call failed") as refused:
            async with open_client(kind, url) as client:
                await client.execute("SELECT 1")
    assert barriers.is_outage(refused.value)
    assert not barriers.is_outage(ConnectionRefusedError())


async def test_concurrent_asyncpg_attempt_gets_first_result(barriers, database):
    strict = f"{database}?default_transaction_isolation=serializable"
    async with open_client("asyncpg", strict) as first, open_client("asyncpg", strict) as second:
        attempts = []

        async def start_second():
            attempts.append(asyncio.create_task(take(barriers, second)))
            await until_lock_wait(database)

        assert await take(barriers, first, then=start_second) == "ran"
        assert await attempts[0] == b"100% \x00 stored"
    assert balance(database) == 99


async def test_barrier_rejects_autocommit_engines_and_wrong_syntax(barriers, database):
    barrier = await barriers.barrier(ROW, timeout=SECONDS)
    engine = create_async_engine(sqlalchemy_url(database, "asyncpg"))
    async with engine.connect() as connection:
        await connection.execution_options(isolation_level="AUTOCOMMIT")
        with pytest.raises(ConfigurationError, match="AUTOCOMMIT"):
            await barrier(connection).__aenter__()
    await engine.dispose()
    engine = create_engine(sqlalchemy_url(database, "psycopg2"), isolation_level="AUTOCOMMIT")
    with engine.connect() as connection, pytest.raises(ConfigurationError, match="AUTOCOMMIT"):
        barrier(connection).__enter__()
    engine.dispose()
    async with open_client("asyncpg", database) as client:
        with pytest.raises(ConfigurationError, match="`with` needs a synchronous"):
            barrier(client.target).__enter__()
    async with open_client("psycopg2", database) as client:
        with pytest.raises(ConfigurationError, match="`async with` needs an asynchronous"):
            await barrier(client.target).__aenter__()


async def test_barrier_works_behind_a_transaction_pooler(barriers, database):
    with Pgbouncer([database], {"pool_mode": "transaction", "default_pool_size": "1"}) as pooler:
        for number, kind in enumerate(("asyncpg", "asyncpg pool", "psycopg2", "psycopg2 Session")):
            row = BarrierRow(ROW.run, f"step {number}", ROW.operation)
            async with open_client(kind, pooler.urls[0]) as client:
                assert await take(barriers, client, row) == "ran"
                assert await take(barriers, client, row) == b"100% \x00 stored"
    assert balance(database) == 96
