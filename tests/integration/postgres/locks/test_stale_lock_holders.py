"""A lock's previous holder neither commits nor blocks its successor, in any schema or role."""

from __future__ import annotations

import asyncio
import secrets
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from contextvars import Context
from unittest.mock import AsyncMock

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from sqlalchemy import text

from syncpoint import Coordinator, LockLost, LogUnavailable, TransactionAborted
from syncpoint._operations.admin.locks import force_release, list_held_locks
from syncpoint.coordinator.locks import predecessors
from syncpoint.coordinator.transaction.remote import CalleeTransaction
from syncpoint.participants.postgres import fencing
from syncpoint.participants.postgres.sql import fence_table
from syncpoint.postgres import PostgreSQL
from tests.support.participants.postgres.branches import BALANCE
from tests.support.participants.postgres.fences import SET, read
from tests.support.participants.postgres.lock_waits import until_lock_wait
from tests.support.servers.postgres import query
from tests.support.waiting import PATIENCE

SCHEMAS = ("shop", "billing")


@pytest.fixture
def roles(database):
    """URLs for two roles, each of which has a private schema first on its search path."""
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}")
    names = [f"{schema}_{secrets.token_hex(4)}" for schema in SCHEMAS]
    for name in names:
        query(database, f"CREATE ROLE {name} LOGIN PASSWORD 'test'")
        query(database, f"CREATE SCHEMA AUTHORIZATION {name}; GRANT ALL ON account TO {name}")
    yield [make_conninfo(database, user=name, password="test") for name in names]
    for name in names:
        query(database, f"DROP OWNED BY {name} CASCADE; DROP ROLE {name}")


@pytest.fixture
def schemas(database):
    """URLs for one role with two different search paths."""
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}")
    for schema in SCHEMAS:
        query(database, f"CREATE SCHEMA {schema}")
    yield [make_conninfo(database, options=f"-csearch_path={name},public") for name in SCHEMAS]
    query(database, f"DROP SCHEMA {', '.join(SCHEMAS)} CASCADE")


@pytest.fixture
async def start(schemas, roles):
    """Open a service on a shared log; it is closed before the schemas and roles are dropped."""
    log = f"memory:{secrets.token_hex(8)}"
    async with AsyncExitStack() as stack:

        async def open_service(url):
            accounts = PostgreSQL("accounts", url)
            coordinator = Coordinator(log, cluster="shop", participants=[accounts])
            await stack.enter_async_context(coordinator)
            await accounts._fences.create()
            return coordinator, accounts

        yield open_service


async def free_as_operator(coordinator):
    engine = coordinator._require_engine()
    (view,) = await list_held_locks(engine.log, engine.members)
    assert await force_release(engine.log, view)


def withdraw(coordinator, accounts):
    """Start a task that takes the lock and withdraws 10."""

    async def run():
        async with coordinator.lock("alice", wait=10) as lock, accounts.fenced(lock) as connection:
            await connection.execute(SET, [await read(connection) - 10])

    return asyncio.create_task(run(), context=Context())


@pytest.mark.parametrize("api", ["connection", "session"])
async def test_freed_holder_aborts_where_no_successor_has_written(start, database, api):
    coordinator, accounts = await start(database)
    with pytest.raises(LockLost):
        async with coordinator.lock("alice") as lock:
            with pytest.raises(TransactionAborted, match="not held any more") as aborted:
                async with coordinator.transaction():
                    handle = await getattr(accounts, api)(lock=lock)
                    update = "UPDATE account SET balance = 1"
                    await handle.execute(text(update) if api == "session" else update)
                    await free_as_operator(coordinator)
    assert aborted.value.retryable
    assert query(database, BALANCE) == [(100,)]


async def test_fenced_commit_aborts_while_the_log_is_unavailable(start, database, monkeypatch):
    async def unavailable(claim):
        raise LogUnavailable("the log is down")

    coordinator, accounts = await start(database)
    async with coordinator.lock("alice") as lock:
        monkeypatch.setattr(coordinator._require_engine().log, "read_key", unavailable)
        with pytest.raises(TransactionAborted, match="could not confirm"):
            async with accounts.fenced(lock) as connection:
                await connection.execute(SET, [1])
    assert query(database, BALANCE) == [(100,)]


async def test_called_service_votes_no_after_losing_its_own_lock():
    async with Coordinator("memory:", cluster="shop") as coordinator:
        engine = coordinator._require_engine()
        with pytest.raises(LockLost):
            async with coordinator.lock("alice") as lock:
                call = CalleeTransaction(engine, engine.ids.generate(), 10)
                call.contents.depend_on_lock(lock)
                await free_as_operator(coordinator)
                votes = await call.vote(None)
    assert "not held any more" in votes.refusal and votes.retryable


async def test_fence_table_is_shared_across_search_paths(start, schemas, database):
    services = [await start(url) for url in schemas]
    tables = "SELECT schemaname FROM pg_tables WHERE tablename = 'syncpoint_fence'"
    assert query(database, tables) == [("shop",)]
    await withdraw(*services[1])
    assert query(database, "SELECT name FROM shop.syncpoint_fence") == [("alice",)]


async def test_every_existing_fence_table_is_written(start, schemas, database, monkeypatch):
    """Release 0.2.0 creates, and writes, only the table on its own search path."""
    monkeypatch.setattr(fencing, "TABLES_CACHE_SECONDS", 0)
    coordinator, accounts = await start(schemas[0])
    await withdraw(coordinator, accounts)
    query(schemas[1], fence_table.CREATE)
    async with coordinator.lock("alice") as lock, accounts.fenced(lock):
        token = lock.token
    for url in schemas:
        assert query(url, "TABLE syncpoint_fence") == [("alice", token)]
    with pytest.raises(LockLost, match="later holder"):
        async with coordinator.lock("alice") as lock:
            query(schemas[1], f"UPDATE syncpoint_fence SET token = {lock.token + 1}")
            async with accounts.fenced(lock):
                pass


@pytest.mark.parametrize("setup", ["schemas", "roles"])
async def test_stalled_holder_does_not_block_its_successor(start, database, request, setup):
    """With separate roles there is no common table, and neither can terminate the other."""
    (old, accounts), new = [await start(url) for url in request.getfixturevalue(setup)]
    with pytest.raises((TransactionAborted, psycopg.Error)):
        async with old.lock("alice", ttl=0.5) as lock, accounts.fenced(lock) as connection:
            await connection.execute(SET, [1])
            successor = withdraw(*new)
            await asyncio.wait([successor], timeout=PATIENCE)
    assert successor.done()
    await successor
    assert query(database, BALANCE) == [(90,)]


async def test_holders_without_a_common_table_take_turns(start, roles, database, monkeypatch):
    # The advisory lock alone must suffice.
    monkeypatch.setattr(predecessors, "end_unrecorded", AsyncMock(return_value=None))
    (old, accounts), new = [await start(url) for url in roles]
    with pytest.raises(TransactionAborted, match="not held any more"):
        async with old.lock("alice") as lock, accounts.fenced(lock):
            await free_as_operator(old)
            successor = withdraw(*new)
            async with asyncio.timeout(10):
                await until_lock_wait(database)
    await successor


async def test_parallel_transactions_of_one_holder_are_not_evicted(start, database, monkeypatch):
    monkeypatch.setattr(fencing, "EVICTION_INTERVAL_SECONDS", 0)
    coordinator, accounts = await start(database)

    async def withdraw_slowly(lock):
        async with accounts.fenced(lock) as connection:
            await connection.execute("SELECT pg_sleep(0.1)")
            await connection.execute(SET, [await read(connection) - 10])

    async with coordinator.lock("alice") as lock:
        await asyncio.gather(*(withdraw_slowly(lock) for _ in range(3)))
    assert query(database, BALANCE) == [(70,)]


async def test_prepared_transaction_of_stalled_holder_is_aborted(start, database, monkeypatch):
    (old, accounts), new = await start(database), await start(database)
    log, successors = old._require_engine().log, []
    propose = log.propose

    async def stall_then_propose(proposal):
        monkeypatch.setattr(log, "propose", propose)
        await free_as_operator(old)
        successors.append(withdraw(*new))
        await asyncio.wait(successors, timeout=PATIENCE)
        assert successors[0].done()
        return await propose(proposal)

    monkeypatch.setattr(log, "propose", stall_then_propose)
    with pytest.raises(TransactionAborted):
        async with old.lock("alice") as lock, old.transaction() as transaction:
            await (await accounts.connection(lock=lock)).execute(SET, [1])
            assert transaction.id  # reading the id makes it a two-phase commit
    assert query(database, BALANCE) == [(90,)]


def test_blocking_successor_evicts_previous_holder(database):
    query(database, f"DROP TABLE IF EXISTS {fence_table.TABLE}; {fence_table.CREATE}")
    accounts = PostgreSQL("accounts", database)
    coordinator = Coordinator("memory:", cluster="shop", participants=[accounts])

    def succeed():
        with (
            coordinator.blocking.lock("alice", wait=10) as lock,
            accounts.blocking.fenced(lock) as connection,
        ):
            connection.execute(SET, [90])

    with (
        coordinator.blocking,
        ThreadPoolExecutor(1) as threads,
        pytest.raises(TransactionAborted, match="not held any more"),
        coordinator.blocking.lock("alice", ttl=0.05) as lock,
        accounts.blocking.fenced(lock) as connection,
    ):
        connection.execute(SET, [1])
        threads.submit(succeed).result(timeout=PATIENCE)
    assert query(database, BALANCE) == [(90,)]
